//! Converts what compose files say about the networks of one host: bridges, `network_mode` and static addresses.

use super::names::split_link;
use super::set_label;
use crate::convert::networks::{convert_stack_networks, network_name};
use crate::convert::{Stack, StackNamespace};
use crate::project::Project;
use crate::refusals::Refusals;
use crate::yaml_tree::Node;
use skep_api_types::network::NetworkCreateRequest;
use skep_api_types::service::{NetworkAttachment, ServiceSpec};
use skep_settings::{ADDRESSES, NETWORK_MODE};
use std::collections::BTreeSet;
use std::net::IpAddr;

const BRIDGE_OPTION_PREFIX: &str = "com.docker.network.bridge.";
/// An older form of `enable_ipv6`, which Docker overrides with that key.
const IPV6_OPTION: &str = "com.docker.network.enable_ipv6";

pub(super) fn apply_network_mode(
    project: &Project,
    key: &str,
    node: &Node,
    spec: &mut ServiceSpec,
    refusals: &mut Refusals,
) {
    let mode = node.get_string_or_empty("network_mode");
    if let Some(networks) = node.get("networks").filter(|all| !mode.is_empty() && all.entries().next().is_some()) {
        refusals.add(&networks.at, format!("service {key} has both network_mode and networks"), "remove one of them");
    }
    let mut links = project.section_entries("services").flat_map(|(_, other)| other.items_at("links"));
    let networks = &mut spec.task_template.networks;
    match mode.as_str() {
        "host" => *networks = vec![NetworkAttachment { target: "host".into(), ..NetworkAttachment::default() }],
        "none" => {
            networks.clear();
            set_label(spec, NETWORK_MODE, mode);
        }
        // A task without networks is on its node's bridge. Linked services stay on the stack's default network.
        "bridge" | "default" if node.get("links").is_none() && !links.any(|link| split_link(link).0 == key) => {
            networks.clear();
        }
        _ => {}
    }
}

/// Adds the networks that the services of `stack` use.
pub(super) fn convert_networks(
    project: &Project,
    namespace: &StackNamespace<'_>,
    stack: &mut Stack,
    refusals: &mut Refusals,
) {
    (stack.networks, stack.external_networks) =
        refusals.keep(convert_stack_networks(project, namespace)).unwrap_or_default();
    let attachments = stack.services.iter().flat_map(|service| &service.spec.task_template.networks);
    let used: BTreeSet<&String> = attachments.map(|network| &network.target).collect();
    stack.networks.retain(|(name, _)| used.contains(name));
    stack.external_networks.retain(|name| used.contains(name));
    for (_, network) in &mut stack.networks {
        network.driver = "overlay".into();
        network.options.retain(|key, _| !key.starts_with(BRIDGE_OPTION_PREFIX) && key != IPV6_OPTION);
    }
    for (_, node) in project.section_entries("networks") {
        refuse_bridge_options(node, refusals);
    }
    apply_static_addresses(project, namespace, stack, refusals);
}

/// Refuses the options with which a bridge would behave unlike an overlay.
fn refuse_bridge_options(network: &Node, refusals: &mut Refusals) {
    for (key, value) in network.get("driver_opts").into_iter().flat_map(Node::entries) {
        let Some(option) = key.strip_prefix(BRIDGE_OPTION_PREFIX) else { continue };
        let advice = match (option, value.as_text().unwrap_or_default().as_str()) {
            ("name" | "default_bridge", _)
            | ("enable_icc" | "enable_ip_masquerade", "true" | "1")
            | ("host_binding_ipv4", "0.0.0.0") => continue,
            ("enable_icc", _) => "give each service a network of its own",
            ("enable_ip_masquerade", _) => "write internal: true",
            ("host_binding_ipv4", _) => "write 127.0.0.1: before each port that must stay private",
            _ => "remove it",
        };
        refusals.add(&value.at, format!("{key} is refused, because the stack's network is an overlay"), advice);
    }
}

/// Makes each static address the virtual address of its service, which stays while tasks are replaced.
fn apply_static_addresses(
    project: &Project,
    namespace: &StackNamespace<'_>,
    stack: &mut Stack,
    refusals: &mut Refusals,
) {
    for service in &mut stack.services {
        let attached = project.find_definition("services", &service.key).and_then(|node| node.get("networks"));
        let mut addresses = Vec::new();
        for (key, attachment) in attached.into_iter().flat_map(Node::entries) {
            let name = network_name(project, key, namespace);
            for node in ["ipv4_address", "ipv6_address"].iter().filter_map(|key| attachment.get(key)) {
                let Some(text) = node.as_text().filter(|text| !text.is_empty()) else { continue };
                let own = stack.networks.iter_mut().find(|(own, _)| *own == name);
                if own.is_some_and(|(_, network)| reserve_address(network, &service.key, &text).is_none()) {
                    let reason = format!("{text} is no address in a subnet of network {key}");
                    refusals.add(&node.at, reason, "correct it, or add the subnet under the network's ipam.config");
                } else {
                    addresses.push(text);
                }
            }
        }
        set_label(&mut service.spec, ADDRESSES, addresses.join(","));
    }
}

/// Keeps `address` from the services that start earlier. Returns `None` if it is in none of the network's subnets.
fn reserve_address(network: &mut NetworkCreateRequest, service: &str, address: &str) -> Option<()> {
    let parsed = address.parse().ok()?;
    let pool = network.ipam.as_mut()?.config.iter_mut().find(|pool| is_in_subnet(parsed, &pool.subnet))?;
    pool.auxiliary.insert(service.to_owned(), address.to_owned());
    Some(())
}

fn is_in_subnet(address: IpAddr, subnet: &str) -> bool {
    let Some((first, length)) = subnet.split_once('/') else { return false };
    let common_bits = match (address, first.parse()) {
        (IpAddr::V4(address), Ok(IpAddr::V4(first))) => (address.to_bits() ^ first.to_bits()).leading_zeros(),
        (IpAddr::V6(address), Ok(IpAddr::V6(first))) => (address.to_bits() ^ first.to_bits()).leading_zeros(),
        _ => return false,
    };
    length.parse().is_ok_and(|length: u32| common_bits >= length)
}
