//! Load balancing with IPVS. A rule sets a firewall mark on packets to a VIP, IPVS has a service per mark and picks the
//! backend, and SNAT to the balancer's own address makes replies return this way wherever the backend runs.

pub mod routing_mesh;

use super::LoadBalancer;
use crate::ingress_port::IngressPort;
use crate::ipvs::table::{IpvsDestination, IpvsServiceConfig, IpvsServiceId, IpvsServices};
use crate::nft::expression::{IpFamily, Rule, ip_to_bytes};
use crate::nft::table::{Chain, HOOK_INPUT, HOOK_POSTROUTING, Set, SetDataType, SetElementValue, SetKind, Table};
use skep_model::network_state::DesiredService;
use std::net::IpAddr;

/// Priority of the nftables chain that sets firewall marks on packets to a VIP. It must run before IPVS, which selects
/// a service by that mark in the input hook.
const PRIORITY_MANGLE: i32 = -150;
const PRIORITY_SOURCE_NAT: i32 = 100;
/// Priority of the nftables chain that clears the firewall mark. It runs after everything that may use the mark.
const PRIORITY_LAST: i32 = 300;

/// IPVS sysctls for a namespace with a load balancer.
const SETTINGS: [(&str, &str); 4] = [
    // Track IPVS connections in conntrack, which SNAT requires.
    ("net/ipv4/vs/conntrack", "1"),
    // A client whose backend was removed is sent to another one immediately.
    ("net/ipv4/vs/expire_nodest_conn", "1"),
    // A client that reuses a port may get another backend, and never a draining one.
    ("net/ipv4/vs/conn_reuse_mode", "1"),
    ("net/ipv4/vs/expire_quiescent_template", "1"),
];

pub struct IpvsBalancer;

impl LoadBalancer for IpvsBalancer {
    fn name(&self) -> &'static str {
        "ipvs"
    }

    fn nftables_rules(&self, services: &[&DesiredService], own: &[IpAddr]) -> Table {
        let mut table = Table::default();
        for family in [IpFamily::V4, IpFamily::V6] {
            let mut marks = Set::new(SetDataType::ip_address(family), SetKind::Map(SetDataType::MARK));
            for (vip, service) in services.iter().filter_map(|service| ipvs_service_if_has_backends(service, family)) {
                marks.elements.insert(ip_to_bytes(vip), SetElementValue::Data(service.mark.to_ne_bytes().to_vec()));
            }
            table.sets.insert(fwmark_map_name(family).into(), marks);
        }
        let mark = |family: IpFamily| {
            Rule::new()
                .family_is(family)
                .load_destination_address(family, 0)
                .lookup_in_map(fwmark_map_name(family))
                .set_mark()
        };
        let sources = own.iter().map(|address| {
            let family = IpFamily::from_address(*address);
            Rule::new().family_is(family).mark_is_nonzero().load_immediate(0, &ip_to_bytes(*address)).source_nat(family)
        });
        // The tunnel would route its outer packet by the inner one's mark.
        let unmark = vec![Rule::new().mark_is_nonzero().load_immediate(0, &[0; 4]).set_mark()];
        let marking = [IpFamily::V4, IpFamily::V6].map(mark).into();
        let chains = [
            ("balance", Chain::new_base("filter", HOOK_INPUT, PRIORITY_MANGLE, marking)),
            ("postrouting", Chain::new_base("nat", HOOK_POSTROUTING, PRIORITY_SOURCE_NAT, sources.collect())),
            ("unmark", Chain::new_base("filter", HOOK_POSTROUTING, PRIORITY_LAST, unmark)),
        ];
        table.chains.extend(chains.map(|(name, chain)| (name.to_owned(), chain)));
        table
    }

    fn vip_ipvs_services(&self, services: &[&DesiredService]) -> Option<IpvsServices> {
        let mut balanced = IpvsServices::new();
        for (service, vip) in services.iter().flat_map(|service| service.vips().map(move |vip| (service, vip))) {
            let destinations = service
                .backends
                .iter()
                .filter(|backend| IpFamily::from_address(backend.address) == IpFamily::from_address(vip))
                .map(|backend| (IpvsDestination { address: backend.address, port: 0 }, u32::from(backend.weight)));
            let destinations = destinations.collect();
            balanced
                .insert(ipvs_service_for_vip(vip), IpvsServiceConfig { by_source: service.by_source, destinations });
        }
        Some(balanced)
    }

    fn routing_mesh_ipvs_services(
        &self,
        ports: &[IngressPort],
        hops: &[IpAddr],
        families: &[IpFamily],
    ) -> Option<IpvsServices> {
        Some(routing_mesh::routing_mesh_ipvs_services(ports, hops, families))
    }

    fn required_sysctls(&self) -> &'static [(&'static str, &'static str)] {
        &SETTINGS
    }
}

