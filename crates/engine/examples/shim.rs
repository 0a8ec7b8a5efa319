//! The shim as a standalone binary for this crate's tests: `shim shim <run directory>`.

fn main() -> std::process::ExitCode {
    let run_dir = std::env::args_os().nth(2).unwrap_or_default();
    skep_shim::main(std::path::Path::new(&run_dir)).into()
}
