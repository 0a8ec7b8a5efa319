//! A container's kernel parameters (`--sysctl`). Each belongs to a namespace and affects everything that shares it.

use skep_model::container::{ContainerInfo, HostConfig};
use skep_model::{Error, Result};
use std::collections::BTreeMap;

/// The sysctls that belong to an IPC namespace, in addition to those that start with `fs.mqueue.`.
const IPC_SYSCTLS: [&str; 8] = [
    "kernel.msgmax",
    "kernel.msgmnb",
    "kernel.msgmni",
    "kernel.sem",
    "kernel.shmall",
    "kernel.shmmax",
    "kernel.shmmni",
    "kernel.shm_rmid_forced",
];

/// Rejects sysctls that would change the host instead of the container.
///
/// # Errors
/// A sysctl belongs to a namespace that is shared with the host.
pub(super) fn validate_sysctls(host: &HostConfig) -> Result<()> {
    for name in host.sysctls.keys() {
        let is_of_ipc = IPC_SYSCTLS.contains(&name.as_str()) || name.starts_with("fs.mqueue.");
        let (kind, mode) = match name.as_str() {
            name if name.starts_with("net.") => ("network", &host.network_mode),
            _ if is_of_ipc => ("IPC", &host.ipc_mode),
            _ => continue,
        };
        if mode == "host" {
            return Err(Error::invalid(format!("sysctl \"{name}\" not allowed in host {kind} namespace")));
        }
    }
    Ok(())
}

/// Returns the sysctls to set in a container's network namespace: the defaults plus the user's `net.*` values. The
/// result is empty unless the container gets a new namespace (`is_new`).
pub(super) fn sysctls_for_new_netns(info: &ContainerInfo, is_new: bool) -> BTreeMap<String, String> {
    let mut out = if is_new { default_sysctls() } else { BTreeMap::new() };
    let own = info.host.sysctls.iter().filter(|(name, _)| is_new && name.starts_with("net."));
    out.extend(own.map(|(name, value)| (name.clone(), value.clone())));
    out
}

/// Returns Docker's sysctls for new network namespaces, which let any user listen on port 80 and ping.
fn default_sysctls() -> BTreeMap<String, String> {
    let ports = ("net.ipv4.ip_unprivileged_port_start", "0");
    let ping = ("net.ipv4.ping_group_range", "0 2147483647");
    // On a host that is itself a container, unmapped GIDs cannot be used in `ping_group_range`.
    let wanted = if is_initial_user_namespace() { vec![ports, ping] } else { vec![ports] };
    wanted.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// Whether this process is in the initial user namespace, where all GIDs are mapped.
fn is_initial_user_namespace() -> bool {
    let map = std::fs::read_to_string("/proc/self/gid_map").unwrap_or_default();
    map.split_whitespace().eq(["0", "0", "4294967295"])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_of_the_machine_are_refused() {
        let host = |name: &str, network: &str, ipc: &str| HostConfig {
            sysctls: [(name.to_owned(), "1".to_owned())].into(),
            network_mode: network.into(),
            ipc_mode: ipc.into(),
            ..HostConfig::default()
        };
        let refused = validate_sysctls(&host("net.core.somaxconn", "host", "private")).unwrap_err().message;
        assert_eq!(refused, "sysctl \"net.core.somaxconn\" not allowed in host network namespace");
        assert!(validate_sysctls(&host("fs.mqueue.msg_max", "bridge", "host")).is_err());
        validate_sysctls(&host("net.core.somaxconn", "container:a", "host")).unwrap();
        validate_sysctls(&host("kernel.msgmax", "host", "private")).unwrap();
    }

    #[test]
    fn a_shared_network_is_not_the_shims_to_set() {
        let host = HostConfig {
            sysctls: [("net.core.somaxconn".to_owned(), "1".to_owned())].into(),
            network_mode: "bridge".into(),
            ..HostConfig::default()
        };
        let info = ContainerInfo { host, ..ContainerInfo::default() };
        assert_eq!(sysctls_for_new_netns(&info, true)["net.core.somaxconn"], "1");
        assert!(sysctls_for_new_netns(&info, false).is_empty());
    }
}
