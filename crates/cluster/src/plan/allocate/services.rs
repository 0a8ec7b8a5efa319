//! Virtual addresses and published ports of services.

use super::addresses::{next_free_address, record_last_allocated_address};
use super::networks::is_network_allocated;
use crate::overlay_network::{IpFamily, is_overlay, network_ip_families};
use crate::plan::draft_plan::DraftPlan;
use crate::static_addresses::{other_holder, requested_vip};
use crate::store::Store;
use ipnet::IpNet;
use skep_model::network::Protocol;
use skep_model::service::{ClusterNetwork, EndpointMode, PortConfig, PublishMode, Service, ServiceEndpoint, VirtualIp};
use skep_model::stored::UnknownFields;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;

/// Range from which published ports are allocated if the user specifies none.
const DYNAMIC_PORTS: RangeInclusive<u16> = 30_000..=32_767;

pub(crate) fn allocate_service_endpoints(draft: &mut DraftPlan<'_>, ids: &BTreeSet<String>) {
    for id in ids {
        let Some(service) = draft.store.service(id).cloned() else { continue };
        if service.pending_delete || pending_allocation_reason(&draft.store, &service).is_none() {
            continue;
        }
        match allocate_endpoint(&draft.store, &service) {
            Ok(endpoint) => {
                for vip in &endpoint.virtual_ips {
                    if !service.endpoint.virtual_ips.contains(vip) {
                        draft.edit_network(vip.network.as_str(), |network| {
                            record_last_allocated_address(network, vip.address.addr())
                        });
                    }
                }
                draft.edit_service(id, |service| service.endpoint = endpoint);
            }
            Err(reason) => draft.record_wait_reason(|| format!("service {}: {reason}", service.spec.name)),
        }
    }
}

/// Returns why the service's VIPs or ports are not allocated yet, or `None` if they are. Its tasks wait until then.
pub(super) fn pending_allocation_reason(store: &Store, service: &Service) -> Option<String> {
    let endpoint = &service.endpoint;
    let have: BTreeSet<(&str, IpFamily)> = endpoint
        .virtual_ips
        .iter()
        .filter(|vip| is_as_requested(store, service, vip))
        .map(|vip| (vip.network.as_str(), IpFamily::from_address(vip.address.addr())))
        .collect();
    let networks = networks_needing_vip(store, service);
    let want: BTreeSet<(&str, IpFamily)> = networks
        .iter()
        .flat_map(|network| network_ip_families(network).iter().map(|family| (network.id.as_str(), *family)))
        .collect();
    let ports_match =
        endpoint.spec == service.spec.endpoint && endpoint.ports.len() == service.spec.endpoint.ports.len();
    if have == want && ports_match {
        return None;
    }
    Some(
        self::allocate_endpoint(store, service)
            .err()
            .unwrap_or_else(|| "addresses and ports are being allocated".into()),
    )
}

/// Returns the service's endpoint with all missing VIPs and published ports allocated. Existing allocations are kept.
fn allocate_endpoint(store: &Store, service: &Service) -> Result<ServiceEndpoint, String> {
    let mut endpoint = ServiceEndpoint { spec: service.spec.endpoint.clone(), ..ServiceEndpoint::default() };
    for network in networks_needing_vip(store, service) {
        for family in network_ip_families(&network) {
            let is_it =
                |vip: &&VirtualIp| vip.network == network.id && IpFamily::from_address(vip.address.addr()) == *family;
            let vip = match service
                .endpoint
                .virtual_ips
                .iter()
                .find(is_it)
                .filter(|vip| is_as_requested(store, service, vip))
            {
                Some(vip) => vip.clone(),
                None if is_network_allocated(&network) => VirtualIp {
                    network: network.id.clone(),
                    address: choose_vip(store, service, &network, *family)?,
                    unknown: UnknownFields::NONE,
                },
                None => return Err(format!("network {} has no subnet yet", network.spec.name)),
            };
            endpoint.virtual_ips.push(vip);
        }
    }
    for port in &service.spec.endpoint.ports {
        let allocated = allocate_published_port(store, service, port, &endpoint.ports)?;
        endpoint.ports.push(allocated);
    }
    Ok(endpoint)
}

/// Whether the service asks for this address, or for none on its network.
fn is_as_requested(store: &Store, service: &Service, vip: &VirtualIp) -> bool {
    let family = IpFamily::from_address(vip.address.addr());
    let requested = store.network(vip.network.as_str()).and_then(|network| requested_vip(service, network, family));
    requested.is_none_or(|address| address == vip.address)
}

fn choose_vip(store: &Store, service: &Service, network: &ClusterNetwork, family: IpFamily) -> Result<IpNet, String> {
    match requested_vip(service, network, family) {
        None => next_free_address(store, network, family),
        Some(vip) if other_holder(store, service, network, vip.addr()).is_none() => Ok(vip),
        Some(vip) => Err(format!("address {} is still in use on network {}", vip.addr(), network.spec.name)),
    }
}

/// Returns the networks on which a service needs a VIP: its overlays, plus the ingress network if it publishes ports
/// there.
fn networks_needing_vip(store: &Store, service: &Service) -> Vec<Arc<ClusterNetwork>> {
    if service.spec.endpoint.mode != EndpointMode::Vip {
        return Vec::new();
    }
    let attached = service.spec.task.networks.iter().filter_map(|config| store.network(&config.target));
    let published = service.spec.endpoint.ports.iter().any(|port| port.publish_mode == PublishMode::Ingress);
    let mesh = store.ingress_network().filter(|_| published);
    mesh.into_iter().chain(attached).filter(|network| is_overlay(network)).cloned().collect()
}

/// Whether any service publishes the port in host mode.
fn is_published_in_host_mode(store: &Store, protocol: Protocol, number: u16) -> bool {
    let binds = |port: &PortConfig| {
        port.publish_mode == PublishMode::Host && port.protocol == protocol && port.published_port == number
    };
    store.services().any(|service| service.spec.endpoint.ports.iter().any(binds))
}

fn allocate_published_port(
    store: &Store,
    service: &Service,
    port: &PortConfig,
    given: &[PortConfig],
) -> Result<PortConfig, String> {
    if port.publish_mode == PublishMode::Host {
        return Ok(port.clone());
    }
    let protocol = port.protocol;
    let holder =
        |number: u16| store.service_publishing_port(protocol, number).filter(|holder| *holder != service.id.as_str());
    if port.published_port != 0 {
        return match holder(port.published_port) {
            Some(holder) => Err(format!("port {} is still used by service {holder}", port.published_port)),
            None => Ok(port.clone()),
        };
    }
    let is_free = |number: u16| {
        let named = service.spec.endpoint.ports.iter().chain(given);
        let taken = named.into_iter().any(|other| other.protocol == protocol && other.published_port == number);
        !taken && holder(number).is_none() && !is_published_in_host_mode(store, protocol, number)
    };
    // Keep a previously allocated port, so that clients need not learn a new number.
    let before = service.endpoint.ports.iter().find(|old| {
        old.protocol == protocol && old.target_port == port.target_port && DYNAMIC_PORTS.contains(&old.published_port)
    });
    let number = before.map(|old| old.published_port).filter(|number| is_free(*number));
    let number = number.or_else(|| DYNAMIC_PORTS.clone().find(|number| is_free(*number)));
    let published_port = number.ok_or("no free port between 30000 and 32767")?;
    Ok(PortConfig { published_port, ..port.clone() })
}
