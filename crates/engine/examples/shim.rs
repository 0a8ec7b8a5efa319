//! Runs the shim, a container's parent process, as a standalone binary for this crate's tests. It takes the same
//! arguments as `skep` does for this: `shim <run directory>`.

fn main() -> std::process::ExitCode {
    let run_dir = std::env::args_os().nth(2).unwrap_or_default();
    skep_shim::main(std::path::Path::new(&run_dir)).into()
}
