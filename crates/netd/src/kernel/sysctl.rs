//! Reads and writes `net.*` sysctls through `/proc/sys`, in the calling thread's network namespace.

use crate::kernel_state::{FORWARDING_IPV4, FORWARDING_IPV6, SysctlChanges};
use std::io;

/// Returns the `/proc/sys` path of a sysctl. Dots separate components, so a key whose interface name contains a dot
/// must use the slash form (`net/ipv4/conf/eth0.1/rp_filter`).
fn sysctl_path(key: &str) -> String {
    if key.contains('/') { format!("/proc/sys/{key}") } else { format!("/proc/sys/{}", key.replace('.', "/")) }
}

/// Returns the trimmed value of a sysctl, or `None` if the kernel has no such key.
pub fn read_sysctl(key: &str) -> Option<String> {
    std::fs::read_to_string(sysctl_path(key)).ok().map(|value| value.trim().to_owned())
}

/// Sets a sysctl.
///
/// # Errors
/// The write fails; the error names the key.
pub fn write_sysctl(key: &str, value: &str) -> io::Result<()> {
    std::fs::write(sysctl_path(key), value)
        .map_err(|error| io::Error::new(error.kind(), format!("sysctl {key}={value}: {error}")))
}

/// Predicts which sysctls the kernel will set when `value` is written to `key`, since writing some sysctls also sets
/// others. Returns `None` if `key` already has that value.
///
/// The result includes affected sysctls whose value will not change, because restoring `key` later would overwrite them
/// too.
pub fn predict_sysctl_changes(key: &str, value: &str) -> Option<SysctlChanges> {
    if read_sysctl(key)? == value {
        return None;
    }
    let mut changes = SysctlChanges::new();
    let mut note = |key: String, after: &str| {
        changes.extend(read_sysctl(&key).map(|before| (key, (before, after.to_owned()))));
    };
    note(key.to_owned(), value);
    // The global forwarding switch also sets the per-interface switches.
    if [FORWARDING_IPV4, FORWARDING_IPV6].contains(&key) {
        let family = if key == FORWARDING_IPV4 { "ipv4" } else { "ipv6" };
        let links = std::fs::read_dir(format!("/proc/sys/net/{family}/conf")).into_iter().flatten().flatten();
        for link in links.map(|link| link.file_name().to_string_lossy().into_owned()) {
            let of_link = |key: &str| format!("net/{family}/conf/{link}/{key}");
            if key == FORWARDING_IPV6 && forwarding_would_disable_accept_ra(&link) {
                note(of_link("accept_ra"), ACCEPT_RA_ALWAYS);
            }
            note(of_link("forwarding"), value);
        }
        if key == FORWARDING_IPV4 {
            note("net/ipv4/conf/all/accept_redirects".into(), "0");
        }
    }
    Some(changes)
}

/// Reverts the changes made by a write to `key`, keeping values that others have changed since.
///
/// # Errors
/// A system call failed.
pub fn revert_sysctl_changes(key: &str, changes: &SysctlChanges) -> io::Result<()> {
    let target = |(key, (before, ours)): (&String, &(String, String))| {
        let present = read_sysctl(key)?;
        Some((key.clone(), if present == *ours { before.clone() } else { present }))
    };
    let mut targets: Vec<(String, String)> = changes.iter().filter_map(target).collect();
    // Restore `key` first, because writing it changes the other sysctls again.
    targets.sort_by_key(|(other, _)| other != key);
    for (key, value) in targets {
        if read_sysctl(&key).is_some_and(|present| present != value) {
            write_sysctl(&key, &value)?;
        }
    }
    Ok(())
}

const ACCEPT_RA: &str = "1";
const ACCEPT_RA_ALWAYS: &str = "2";

/// Returns whether a link accepts router advertisements now but would stop once forwarding is enabled.
fn forwarding_would_disable_accept_ra(link: &str) -> bool {
    let is = |key: &str, value| read_sysctl(&format!("net/ipv6/conf/{link}/{key}")).as_deref() == Some(value);
    !is("forwarding", "1") && is("accept_ra", ACCEPT_RA)
}

/// Sets `accept_ra=2` on links that accept router advertisements, so that they keep doing so once forwarding is
/// enabled.
///
/// # Errors
/// The setting of a link cannot be changed.
pub fn keep_accepting_router_advertisements() -> std::io::Result<()> {
    let links = match std::fs::read_dir("/proc/sys/net/ipv6/conf") {
        Ok(links) => links,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };
    for link in links {
        let link = link?.file_name().to_string_lossy().into_owned();
        if forwarding_would_disable_accept_ra(&link) {
            write_sysctl(&format!("net/ipv6/conf/{link}/accept_ra"), ACCEPT_RA_ALWAYS)?;
        }
    }
    Ok(())
}

/// Minimum values for the size limits of the kernel's neighbour table. They are high because all namespaces share the
/// table: every container adds some entries, and every overlay adds one per endpoint.
const NEIGHBOURS: [(&str, u32); 3] = [("gc_thresh1", 8192), ("gc_thresh2", 49_152), ("gc_thresh3", 65_536)];

/// Raises the neighbour table limits where they are lower. They are never restored: a higher limit costs nothing, and
/// other software may rely on it.
pub fn raise_neighbour_limits() {
    for (family, (limit, least)) in
        ["ipv4", "ipv6"].into_iter().flat_map(|family| NEIGHBOURS.map(|limit| (family, limit)))
    {
        let key = format!("net.{family}.neigh.default.{limit}");
        if read_sysctl(&key).is_some_and(|present| is_sysctl_value_below(&present, least))
            && let Err(error) = write_sysctl(&key, &least.to_string())
        {
            tracing::warn!(%error, "cannot raise the size limit of the neighbour table: large networks may lose packets");
        }
    }
}

fn is_sysctl_value_below(present: &str, least: u32) -> bool {
    present.parse::<u32>().is_ok_and(|present| present < least)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_raised_and_never_lowered() {
        assert!(is_sysctl_value_below("128", 8192));
        assert!(["8192", "9000", "", "-1"].iter().all(|present| !is_sysctl_value_below(present, 8192)));
    }
}
