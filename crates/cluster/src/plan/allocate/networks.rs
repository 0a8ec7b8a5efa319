//! Subnets and VXLAN identifiers for new networks.

use super::addresses::{first_host_address, overlaps_network_subnets};
use crate::overlay_network::{IpFamily, is_overlay};
use crate::plan::draft_plan::DraftPlan;
use crate::store::Store;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use skep_model::fnv_hash::fnv1a;
use skep_model::network::{IpamConfig, NetworkSpec};
use skep_model::service::ClusterNetwork;
use skep_model::stored::UnknownFields;
use std::collections::BTreeSet;
use std::net::Ipv6Addr;
use std::sync::Arc;

/// Lowest automatically allocated VNI. Lower ones are reserved for users, as in Docker Swarm.
pub(crate) const VNI_MIN: u32 = 4096;
const VNI_MAX: u32 = (1 << 24) - 1;
/// The network option that sets the VNI.
pub(crate) const VNI_OPTION: &str = "com.docker.network.driver.overlay.vxlanid_list";

pub(crate) fn allocate_networks(draft: &mut DraftPlan<'_>) {
    let new = |network: &&Arc<ClusterNetwork>| {
        is_overlay(network) && !network.pending_delete && !is_network_allocated(network)
    };
    let waiting: Vec<Arc<ClusterNetwork>> = draft.store.networks().filter(new).cloned().collect();
    for network in waiting {
        match allocate_subnets_and_vni(&draft.store, &network) {
            Ok(allocated) => draft.edit_network(network.id.as_str(), |network| *network = allocated),
            Err(reason) => draft.record_wait_reason(|| format!("network {}: {reason}", network.spec.name)),
        }
    }
}

pub(crate) fn is_network_allocated(network: &ClusterNetwork) -> bool {
    let subnets = &network.spec.ipam;
    network.vni != 0
        && has_subnet_of_family(&network.spec, IpFamily::V4)
        && (!network.spec.enable_ipv6 || has_subnet_of_family(&network.spec, IpFamily::V6))
        && subnets.iter().all(|config| config.subnet.is_some() && config.gateway.is_some())
}

/// Whether a network has a subnet of that family.
pub(crate) fn has_subnet_of_family(spec: &NetworkSpec, family: IpFamily) -> bool {
    spec.ipam.iter().any(|config| config.subnet.is_some_and(|subnet| IpFamily::from_address(subnet.addr()) == family))
}

fn allocate_subnets_and_vni(store: &Store, network: &ClusterNetwork) -> Result<ClusterNetwork, String> {
    let mut network = network.clone();
    if network.vni == 0 {
        network.vni = find_free_vni(store, &network)?;
    }
    let open = |subnet| IpamConfig {
        subnet,
        ip_range: None,
        gateway: None,
        aux_addresses: Default::default(),
        unknown: UnknownFields::NONE,
    };
    let spec = &mut network.spec;
    if !has_subnet_of_family(spec, IpFamily::V4) && spec.ipam.iter().all(|config| config.subnet.is_some()) {
        spec.ipam.insert(0, open(None));
    }
    for config in spec.ipam.iter_mut().filter(|config| config.subnet.is_none()) {
        config.subnet = Some(IpNet::V4(find_free_subnet(store)?));
    }
    if spec.enable_ipv6 && !has_subnet_of_family(spec, IpFamily::V6) {
        spec.ipam.push(open(Some(IpNet::V6(find_free_subnet_ipv6(store)?))));
    }
    for config in spec.ipam.iter_mut().filter(|config| config.gateway.is_none()) {
        config.gateway = config.subnet.as_ref().map(first_host_address);
    }
    Ok(network)
}

fn find_free_vni(store: &Store, network: &ClusterNetwork) -> Result<u32, String> {
    if let Some(wanted) = network.spec.options.get(VNI_OPTION) {
        return parse_requested_vni(store, wanted);
    }
    (VNI_MIN..=VNI_MAX)
        .find(|vni| store.network_id_by_vni(*vni).is_none())
        .ok_or_else(|| "no free VXLAN identifier".into())
}

