//! Test images built from Debian packages, so that nothing is fetched from a registry.

use crate::sh::{cmd, is_newer, root, run, target};
use crate::{cross, unpack};
use anyhow::{Context, Result};
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A tar of a root filesystem with busybox and its applets, for `docker import`.
pub(crate) fn busybox_tar() -> Result<PathBuf> {
    pack_busybox(Path::new("/bin/busybox"), target().join("tools/busybox.tar"))
}

pub(crate) fn arm64_busybox_tar() -> Result<PathBuf> {
    pack_busybox(&unpack::arm64_programs()?.join("bin/busybox"), target().join("tools/busybox-arm64.tar"))
}

fn pack_busybox(busybox: &Path, tar: PathBuf) -> Result<PathBuf> {
    if tar.exists() {
        return Ok(tar);
    }
    let directory = tempfile::tempdir()?;
    let at = |path: &str| directory.path().join(path);
    for path in ["bin", "etc", "tmp", "root", "proc", "sys", "dev", "usr/bin", "var"] {
        fs::create_dir_all(at(path))?;
    }
    fs::copy(busybox, at("bin/busybox")).context("package busybox-static is missing")?;
    let applets = crate::sh::output(&mut cmd("/bin/busybox", ["--list"]))?;
    for applet in applets.lines().filter(|name| *name != "busybox") {
        symlink("busybox", at("bin").join(applet))?;
    }
    fs::write(
        at("etc/passwd"),
        "root:x:0:0:root:/root:/bin/sh\ndaemon:x:1:1:daemon:/:/bin/false\nnobody:x:65534:65534:nobody:/:/bin/false\n",
    )?;
    fs::write(at("etc/group"), "root:x:0:\ndaemon:x:1:\nnogroup:x:65534:\n")?;
    run(&mut cmd("chmod", ["1777".as_ref(), at("tmp").as_os_str()]))?;
    fs::create_dir_all(target().join("tools"))?;
    let partial = tar.with_extension("partial");
    run(cmd("tar", ["--owner=0", "--group=0", "-C"]).arg(directory.path()).arg("-cf").arg(&partial).arg("."))?;
    fs::rename(partial, &tar)?;
    Ok(tar)
}

/// Returns the directory of the example volume plugin: its config and a root filesystem with a single binary.
pub(crate) fn volume_plugin() -> Result<PathBuf> {
    let source = root().join("examples/volume-plugin");
    let directory = target().join("tools/volume-plugin");
    fs::create_dir_all(directory.join("rootfs"))?;
    fs::copy(source.join("config.json"), directory.join("config.json"))?;
    compile(Command::new("rustc"), &source.join("shelf.rs"), &directory.join("rootfs/shelf"))?;
    Ok(directory)
}

/// Returns the build context of the example service, with its statically linked binary.
pub(crate) fn whoami_context() -> Result<PathBuf> {
    write_whoami_context(Command::new("rustc"), target().join("tools/whoami"))
}

pub(crate) fn arm64_whoami_context(toolchain: &cross::Toolchain) -> Result<PathBuf> {
    write_whoami_context(toolchain.rustc(), target().join("tools/whoami-arm64"))
}

fn write_whoami_context(rustc: Command, context: PathBuf) -> Result<PathBuf> {
    let source = root().join("examples/whoami");
    fs::create_dir_all(&context)?;
    fs::copy(source.join("Dockerfile"), context.join("Dockerfile"))?;
    compile(rustc, &source.join("whoami.rs"), &context.join("whoami"))?;
    Ok(context)
}

/// Compiles a single source file into a self-contained binary.
fn compile(mut rustc: Command, source: &Path, program: &Path) -> Result<()> {
    if is_newer(program, &[source])? {
        return Ok(());
    }
    let flags = ["--edition=2024", "-O", "-Ctarget-feature=+crt-static", "-Cpanic=abort", "-Cstrip=symbols", "-o"];
    run(rustc.args(flags).arg(program).arg(source))
}
