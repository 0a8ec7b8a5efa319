//! Builds the disk image of the emulated Debian 13 server, which [`skep_lab::Guest`] boots.

use crate::sh::{cmd, output, say, target};
use crate::times::Skipped;
use crate::{setup, unpack};
use anyhow::{Context, Result};
use std::fs;
use std::path::PathBuf;

const PACKAGES: [(&str, &str); 4] = [
    ("qemu-system-x86", "/usr/bin/qemu-system-x86_64"),
    ("mmdebstrap", "/usr/bin/mmdebstrap"),
    ("e2fsprogs", "/sbin/mke2fs"),
    ("socat", "/usr/bin/socat"),
];
const RECIPE: &str = include_str!("image.sh");

/// Returns the image's directory, building the image first if it is missing or its recipe has changed.
///
/// # Errors
/// [`Skipped`] on architectures other than x86-64; otherwise, a package cannot be obtained.
pub(crate) fn image() -> Result<PathBuf> {
    if !cfg!(target_arch = "x86_64") {
        return Err(Skipped("the emulated Debian 13 runs x86-64 programs only").into());
    }
    setup::install(&PACKAGES)?;
    let directory = target().join("tools/debian-13");
    if fs::read_to_string(directory.join("recipe")).is_ok_and(|recipe| recipe == RECIPE) {
        return Ok(directory);
    }
    say("making the disk image of Debian 13");
    fs::create_dir_all(target().join("tools"))?;
    let partial = tempfile::tempdir_in(target())?;
    let made = partial.path().join("image");
    fs::create_dir(&made)?;
    // Use a mount namespace, so that nothing stays mounted after an interruption.
    let mut make = cmd("unshare", ["--mount", "sh", "xtask/src/guest/image.sh"]);
    output(make.arg(&made).arg(unpack::mirror()?))?;
    fs::write(made.join("recipe"), RECIPE)?;
    if directory.exists() {
        fs::remove_dir_all(&directory).with_context(|| format!("cannot remove {}", directory.display()))?;
    }
    fs::rename(made, &directory)?;
    Ok(directory)
}
