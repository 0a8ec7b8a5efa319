//! Builds the disk image of the emulated Debian 13 server, which [`skep_lab::Guest`] boots.

use crate::architecture::Architecture;
use crate::sh::{cmd, output, say, target};
use crate::times::Skipped;
use crate::{setup, unpack};
use anyhow::{Context, Result};
use std::fs;
use std::path::PathBuf;
use std::process::Command;

const PACKAGES: [(&str, &str); 3] =
    [("mmdebstrap", "/usr/bin/mmdebstrap"), ("e2fsprogs", "/sbin/mke2fs"), ("socat", "/usr/bin/socat")];
const RECIPE: &str = include_str!("image.sh");

/// Returns the image's directory, building the image first if it is missing or its recipe has changed.
///
/// # Errors
/// [`Skipped`] if this host cannot make the image; otherwise, a package cannot be obtained.
pub(crate) fn image(architecture: Architecture) -> Result<PathBuf> {
    if !cfg!(target_arch = "x86_64") {
        return Err(Skipped("the emulated Debian 13 needs an x86-64 host").into());
    }
    setup::install(&PACKAGES)?;
    setup::install(&[match architecture {
        Architecture::Amd64 => ("qemu-system-x86", "/usr/bin/qemu-system-x86_64"),
        Architecture::Arm64 => ("qemu-system-arm", "/usr/bin/qemu-system-aarch64"),
    }])?;
    let directory = target().join(format!("tools/debian-13-{}", architecture.debian_name()));
    if fs::read_to_string(directory.join("recipe")).is_ok_and(|recipe| recipe == RECIPE) {
        return Ok(directory);
    }
    say(&format!("making the disk image of Debian 13 for {}", architecture.debian_name()));
    fs::create_dir_all(target().join("tools"))?;
    let partial = tempfile::tempdir_in(target())?;
    let made = partial.path().join("image");
    fs::create_dir(&made)?;
    let mut make = command_in_namespaces(architecture)?;
    make.args(["sh", "xtask/src/guest/image.sh"]).arg(&made).arg(unpack::mirror()?);
    output(make.arg(architecture.debian_name()))?;
    fs::write(made.join("recipe"), RECIPE)?;
    if directory.exists() {
        fs::remove_dir_all(&directory).with_context(|| format!("cannot remove {}", directory.display()))?;
    }
    fs::rename(made, &directory)?;
    Ok(directory)
}

/// Returns a command that runs its arguments where programs of `architecture` can run. It has its own mount namespace,
/// so that nothing stays mounted after an interruption.
fn command_in_namespaces(architecture: Architecture) -> Result<Command> {
    if architecture == Architecture::Amd64 {
        return Ok(cmd("unshare", ["--mount"]));
    }
    let mount = ["--map-root-user", "--mount", "mount", "-t", "binfmt_misc", "none", "/proc/sys/fs/binfmt_misc"];
    if !cmd("unshare", mount).status().context("cannot run unshare")?.success() {
        return Err(Skipped("the image for arm64 needs binfmt_misc in a user namespace, from Linux 6.7").into());
    }
    let mut command = cmd("sh", ["xtask/src/guest/with_arm64_programs.sh"]);
    command.arg(unpack::arm64_programs()?.join("usr/bin/qemu-aarch64-static"));
    Ok(command)
}
