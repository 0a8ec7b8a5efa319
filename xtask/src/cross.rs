//! Compiles for arm64 on an x86-64 host, with Debian's Rust compiler and cross linker. Debian's compiler is unpacked
//! and not installed, because its package conflicts with rustup.

use crate::architecture::Architecture;
use crate::sh::{cmd, run, say, target};
use crate::{setup, unpack};
use anyhow::Result;
use std::path::PathBuf;
use std::process::Command;

const HOST_PACKAGES: [(&str, &str); 5] = [
    ("gcc-aarch64-linux-gnu", "/usr/bin/aarch64-linux-gnu-gcc"),
    ("libc6-dev-arm64-cross", "/usr/aarch64-linux-gnu/lib/libc.a"),
    // LLVM links these.
    ("libedit2", "/usr/lib/x86_64-linux-gnu/libedit.so.2"),
    ("libxml2", "/usr/lib/x86_64-linux-gnu/libxml2.so.2"),
    ("libz3-4", "/usr/lib/x86_64-linux-gnu/libz3.so.4"),
];
/// The packages to unpack. The libraries that the first ones depend on have versions in their names, and are looked up.
const PACKAGES: [&str; 4] = ["rustc-web", "libstd-rust-web-dev", "libstd-rust-web-dev:arm64", "libseccomp-dev:arm64"];

/// The unpacked compiler, and the libraries for arm64.
pub(crate) struct Toolchain {
    directory: PathBuf,
}

impl Toolchain {
    /// Installs and unpacks what is missing.
    pub(crate) fn prepare() -> Result<Self> {
        setup::install(&HOST_PACKAGES)?;
        let directory = target().join("tools/cross-arm64");
        if !directory.exists() {
            say("unpacking Debian's Rust compiler, and its libraries for arm64");
            let apt = unpack::AptWithArm64::update()?;
            let standard_library = apt.find_dependency("libstd-rust-web-dev", "libstd-rust-web-")?;
            let llvm = apt.find_dependency(&standard_library, "libllvm")?;
            let libraries = [&*standard_library, &format!("{standard_library}:arm64"), &llvm];
            apt.unpack(&[PACKAGES.as_slice(), &libraries].concat(), &directory)?;
        }
        Ok(Self { directory })
    }

    /// Builds the release binary for arm64.
    pub(crate) fn build_skep(&self) -> Result<PathBuf> {
        say("building skep for arm64: 30 minutes on two processors");
        let triple = Architecture::Arm64.rust_target();
        // A separate directory, because another compiler would invalidate the build scripts of the usual one.
        let directory = target().join("arm64");
        let mut cargo = cmd("cargo", ["build", "--profile=dist", "--locked", "--package", "skep", "--target", &triple]);
        cargo.arg("--target-dir").arg(&directory);
        cargo.env("RUSTC", self.rustc_path()).env("LD_LIBRARY_PATH", self.host_libraries());
        cargo.env("CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER", Architecture::Arm64.gnu_tool("gcc"));
        cargo.env("LIBSECCOMP_LINK_TYPE", "static");
        run(cargo.env("LIBSECCOMP_LIB_PATH", self.directory.join("usr/lib/aarch64-linux-gnu")))?;
        Ok(directory.join(triple).join("dist/skep"))
    }

    /// Returns a `rustc` command that compiles for arm64.
    pub(crate) fn rustc(&self) -> Command {
        let mut rustc = Command::new(self.rustc_path());
        rustc.env("LD_LIBRARY_PATH", self.host_libraries()).args(["--target", &Architecture::Arm64.rust_target()]);
        rustc.arg(format!("-Clinker={}", Architecture::Arm64.gnu_tool("gcc")));
        rustc
    }

    fn rustc_path(&self) -> PathBuf {
        self.directory.join("usr/bin/rustc")
    }

    fn host_libraries(&self) -> PathBuf {
        self.directory.join("usr/lib/x86_64-linux-gnu")
    }
}
