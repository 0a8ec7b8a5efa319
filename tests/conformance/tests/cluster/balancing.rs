//! Reads load balancer backends from the kernel with standard tools, for both IPVS and nftables.

use crate::network_store::{Port, list, text};
use anyhow::{Context, Result};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// Prefixes of the mesh's hop addresses for IPv4 and IPv6.
const HOPS: [&str; 2] = ["198.18.", "fd73:6b65:702d:6d65:7368:"];
/// Firewall mark of the mesh's ports in IPVS; protocol and port fill the low bits.
const MESH_MARK: u32 = 0x5ce0_0000;

/// Whether the tests, and so their daemons, were told to use IPVS.
pub(crate) fn is_by_ipvs() -> bool {
    std::env::var("SKEP_TEST_BALANCER").is_ok_and(|name| name == "ipvs")
}

/// IPVS services, keyed by firewall mark and whether they are IPv4, with their destinations and weights.
pub(crate) type Services = BTreeMap<(u32, bool), BTreeMap<String, u32>>;

/// Parses the output of `ipvsadm -L -n`.
pub(crate) fn ipvs_services(listing: &str) -> Services {
    let mut services = Services::new();
    let mut service = None;
    for line in listing.lines() {
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["FWM", mark, family, ..] => {
                service = mark.parse().ok().map(|mark| (mark, family != "IPv6"));
                services.extend(service.map(|service| (service, BTreeMap::new())));
            }
            ["->", destination, "Masq", weight, ..] => {
                let destinations = service.and_then(|service| services.get_mut(&service));
                if let (Some(destinations), Ok(weight)) = (destinations, weight.parse()) {
                    destinations.insert(destination.to_owned(), weight);
                }
            }
            _ => {}
        }
    }
    services
}

/// Returns the IPVS firewall mark of a virtual IP: its last four bytes.
pub(crate) fn mark_of(vip: IpAddr) -> u32 {
    match vip {
        IpAddr::V4(vip) => vip.into(),
        IpAddr::V6(vip) => (u128::from(vip) & u128::from(u32::MAX)) as u32,
    }
}

/// Returns the shell command that lists a namespace's load-balancing state.
pub(crate) fn show_line() -> &'static str {
    if is_by_ipvs() { "ipvsadm -L -n" } else { "nft -j list table inet skep" }
}

/// Formats a virtual IP and task pair the way [`ways`] does.
pub(crate) fn way(vip: IpAddr, task: IpAddr) -> String {
    if is_by_ipvs() { format!("{:?} to {task}", (mark_of(vip), vip.is_ipv4())) } else { format!("{vip} to {task}") }
}

/// Parses the output of [`show_line`] into pairs of virtual IP and backend, including draining backends.
pub(crate) fn ways(shown: &str) -> Result<BTreeSet<String>> {
    if !is_by_ipvs() {
        return ways_of_rules(shown);
    }
    let services = ipvs_services(shown).into_iter();
    let tasks = services.flat_map(|(service, tasks)| tasks.into_keys().map(move |task| (service, task)));
    let bare = |task: &str| task.trim_end_matches(":0").trim_matches(['[', ']']).to_owned();
    Ok(tasks.map(|(service, task)| format!("{service:?} to {}", bare(&task))).collect())
}

/// One map has a chain for each address, and another one the tasks that the chain picks from.
fn ways_of_rules(shown: &str) -> Result<BTreeSet<String>> {
    let maps = maps(shown)?;
    let mut ways = BTreeSet::new();
    for (address, chain) in ["vips4", "vips6"].iter().filter_map(|name| maps.get(*name)).flatten() {
        let chain = text(&chain["goto"]["target"]);
        let tasks = maps.get(&format!("{chain}_backends")).with_context(|| format!("no {chain} for {address}"))?;
        ways.extend(tasks.iter().map(|(_, task)| format!("{} to {}", text(address), text(task))));
    }
    Ok(ways)
}

/// Every map of a table with its pairs, by its name.
fn maps(rules: &str) -> Result<BTreeMap<String, Vec<(Value, Value)>>> {
    let shown: Value = serde_json::from_str(rules).with_context(|| rules.to_owned())?;
    let maps = list(&shown["nftables"]).iter().map(|object| &object["map"]).filter(|map| map.is_object());
    let pairs = |map: &Value| list(&map["elem"]).iter().map(|pair| (pair[0].clone(), pair[1].clone())).collect();
    Ok(maps.map(|map| (text(&map["name"]), pairs(map))).collect())
}

/// The number of a published port's targets that are local tasks, and that are other nodes.
pub(crate) type Shares = (usize, usize);

/// Adds one more target.
fn count(shares: &mut Shares, target: &str, weight: usize) {
    let is_elsewhere = HOPS.iter().any(|hop| target.trim_start_matches('[').starts_with(hop));
    *(if is_elsewhere { &mut shares.1 } else { &mut shares.0 }) += weight;
}

/// The shares of every map of the mesh's ports, by its name.
pub(crate) fn mesh_maps(rules: &str) -> Result<BTreeMap<String, Shares>> {
    let mut found = BTreeMap::new();
    for (name, pairs) in maps(rules)?
        .into_iter()
        .filter(|(name, _)| name.starts_with("ingress_tcp_") || name.starts_with("ingress_udp_"))
    {
        let shares: &mut Shares = found.entry(name).or_default();
        pairs.iter().for_each(|(_, target)| count(shares, &text(&target["concat"][0]), 1));
    }
    Ok(found)
}

/// Returns the shares of every port in the host's IPVS table, keyed as by [`mesh_service`]. Other nodes stay listed for
/// their open connections.
pub(crate) fn mesh_services(listing: &str) -> BTreeMap<(u32, bool), Shares> {
    let of_service = |destinations: BTreeMap<String, u32>| {
        let mut shares = Shares::default();
        destinations.iter().for_each(|(target, weight)| count(&mut shares, target, *weight as usize));
        shares
    };
    ipvs_services(listing).into_iter().map(|(service, to)| (service, of_service(to))).collect()
}

/// Returns a published port's key in IPVS.
pub(crate) fn mesh_service(port: &Port, is_ipv4: bool) -> (u32, bool) {
    let protocol = if port.protocol == "udp" { 1 } else { 0 };
    (MESH_MARK | protocol << 16 | u32::from(port.published), is_ipv4)
}
