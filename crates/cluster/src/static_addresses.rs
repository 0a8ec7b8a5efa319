//! The virtual addresses that a service chooses itself.

use crate::labels::service::parse_static_addresses;
use crate::overlay_network::IpFamily;
use crate::store::{AddressOwner, Store};
use ipnet::IpNet;
use skep_model::service::{ClusterNetwork, EndpointMode, Service};
use std::net::IpAddr;

/// Returns the address that `service` asks for on `network`, with the prefix length of its subnet.
pub(crate) fn requested_vip(service: &Service, network: &ClusterNetwork, family: IpFamily) -> Option<IpNet> {
    let addresses = parse_static_addresses(&service.spec.labels).ok()?;
    let of_family = addresses.into_iter().filter(|address| IpFamily::from_address(*address) == family);
    let subnets = || network.spec.ipam.iter().filter_map(|config| config.subnet);
    for address in of_family {
        if let Some(subnet) = subnets().find(|subnet| subnet.contains(&address)) {
            return IpNet::new(address, subnet.prefix_len()).ok();
        }
    }
    None
}

/// Returns what has `address` on `network`, unless that is `service`.
pub(crate) fn other_holder<'a>(
    store: &'a Store,
    service: &Service,
    network: &ClusterNetwork,
    address: IpAddr,
) -> Option<&'a AddressOwner> {
    let holder = store.allocated_addresses(network.id.as_str())?.get(&address)?;
    (*holder != AddressOwner::Service(service.id.as_str().into())).then_some(holder)
}

/// Checks that `service` can have the addresses that it asks for. It may have an auxiliary address of its network,
/// which nothing else gets.
pub(crate) fn validate_static_addresses(store: &Store, service: &Service) -> Result<(), String> {
    for address in parse_static_addresses(&service.spec.labels)? {
        if service.spec.endpoint.mode != EndpointMode::Vip {
            return Err(format!("address {address} needs the endpoint mode vip: remove the address or the mode"));
        }
        let family = IpFamily::from_address(address);
        let networks = service.spec.task.networks.iter().filter_map(|config| store.network(&config.target));
        let mut vips = networks.filter_map(|network| Some((network, requested_vip(service, network, family)?)));
        let Some((network, vip)) = vips.find(|(_, vip)| vip.addr() == address) else {
            return Err(format!(
                "address {address} belongs to none of the service's networks: choose one address in each subnet"
            ));
        };
        if is_taken(store, service, network, vip) {
            return Err(format!(
                "address {address} is already in use on network {}: choose another one",
                network.spec.name
            ));
        }
    }
    Ok(())
}

fn is_taken(store: &Store, service: &Service, network: &ClusterNetwork, vip: IpNet) -> bool {
    let address = vip.addr();
    let pool = network.spec.ipam.iter().find(|config| config.subnet == Some(vip.trunc()));
    let gateway = pool.and_then(|pool| pool.gateway).or_else(|| vip.hosts().find(|host| *host != vip.network()));
    let is_held = match other_holder(store, service, network, address) {
        // The tasks wait until a removed service has released it.
        Some(AddressOwner::Service(id)) => store.service(id).is_some_and(|other| !other.pending_delete),
        holder => holder.is_some(),
    };
    let mut others = store.services().filter(|other| other.id != service.id && !other.pending_delete);
    is_held
        || gateway == Some(address)
        || [vip.network(), vip.broadcast()].contains(&address)
        || others.any(|other| requested_vip(other, network, IpFamily::from_address(address)) == Some(vip))
}
