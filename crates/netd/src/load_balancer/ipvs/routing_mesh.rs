//! Maps the routing mesh's ports to IPVS services on the host.

use crate::ingress_port::{IngressPort, ingress_port_fwmark};
use crate::ipvs::table::{IpvsDestination, IpvsServiceConfig, IpvsServiceId, IpvsServices};
use crate::nft::expression::IpFamily;
use skep_model::network::Protocol;
use std::collections::BTreeMap;
use std::net::IpAddr;

/// Builds an IPVS service for each published port in each of the host's address `families`. A backend that a port lists
/// N times gets weight N. `hops` are the addresses of the other nodes on the routing mesh tunnel.
pub fn routing_mesh_ipvs_services(ports: &[IngressPort], hops: &[IpAddr], families: &[IpFamily]) -> IpvsServices {
    let of_port = |port: &'_ IngressPort| {
        let service = |family: &IpFamily| {
            // Keep the service even without targets, since removing it would cut connections that are open to other
            // nodes.
            let balanced = IpvsServiceConfig {
                by_source: port.by_source,
                destinations: weighted_destinations(port, hops, *family),
            };
            (IpvsServiceId { mark: ingress_port_fwmark(port), family: *family }, balanced)
        };
        families.iter().map(service).collect::<Vec<_>>()
    };
    ports.iter().filter(|port| !port.is_loopback).flat_map(of_port).collect()
}

fn weighted_destinations(port: &IngressPort, hops: &[IpAddr], family: IpFamily) -> BTreeMap<IpvsDestination, u32> {
    let mut weights = BTreeMap::new();
    let is_of_family = |address: &IpAddr| IpFamily::from_address(*address) == family;
    // Removing a destination cuts its connections, so keep idle ones at weight 0 and let connections to stopping tasks
    // finish. UDP has no end to wait for.
    if port.protocol != Protocol::Udp {
        let idle = hops
            .iter()
            .filter(|hop| is_of_family(hop))
            .map(|hop| IpvsDestination { address: *hop, port: port.published_port });
        weights.extend(idle.map(|destination| (destination, 0)));
    }
    let draining = port.draining.iter().filter(|target| is_of_family(&target.address));
    weights.extend(draining.map(|target| (IpvsDestination { address: target.address, port: target.port }, 0)));
    for target in port.everywhere.iter().filter(|target| is_of_family(&target.address)) {
        *weights.entry(IpvsDestination { address: target.address, port: target.port }).or_default() += 1;
    }
    weights
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ingress_port::ForwardTarget;
    use crate::ingress_port::is_routing_mesh_service;

    fn target(text: &str) -> ForwardTarget {
        let (address, port) = text.split_once(':').unwrap();
        ForwardTarget { address: address.parse().unwrap(), port: port.parse().unwrap() }
    }

    fn port(protocol: Protocol, everywhere: &[&str], draining: &[&str]) -> IngressPort {
        let list = |texts: &[&str]| texts.iter().map(|text| target(text)).collect::<Vec<_>>();
        IngressPort {
            published_port: 8080,
            protocol,
            by_source: false,
            is_loopback: false,
            is_foreign: false,
            all_unreachable: false,
            everywhere: list(everywhere),
            here: Vec::new(),
            draining: list(draining),
            fresh: Vec::new(),
        }
    }

    fn check(port: &IngressPort, expect: &[(&str, u32)]) {
        let hops = ["198.18.0.3".parse().unwrap(), "198.18.0.4".parse().unwrap()];
        let services = routing_mesh_ipvs_services(std::slice::from_ref(port), &hops, &[IpFamily::V4, IpFamily::V6]);
        let destinations = services.values().flat_map(|balanced| &balanced.destinations);
        let lines: Vec<_> = destinations.map(|(to, weight)| (format!("{}:{}", to.address, to.port), *weight)).collect();
        assert_eq!(lines, expect.iter().map(|(to, weight)| ((*to).to_owned(), *weight)).collect::<Vec<_>>());
    }

    #[test]
    fn nodes_weigh_as_many_tasks_as_they_have_and_are_never_cut_off() {
        let everywhere = ["172.18.0.3:80", "198.18.0.3:8080", "198.18.0.3:8080"];
        check(
            &port(Protocol::Tcp, &everywhere, &["172.18.0.9:80"]),
            &[("172.18.0.3:80", 1), ("172.18.0.9:80", 0), ("198.18.0.3:8080", 2), ("198.18.0.4:8080", 0)],
        );
        check(&port(Protocol::Udp, &everywhere, &[]), &[("172.18.0.3:80", 1), ("198.18.0.3:8080", 2)]);
        let mut dual = port(Protocol::Udp, &["172.18.0.3:80"], &[]);
        dual.everywhere.push(ForwardTarget { address: "fd00::3".parse().unwrap(), port: 80 });
        check(&dual, &[("172.18.0.3:80", 1), ("fd00::3:80", 1)]);
    }

    #[test]
    fn a_port_keeps_its_service_of_each_family_when_its_last_task_goes() {
        let hops = ["198.18.0.3".parse().unwrap(), "fd00::3".parse().unwrap()];
        let services =
            routing_mesh_ipvs_services(&[port(Protocol::Tcp, &[], &[])], &hops, &[IpFamily::V4, IpFamily::V6]);
        let weights = services.values().map(|balanced| balanced.destinations.values().copied().collect::<Vec<_>>());
        assert_eq!(weights.collect::<Vec<_>>(), [[0], [0]]);
    }

    #[test]
    fn marks_tell_protocols_and_ports_apart_and_are_known_again() {
        let tcp = ingress_port_fwmark(&port(Protocol::Tcp, &[], &[]));
        let udp = ingress_port_fwmark(&port(Protocol::Udp, &[], &[]));
        assert_ne!(tcp, udp);
        for mark in [tcp, udp] {
            assert!(is_routing_mesh_service(&IpvsServiceId { mark, family: IpFamily::V4 }));
        }
        assert!(!is_routing_mesh_service(&IpvsServiceId { mark: 0x0a00_0105, family: IpFamily::V4 }));
    }
}
