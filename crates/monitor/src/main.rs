//! The monitor: the small program that a container's shim executes once the container runs. It is embedded in `skep`.

fn main() -> std::process::ExitCode {
    skep_monitor::exit_status(skep_monitor::Monitor::inherit().and_then(skep_monitor::Monitor::run)).into()
}
