//! Finds the client subnets for which a container's replies on a published port would leave through the wrong
//! interface.

use crate::desired_state::DesiredState;
use crate::rules::asymmetric_routing::AsymmetricRoutes;
use skep_model::id::ContainerId;
use skep_model::network_state::{DesiredEndpoint, NetworkKind};
use std::collections::BTreeMap;

/// Finds the client subnets to which a container would send its replies through a different interface than the one on
/// which the requests arrived. This affects a client that connects to a published port from a subnet to which the
/// container is attached through another interface.
pub(super) fn find_asymmetric_routes(desired: &DesiredState) -> AsymmetricRoutes {
    let mut attachments: BTreeMap<&ContainerId, Vec<&DesiredEndpoint>> = BTreeMap::new();
    for endpoint in &desired.local.endpoints {
        attachments.entry(&endpoint.container).or_default().push(endpoint);
    }
    let mut asymmetric_routes = AsymmetricRoutes::new();
    for attachments in attachments.values().filter(|attachments| attachments.len() > 1) {
        for entrance in attachments.iter().filter(|attachment| receives_published_ports(desired, attachment)) {
            let others = attachments
                .iter()
                .filter(|attachment| attachment.id != entrance.id)
                .flat_map(|attachment| &attachment.addresses);
            for (net, to) in others.flat_map(|net| entrance.addresses.iter().map(move |to| (net, to.addr()))) {
                if net.addr().is_ipv4() == to.is_ipv4() {
                    asymmetric_routes.insert((net.trunc(), to));
                }
            }
        }
    }
    asymmetric_routes
}

fn receives_published_ports(desired: &DesiredState, attachment: &DesiredEndpoint) -> bool {
    let is_of_mesh = attachment.service.is_some() && !desired.cluster.ingress.is_empty();
    let network = desired.network(&attachment.network);
    (is_of_mesh || !attachment.ports.is_empty())
        && network.is_some_and(|network| matches!(network.kind, NetworkKind::Bridge { .. }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::network::Protocol;
    use skep_model::network_state::{DesiredNetwork, DesiredPortForward, LocalNetState};

    fn attachment(container: &str, network: &str, address: &str, port: Option<u16>) -> DesiredEndpoint {
        let published = |number| DesiredPortForward {
            host_ip: None,
            host_port: number,
            container_port: number,
            protocol: Protocol::Tcp,
            relayed: false,
        };
        DesiredEndpoint {
            id: format!("{container}-{network}").into(),
            network: network.to_owned().into(),
            container: container.to_owned().into(),
            netns: "/n".into(),
            netns_start_ticks: 0,
            interface: "eth0".into(),
            addresses: vec![address.parse().unwrap()],
            mac: [2, 0, 0, 0, 0, 1],
            default_route: true,
            dns_names: Vec::new(),
            ports: port.map(published).into_iter().collect(),
            service: None,
            sysctls: BTreeMap::new(),
        }
    }

    #[test]
    fn only_subnets_of_other_endpoints_need_a_reply_route() {
        let network = |id: &str| DesiredNetwork {
            id: id.to_owned().into(),
            name: id.into(),
            kind: NetworkKind::Bridge { bridge: id.into(), inter_container: true, masquerade: true },
            subnets: Vec::new(),
            internal: false,
            mtu: 0,
            dns: true,
            encrypted: false,
            exits: Vec::new(),
        };
        let endpoints = vec![
            attachment("web", "a", "172.30.1.2/24", Some(80)),
            attachment("web", "b", "10.0.1.2/24", None),
            attachment("web", "c", "fd00::2/64", None),
            attachment("lone", "a", "172.30.1.3/24", Some(81)),
            attachment("closed", "a", "172.30.1.4/24", None),
            attachment("closed", "b", "10.0.1.4/24", None),
        ];
        let local =
            LocalNetState { networks: ["a", "b", "c"].map(network).into(), endpoints, ..LocalNetState::default() };
        let found = find_asymmetric_routes(&DesiredState { local, ..DesiredState::default() });
        assert_eq!(found, [("10.0.1.0/24".parse().unwrap(), "172.30.1.2".parse().unwrap())].into());
    }
}