fn fwmark_map_name(family: IpFamily) -> &'static str {
    match family {
        IpFamily::V4 => "marks4",
        IpFamily::V6 => "marks6",
    }
}

/// Returns the IPVS service for a VIP. The service's firewall mark is the VIP's last four bytes, so marks need not be
/// allocated or stored. They are unique because a network's VIPs come from one subnet.
fn ipvs_service_for_vip(vip: IpAddr) -> IpvsServiceId {
    let bytes = ip_to_bytes(vip);
    let last = bytes.last_chunk::<4>().copied().unwrap_or_default();
    IpvsServiceId { mark: u32::from_be_bytes(last), family: IpFamily::from_address(vip) }
}

/// Returns a service's VIP and IPVS service, or `None` if it has no backend for new connections. Without an IPVS
/// service, connections to the VIP are rejected.
fn ipvs_service_if_has_backends(service: &DesiredService, family: IpFamily) -> Option<(IpAddr, IpvsServiceId)> {
    let vip = service.vips().find(|vip| IpFamily::from_address(*vip) == family)?;
    let is_open =
        service.backends.iter().any(|backend| backend.weight > 0 && IpFamily::from_address(backend.address) == family);
    is_open.then(|| (vip, ipvs_service_for_vip(vip)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::id::{NetworkId, ServiceId, TaskId};
    use skep_model::network_state::ServiceBackend;

    fn service(vip: &str, backends: &[(&str, u16)]) -> DesiredService {
        let backend = |(address, weight): &(&str, u16)| ServiceBackend {
            task: TaskId((*address).to_owned()),
            address: address.parse().unwrap(),
            name: String::new(),
            aliases: Vec::new(),
            weight: *weight,
        };
        DesiredService {
            id: ServiceId("s".into()),
            name: "s".into(),
            aliases: Vec::new(),
            network: NetworkId("n".into()),
            vip: Some(vip.parse().unwrap()),
            vip_ipv6: None,
            by_source: false,
            resolves_to_own_task: false,
            backends: backends.iter().map(backend).collect(),
        }
    }

    #[test]
    fn a_draining_backend_stays_known_and_a_service_of_such_takes_nothing_new() {
        let open = service("10.0.1.5", &[("10.0.1.7", 1), ("10.0.1.8", 0)]);
        let drained = service("10.0.1.6", &[]);
        let all = [&open, &drained];
        let balanced = IpvsBalancer.vip_ipvs_services(&all).unwrap();
        let destinations = &balanced[&IpvsServiceId { mark: 0x0a00_0105, family: IpFamily::V4 }].destinations;
        assert_eq!(destinations.values().copied().collect::<Vec<_>>(), [1, 0]);
        assert_eq!(balanced.len(), 2);
        let table = IpvsBalancer.nftables_rules(&all, &["10.0.1.2".parse().unwrap()]);
        let marked: Vec<_> = table.sets["marks4"].elements.keys().cloned().collect();
        assert_eq!(marked, [vec![10, 0, 1, 5]]);
        assert_eq!(table.chains["postrouting"].rules.len(), 1);
    }

    #[test]
    fn services_without_an_address_are_not_balanced() {
        let mut unnamed = service("fd00::1:5", &[("fd00::1:7", 1)]);
        assert_eq!(IpvsBalancer.vip_ipvs_services(&[&unnamed]).unwrap().keys().next().unwrap().mark, 0x0001_0005);
        unnamed.vip_ipv6 = Some("fd00::2:6".parse().unwrap());
        let services = IpvsBalancer.vip_ipvs_services(&[&unnamed]).unwrap();
        assert_eq!(services.keys().map(|service| service.mark).collect::<Vec<_>>(), [0x0001_0005, 0x0002_0006]);
        unnamed.vip = None;
        unnamed.vip_ipv6 = None;
        assert!(IpvsBalancer.vip_ipvs_services(&[&unnamed]).unwrap().is_empty());
    }
}
