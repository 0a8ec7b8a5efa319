//! The monitor: the small program that a container's shim executes once the container runs. It is embedded in `skep`.

fn main() -> std::process::ExitCode {
    skep_monitor::log_error_and_return_exit_code(
        skep_monitor::ProcessMonitor::read_state_from_stdin().and_then(skep_monitor::ProcessMonitor::run_until_exit),
    )
    .into()
}
