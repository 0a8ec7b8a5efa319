//! Reads the peak resident memory of a node's daemon.

use super::table::Measured;
use anyhow::{Context, Result};
use skep_lab::Node;
use std::fs;

/// Returns the peak since the daemon's start, or since [`reset`].
pub(super) fn read(node: &Node) -> Result<Measured> {
    let status = fs::read_to_string(daemon_file(node, "status")?)?;
    let kib =
        status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.trim().strip_suffix(" kB")).context("no VmHWM")?;
    Ok(Measured::once(kib.parse::<f64>()? / 1024.0, "MiB"))
}

pub(super) fn reset(node: &Node) -> Result<()> {
    Ok(fs::write(daemon_file(node, "clear_refs")?, "5")?)
}

fn daemon_file(node: &Node, name: &str) -> Result<String> {
    Ok(format!("/proc/{}/{name}", node.role_pids("daemon")?.first().context("no daemon runs")?))
}