/// Parses the VNI option and checks that the identifier is free.
pub(crate) fn parse_requested_vni(store: &Store, wanted: &str) -> Result<u32, String> {
    let vni = wanted.split(',').next().and_then(|text| text.trim().parse::<u32>().ok());
    let vni = vni.filter(|vni| (1..=VNI_MAX).contains(vni));
    let vni = vni.ok_or_else(|| format!("{VNI_OPTION} {wanted} is not a VXLAN identifier"))?;
    match store.network_id_by_vni(vni) {
        Some(holder) => Err(format!("VXLAN identifier {vni} is used by network {holder}")),
        None => Ok(vni),
    }
}

/// Returns the first subnet of the pools that overlaps no other network. Avoids subnets to which a node has a route,
/// since containers could not reach the hosts there.
pub(crate) fn find_free_subnet(store: &Store) -> Result<Ipv4Net, String> {
    let Some(cluster) = store.cluster() else { return Err("there is no cluster object".into()) };
    let pools = cluster.default_address_pools.iter().filter_map(|pool| match pool {
        IpNet::V4(pool) => pool.subnets(cluster.subnet_size.max(pool.prefix_len())).ok(),
        IpNet::V6(_) => None,
    });
    let mut free = pools.flatten().filter(|subnet| {
        let subnet = IpNet::V4(*subnet);
        !store.networks().any(|network| overlaps_network_subnets(&network.spec, &subnet))
    });
    let first = free.next().ok_or("could not find an available, non-overlapping IPv4 address pool")?;
    let mut sites: BTreeSet<IpNet> = store.nodes().flat_map(|node| node.description.subnets.iter().copied()).collect();
    // A route to all pools cannot be avoided, and must not hide the narrower ones that can.
    sites.retain(|site| !cluster.default_address_pools.iter().all(|pool| site.contains(pool)));
    let is_apart = |subnet: &Ipv4Net| !sites.iter().any(|site| subnets_overlap(site, &IpNet::V4(*subnet)));
    // If the nodes' subnets cover all pools, use an overlapping subnet anyway.
    Ok(if is_apart(&first) { first } else { free.find(is_apart).unwrap_or(first) })
}

fn subnets_overlap(one: &IpNet, other: &IpNet) -> bool {
    one.contains(other) || other.contains(one)
}

/// The conventional prefix length of an IPv6 subnet.
const SUBNET_LENGTH_IPV6: u8 = 64;
/// Prefix of unique local addresses (RFC 4193). The following 40 bits are specific to the swarm.
const LOCAL_RANGE: u128 = 0xfd << 120;

/// Returns the first subnet of the swarm's unique local range that overlaps no network.
pub(crate) fn find_free_subnet_ipv6(store: &Store) -> Result<Ipv6Net, String> {
    let Some(cluster) = store.cluster() else { return Err("there is no cluster object".into()) };
    let range = unique_local_prefix(cluster.id.as_str());
    let number = |number: u16| Ipv6Addr::from(range | u128::from(number) << 64);
    let mut subnets = (0..=u16::MAX).filter_map(|n| Ipv6Net::new(number(n), SUBNET_LENGTH_IPV6).ok());
    let is_free = |subnet: &Ipv6Net| {
        !store.networks().any(|network| overlaps_network_subnets(&network.spec, &IpNet::V6(*subnet)))
    };
    subnets.find(is_free).ok_or_else(|| {
        let range = Ipv6Addr::from(range);
        format!("could not find an available, non-overlapping IPv6 address pool in {range}/48")
    })
}

/// Derives the swarm's unique local /48 prefix from a hash of the cluster id.
fn unique_local_prefix(cluster: &str) -> u128 {
    LOCAL_RANGE | u128::from(fnv1a(cluster) >> 24) << 80
}
