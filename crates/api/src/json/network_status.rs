//! The `Status` of a network: how many addresses of each subnet are in use.

use ipnet::IpNet;
use serde_json::{Map, Value, json};
use skep_model::network::IpamConfig;
use std::collections::BTreeSet;
use std::net::IpAddr;

/// `assigned` are the addresses of the network's endpoints, in any of its subnets.
pub(crate) fn network_status(configs: &[IpamConfig], assigned: &[IpAddr]) -> Value {
    let status = |config: &IpamConfig| config.subnet.map(|net| (net.to_string(), subnet_status(net, config, assigned)));
    json!({ "IPAM": { "Subnets": configs.iter().filter_map(status).collect::<Map<_, _>>() } })
}

fn subnet_status(subnet: IpNet, config: &IpamConfig, assigned: &[IpAddr]) -> Value {
    let given = assigned.iter().chain(&config.gateway).chain(config.aux_addresses.values());
    let mut used: BTreeSet<IpAddr> = given.copied().filter(|address| subnet.contains(address)).collect();
    // A subnet of two addresses has no network or broadcast address, and IPv6 has no broadcast.
    if host_bits(subnet) > 1 {
        used.insert(subnet.network());
        used.extend(subnet.addr().is_ipv4().then(|| subnet.broadcast()));
    }
    let range = config.ip_range.unwrap_or(subnet);
    let size = 1_u128.checked_shl(host_bits(range)).unwrap_or(u128::MAX);
    let free = size - used.iter().filter(|address| range.contains(*address)).count() as u128;
    json!({ "IPsInUse": used.len(), "DynamicIPsAvailable": u64::try_from(free).unwrap_or(u64::MAX) })
}

fn host_bits(net: IpNet) -> u32 {
    (net.max_prefix_len() - net.prefix_len()).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_and_assigned_addresses_are_in_use_and_only_the_range_is_available() {
        let subnet = |text: &str| IpamConfig { subnet: text.parse().ok(), ..IpamConfig::default() };
        let ranged = IpamConfig {
            ip_range: "10.1.0.128/25".parse().ok(),
            gateway: "10.1.0.1".parse().ok(),
            ..subnet("10.1.0.0/24")
        };
        let status = network_status(&[ranged, subnet("fd00::/48")], &["10.1.0.130".parse().unwrap()]);
        let expected = json!({
            "10.1.0.0/24": { "IPsInUse": 4, "DynamicIPsAvailable": 126 },
            "fd00::/48": { "IPsInUse": 1, "DynamicIPsAvailable": u64::MAX },
        });
        assert_eq!(status["IPAM"]["Subnets"], expected);
    }
}
