//! Compiles for arm64 on an x86-64 host, with Debian's cross linker. If the usual compiler lacks the target, Debian's
//! older one is used. It is unpacked and not installed, because its package conflicts with rustup.

use crate::architecture::Architecture;
use crate::sh::{cmd, output, run, say, target};
use crate::{setup, unpack};
use anyhow::Result;
use std::path::{Path, PathBuf};
use std::process::Command;

const HOST_PACKAGES: [(&str, &str); 5] = [
    ("gcc-aarch64-linux-gnu", "/usr/bin/aarch64-linux-gnu-gcc"),
    ("libc6-dev-arm64-cross", "/usr/aarch64-linux-gnu/lib/libc.a"),
    // LLVM links these.
    ("libedit2", "/usr/lib/x86_64-linux-gnu/libedit.so.2"),
    ("libxml2", "/usr/lib/x86_64-linux-gnu/libxml2.so.2"),
    ("libz3-4", "/usr/lib/x86_64-linux-gnu/libz3.so.4"),
];
const SECCOMP: &str = "libseccomp-dev:arm64";
/// Debian's compiler. The libraries that these packages depend on have versions in their names, and are looked up.
const COMPILER: [&str; 3] = ["rustc-web", "libstd-rust-web-dev", "libstd-rust-web-dev:arm64"];
const RUSTC: &str = "usr/bin/rustc";
const HOST_LIBRARIES: &str = "usr/lib/x86_64-linux-gnu";

/// A compiler and the libraries for arm64.
pub(crate) struct Toolchain {
    seccomp: PathBuf,
    /// Where Debian's compiler is unpacked, if the usual one lacks the target.
    debian_compiler: Option<PathBuf>,
}

impl Toolchain {
    /// Installs and unpacks what is missing.
    pub(crate) fn prepare() -> Result<Self> {
        setup::install(&HOST_PACKAGES)?;
        let seccomp = target().join("tools/libseccomp-arm64");
        if !seccomp.exists() {
            unpack::AptWithArm64::update()?.unpack(&[SECCOMP], &seccomp)?;
        }
        let has_target = has_standard_library(&Architecture::Arm64.rust_target())?;
        Ok(Self { seccomp, debian_compiler: (!has_target).then(unpack_debian_compiler).transpose()? })
    }

    /// Builds the release binary for arm64.
    pub(crate) fn build_skep(&self) -> Result<PathBuf> {
        say("building skep for arm64: 30 minutes on two processors");
        let triple = Architecture::Arm64.rust_target();
        // A separate directory, because another compiler would invalidate the build scripts of the usual one.
        let directory = target().join("arm64");
        let mut cargo = cmd("cargo", ["build", "--profile=dist", "--locked", "--package", "skep", "--target", &triple]);
        cargo.arg("--target-dir").arg(&directory);
        if let Some(compiler) = &self.debian_compiler {
            cargo.env("RUSTC", compiler.join(RUSTC)).env("LD_LIBRARY_PATH", compiler.join(HOST_LIBRARIES));
            cargo.arg("--ignore-rust-version");
        }
        cargo.env("CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER", Architecture::Arm64.gnu_tool("gcc"));
        cargo.env("LIBSECCOMP_LINK_TYPE", "static");
        run(cargo.env("LIBSECCOMP_LIB_PATH", self.seccomp.join("usr/lib/aarch64-linux-gnu")))?;
        Ok(directory.join(triple).join("dist/skep"))
    }

    /// Returns a `rustc` command that compiles for arm64.
    pub(crate) fn rustc(&self) -> Command {
        let mut rustc = Command::new("rustc");
        if let Some(compiler) = &self.debian_compiler {
            rustc = Command::new(compiler.join(RUSTC));
            rustc.env("LD_LIBRARY_PATH", compiler.join(HOST_LIBRARIES));
        }
        rustc.args(["--target", &Architecture::Arm64.rust_target()]);
        rustc.arg(format!("-Clinker={}", Architecture::Arm64.gnu_tool("gcc")));
        rustc
    }
}

/// Returns whether the usual compiler can compile for `triple`.
pub(crate) fn has_standard_library(triple: &str) -> Result<bool> {
    let directory = output(&mut cmd("rustc", ["--print", "target-libdir", "--target", triple]))?;
    Ok(Path::new(&directory).exists())
}

fn unpack_debian_compiler() -> Result<PathBuf> {
    let directory = target().join("tools/cross-arm64");
    if !directory.exists() {
        say("unpacking Debian's Rust compiler, and its libraries for arm64");
        let apt = unpack::AptWithArm64::update()?;
        let standard_library = apt.find_dependency("libstd-rust-web-dev", "libstd-rust-web-")?;
        let llvm = apt.find_dependency(&standard_library, "libllvm")?;
        let libraries = [&*standard_library, &format!("{standard_library}:arm64"), &llvm];
        apt.unpack(&[COMPILER.as_slice(), &libraries].concat(), &directory)?;
    }
    Ok(directory)
}
