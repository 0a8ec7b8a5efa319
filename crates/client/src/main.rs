//! skep's command line without the engine, for a laptop or a CI job. It needs no libseccomp, and compiles for macOS.

use std::process::ExitCode;

fn main() -> ExitCode {
    let code = skep_cli::main(std::env::args_os().collect(), skep_cli::Edition::ClientOnly);
    u8::try_from(code).map_or(ExitCode::FAILURE, ExitCode::from)
}
