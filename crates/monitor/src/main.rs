//! The small program that a container's shim becomes. `skep` carries it inside.

fn main() -> std::process::ExitCode {
    skep_monitor::exit_status(skep_monitor::Monitor::inherit().and_then(skep_monitor::Monitor::run)).into()
}
