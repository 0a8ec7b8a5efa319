//! Detects a Docker on the same host, whose bridges and subnets skep must leave alone.

use crate::config::AddressPool;
use ipnet::{IpNet, Ipv4Net};
use skep_model::network::mac_from_ip;
use skep_model::network_state::bridge_names::{DEFAULT_BRIDGE, is_docker_bridge_name};
use std::collections::BTreeMap;
use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;

const PROGRAMS: [&str; 4] = ["/usr/bin/dockerd", "/usr/sbin/dockerd", "/usr/local/bin/dockerd", "/snap/docker/current"];
const ENABLED_UNITS: [&str; 3] = [
    "/etc/systemd/system/multi-user.target.wants/docker.service",
    "/etc/systemd/system/multi-user.target.wants/snap.docker.dockerd.service",
    "/etc/systemd/system/sockets.target.wants/docker.socket",
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DockerPresence {
    Absent,
    /// New networks keep out of its way.
    Installed,
    /// It runs, has run since the boot, or starts with the host. An existing default bridge makes way too.
    Active,
}

impl DockerPresence {
    pub(super) fn detect() -> Self {
        let exists = |path: &&str| Path::new(path).exists();
        if ENABLED_UNITS.iter().any(exists) || is_dockerd_running() || docker_bridges().contains_key(DEFAULT_BRIDGE) {
            Self::Active
        } else if PROGRAMS.iter().any(exists) {
            Self::Installed
        } else {
            Self::Absent
        }
    }

    /// Returns the pools for new subnets. Docker allocates upwards from 172.17.0.0/16, and no route shows its networks
    /// before it has started, so skep begins at the other end. 172.31.0.0/16 is the default network of AWS.
    pub(super) fn address_pools(self, configured: &[AddressPool]) -> Vec<AddressPool> {
        let mut pools = configured.to_vec();
        if self != Self::Absent && !configured.iter().any(|pool| pool.base.addr().is_ipv4()) {
            let bases = (18..=30).rev().map(|second| Ipv4Addr::new(172, second, 0, 0));
            for base in bases.chain([Ipv4Addr::new(192, 168, 0, 0)]) {
                pools.push(AddressPool { base: Ipv4Net::new_assert(base, 16).into(), size: 20 });
            }
        }
        pools
    }
}

/// A dockerd with its own network namespace, as in a container, does not count.
fn is_dockerd_running() -> bool {
    let Ok(own) = fs::read_link("/proc/self/ns/net") else { return false };
    // A process that cannot be read has ended.
    fs::read_dir("/proc").into_iter().flatten().flatten().any(|process| {
        fs::read(process.path().join("comm")).is_ok_and(|name| name == b"dockerd\n")
            && fs::read_link(process.path().join("ns/net")).is_ok_and(|namespace| namespace == own)
    })
}

/// Returns the IPv4 subnet of each bridge that Docker has created. Only skep derives a bridge's MAC address from its IP
/// address.
pub(super) fn docker_bridges() -> BTreeMap<String, IpNet> {
    let mut macs = BTreeMap::new();
    let mut bridges = BTreeMap::new();
    for entry in nix::ifaddrs::getifaddrs().into_iter().flatten() {
        let Some(address) = entry.address.filter(|_| is_docker_bridge_name(&entry.interface_name)) else { continue };
        if let Some(mac) = address.as_link_addr().and_then(|link| link.addr()) {
            macs.insert(entry.interface_name, mac);
        } else if let Some(address) = address.as_sockaddr_in()
            && let Some(mask) = entry.netmask.as_ref().and_then(|mask| mask.as_sockaddr_in())
            && let Ok(subnet) = IpNet::with_netmask(address.ip().into(), mask.ip().into())
        {
            bridges.entry(entry.interface_name).or_insert(subnet);
        }
    }
    bridges.retain(|name, subnet| macs.get(name) != Some(&mac_from_ip(subnet.addr())));
    bridges
}
