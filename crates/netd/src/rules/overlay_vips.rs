//! The nftables table of an overlay's namespace, which load-balances virtual IPs across backends.
//!
//! This namespace responds to a task's ARP request for a virtual IP and DNATs the traffic to a backend. It also SNATs
//! to the load balancer's own address, so that replies return through it wherever the backend runs.

use super::backend_map::BackendMap;
use super::{PRIORITY_DESTINATION_NAT, PRIORITY_SOURCE_NAT};
use crate::nft::expression::{CT_STATUS_DNAT, IpFamily, PROTOCOL_ICMP, PROTOCOL_ICMPV6, Rule, Verdict, ip_to_bytes};
use crate::nft::table::{Chain, HOOK_POSTROUTING, HOOK_PREROUTING, Set, SetDataType, SetElementValue, SetKind, Table};
use skep_model::network_state::{DesiredService, ServiceBackend};
use std::net::IpAddr;

/// Maximum length of one weighted round-robin cycle of backends. Weights are scaled down to fit.
const SLOTS_MAX: u32 = 1024;

/// Builds the load-balancing table of one overlay. `balancer` holds this node's load balancer addresses on that
/// network.
pub fn build_vip_balancing_table(services: &[&DesiredService], balancer: &[IpAddr]) -> Table {
    let mut table = Table::default();
    for family in [IpFamily::V4, IpFamily::V6] {
        table.sets.insert(vip_map_name(family).into(), Set::new(SetDataType::ip_address(family), SetKind::VerdictMap));
    }
    for service in services {
        for vip in service.vips() {
            add_service_vip_rules(service, vip, &mut table);
        }
    }
    let dispatch = [IpFamily::V4, IpFamily::V6].map(|family| {
        Rule::new().family_is(family).load_destination_address(family, 0).apply_verdict_map(vip_map_name(family))
    });
    // Pings are not load-balanced; the namespace replies for the virtual IP itself.
    let mut prerouting: Vec<Rule> = [PROTOCOL_ICMP, PROTOCOL_ICMPV6]
        .map(|protocol| Rule::new().protocol_is(protocol).with_verdict(&Verdict::Accept))
        .into();
    prerouting.extend(dispatch);
    let sources = balancer.iter().map(|address| {
        let family = IpFamily::from_address(*address);
        let rule = Rule::new().family_is(family).ct_status_any(CT_STATUS_DNAT);
        rule.load_immediate(0, &ip_to_bytes(*address)).source_nat(family)
    });
    table
        .chains
        .insert("prerouting".into(), Chain::new_base("nat", HOOK_PREROUTING, PRIORITY_DESTINATION_NAT, prerouting));
    table
        .chains
        .insert("postrouting".into(), Chain::new_base("nat", HOOK_POSTROUTING, PRIORITY_SOURCE_NAT, sources.collect()));
    table
}

/// Makes the service's nftables chains pick a backend only for TCP segments that open a connection. Used when all
/// backends are unreachable: a connection whose conntrack entry was deleted then gets a RST instead of being sent to
/// another backend. Does nothing with IPVS, which already behaves this way.
pub fn balance_only_new_connections(service: &DesiredService, table: &mut Table) {
    for family in [IpFamily::V4, IpFamily::V6] {
        if let Some(chain) = table.chains.get_mut(&service_chain_name(service, family)) {
            chain.rules.insert(0, Rule::new().is_tcp_without_syn().with_verdict(&Verdict::Accept));
        }
    }
}

fn service_chain_name(service: &DesiredService, family: IpFamily) -> String {
    format!("service_{}_{}", service.id, if family == IpFamily::V4 { 4 } else { 6 })
}

fn vip_map_name(family: IpFamily) -> &'static str {
    match family {
        IpFamily::V4 => "vips4",
        IpFamily::V6 => "vips6",
    }
}

