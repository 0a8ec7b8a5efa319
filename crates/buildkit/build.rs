//! Generates the gRPC code from `proto/buildkit/`, as `skep-proto` does from `proto/`.

use std::error::Error;
use std::path::PathBuf;

const FILES: [&str; 6] =
    ["control.proto", "gateway.proto", "filesync.proto", "secrets.proto", "ssh.proto", "upload.proto"];

fn main() -> Result<(), Box<dyn Error>> {
    // Read at run time rather than with `env!`: the directory may have moved since this script was compiled.
    let root = PathBuf::from(std::env::var("CARGO_MANIFEST_DIR")?).join("../../proto/buildkit");
    println!("cargo:rerun-if-changed={}", root.display());
    let descriptors = protox::compile(FILES, [&root])?;
    tonic_prost_build::configure().compile_fds(descriptors)?;
    Ok(())
}
