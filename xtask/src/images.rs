//! Test images built from Debian packages, so that nothing is fetched from a registry.

use crate::sh::{cmd, is_newer, root, run, target};
use anyhow::{Context, Result};
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

/// A tar of a root filesystem with busybox and its applets, for `docker import`.
pub(crate) fn busybox_tar() -> Result<PathBuf> {
    let tar = target().join("tools/busybox.tar");
    if tar.exists() {
        return Ok(tar);
    }
    let directory = tempfile::tempdir()?;
    let at = |path: &str| directory.path().join(path);
    for path in ["bin", "etc", "tmp", "root", "proc", "sys", "dev", "usr/bin", "var"] {
        fs::create_dir_all(at(path))?;
    }
    fs::copy("/bin/busybox", at("bin/busybox")).context("package busybox-static is missing")?;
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
    compile(&source.join("shelf.rs"), &directory.join("rootfs/shelf"))?;
    Ok(directory)
}

/// Returns the build context of the example service, with its statically linked binary.
pub(crate) fn whoami_context() -> Result<PathBuf> {
    let source = root().join("examples/whoami");
    let context = target().join("tools/whoami");
    fs::create_dir_all(&context)?;
    fs::copy(source.join("Dockerfile"), context.join("Dockerfile"))?;
    compile(&source.join("whoami.rs"), &context.join("whoami"))?;
    Ok(context)
}

/// Compiles a single source file into a self-contained binary.
fn compile(source: &Path, program: &Path) -> Result<()> {
    if is_newer(program, &[source])? {
        return Ok(());
    }
    let flags = ["--edition=2024", "-O", "-Ctarget-feature=+crt-static", "-Cpanic=abort", "-Cstrip=symbols", "-o"];
    run(cmd("rustc", flags).arg(program).arg(source))
}