fn add_service_vip_rules(service: &DesiredService, vip: IpAddr, table: &mut Table) {
    let family = IpFamily::from_address(vip);
    let Some(spread) =
        BackendMap::from_backends(weighted_round_robin_cycle(&service.backends, family), service.by_source)
    else {
        // Without backends, the namespace's own network stack refuses the connection.
        return;
    };
    let chain = service_chain_name(service, family);
    let map = format!("{chain}_backends");
    let mut backends = Set::new(SetDataType::INDEX, SetKind::Map(SetDataType::ip_address(family)));
    backends.elements = spread.to_nft_map_elements(|address| ip_to_bytes(*address));
    let rule = spread.load_backend_index(Rule::new(), family).lookup_in_map(&map).destination_nat(family, false);
    table.sets.insert(map, backends);
    table.chains.insert(chain.clone(), Chain::new_regular(vec![rule]));
    if let Some(vips) = table.sets.get_mut(vip_map_name(family)) {
        vips.elements.insert(ip_to_bytes(vip), SetElementValue::Verdict(Verdict::Goto(chain)));
    }
}

/// Returns one cycle of weighted round robin, with backends interleaved and repeated according to their weight. A
/// backend with weight 0 gets no new connections; conntrack keeps its existing ones working.
pub fn weighted_round_robin_cycle(backends: &[ServiceBackend], family: IpFamily) -> Vec<IpAddr> {
    let mut live: Vec<_> = backends
        .iter()
        .filter(|backend| backend.weight > 0 && IpFamily::from_address(backend.address) == family)
        .map(|backend| (backend.address, u32::from(backend.weight)))
        .collect();
    live.sort_unstable();
    let divisor = live.iter().fold(0, |divisor, (_, weight)| greatest_common_divisor(divisor, *weight)).max(1);
    let total: u32 = live.iter().map(|(_, weight)| weight / divisor).sum();
    let shrink = total.div_ceil(SLOTS_MAX).max(1);
    let rounds = live.iter().map(|(_, weight)| (weight / divisor).div_ceil(shrink)).max().unwrap_or_default();
    let in_round = |round: u32| {
        live.iter().filter(move |(_, weight)| (weight / divisor).div_ceil(shrink) > round).map(|(address, _)| *address)
    };
    (0..rounds).flat_map(in_round).collect()
}

fn greatest_common_divisor(a: u32, b: u32) -> u32 {
    if b == 0 { a } else { greatest_common_divisor(b, a % b) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::id::TaskId;
    use std::net::Ipv4Addr;

    fn check(weights: &[u16], expect: &[u8]) {
        let backends: Vec<_> = weights
            .iter()
            .zip(1_u8..)
            .map(|(weight, last)| ServiceBackend {
                task: TaskId(last.to_string()),
                address: Ipv4Addr::new(10, 0, 0, last).into(),
                name: String::new(),
                aliases: Vec::new(),
                weight: *weight,
            })
            .collect();
        let slots: Vec<_> = weighted_round_robin_cycle(&backends, IpFamily::V4)
            .into_iter()
            .map(|address| if let IpAddr::V4(v4) = address { v4.octets()[3] } else { 0 })
            .collect();
        assert_eq!(slots, expect);
    }

    #[test]
    fn equal_weights_take_one_slot_each_and_zero_takes_none() {
        check(&[1, 1, 1], &[1, 2, 3]);
        check(&[100, 100], &[1, 2]);
        check(&[1, 0, 1], &[1, 3]);
        check(&[0], &[]);
        check(&[], &[]);
    }

    #[test]
    fn weights_are_shares_of_a_round() {
        check(&[3, 1], &[1, 2, 1, 1]);
        check(&[4, 2], &[1, 2, 1]);
        let backend = |last, weight| ServiceBackend {
            task: TaskId::default(),
            address: Ipv4Addr::new(10, 0, 0, last).into(),
            name: String::new(),
            aliases: Vec::new(),
            weight,
        };
        let all: Vec<_> = (1..=4).map(|last| backend(last, u16::MAX - u16::from(last))).collect();
        assert!(weighted_round_robin_cycle(&all, IpFamily::V4).len() <= 1030);
    }
}
