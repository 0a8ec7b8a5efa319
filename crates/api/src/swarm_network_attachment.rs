//! Connects standalone containers to swarm networks. Before a container is created or connected, a manager allocates
//! its addresses on the network (its attachment).

use crate::backend::{ApiBackend, LocalNodeState, SwarmNetworkAttachment};
use crate::json::network::PREDEFINED;
use skep_model::container::{ContainerSpec, EndpointConfig};
use skep_model::network::NetworkScope;
use skep_model::node::AttachmentRequest;
use skep_model::{Error, ErrorKind, Result};
use std::net::IpAddr;

/// Asks a manager for a new container's addresses on each swarm network in `spec`. Dropping the result releases the
/// addresses again, unless a container uses them by then.
pub(crate) async fn reserve_swarm_network_addresses(
    backend: &ApiBackend,
    spec: &mut ContainerSpec,
) -> Result<Vec<SwarmNetworkAttachment>> {
    let mode = spec.host.network_mode.clone();
    let mut names: Vec<String> = spec.networks.keys().cloned().collect();
    if !names.contains(&mode) {
        names.push(mode);
    }
    let (ours, others): (Vec<_>, Vec<_>) = names.into_iter().partition(|name| is_swarm_network(backend, name));
    let mut attachments = Vec::new();
    for name in ours {
        let config = spec.networks.entry(name.clone()).or_default();
        let attachment =
            reserve_addresses_on_network(backend, &name, config).await.map_err(|error| match error.kind {
                // Clients treat "not found" as a missing image and would pull it.
                ErrorKind::NotFound => Error::invalid(error.message),
                _ => error,
            })?;
        attachments.push(attachment);
    }
    let ways_out = attachments.iter().any(|attachment| !backend.is_internal_network(attachment.network.as_str()));
    if ways_out && others.iter().all(|name| backend.is_internal_network(name)) {
        let gateway = backend.engine.ensure_gateway_network().await?.spec.name;
        spec.networks.entry(gateway).or_default();
    }
    Ok(attachments)
}

/// Connects an existing container to a local or swarm network.
pub(crate) async fn connect_to_network(
    backend: &ApiBackend,
    network: &str,
    container: &str,
    mut config: EndpointConfig,
) -> Result<()> {
    if !is_swarm_network(backend, network) {
        return backend.engine.network_connect(network, container, config).await;
    }
    let info = backend.engine.inspect_container(container)?;
    // Released on drop unless the container uses it.
    let attachment = reserve_addresses_on_network(backend, network, &mut config).await?;
    let network = attachment.network.as_str();
    backend.engine.network_connect(network, container, config).await?;
    let inside = info.endpoints.keys().all(|name| backend.is_internal_network(name));
    if inside && !backend.is_internal_network(network) {
        let gateway = backend.engine.ensure_gateway_network().await?.spec.name;
        backend.engine.network_connect(&gateway, container, EndpointConfig::default()).await?;
    }
    Ok(())
}

/// Whether `name` refers to a swarm network, whose addresses managers allocate. A local network of that name takes
/// precedence.
fn is_swarm_network(backend: &ApiBackend, name: &str) -> bool {
    // Skip the lookup for the most common network modes.
    if name.is_empty() || PREDEFINED.contains(&name) || name.starts_with("container:") {
        return false;
    }
    let here = backend.engine.network_inspect(name).is_ok_and(|info| info.scope == NetworkScope::Local);
    !here && backend.swarm.status().state == LocalNodeState::Active
}

async fn reserve_addresses_on_network(
    backend: &ApiBackend,
    network: &str,
    config: &mut EndpointConfig,
) -> Result<SwarmNetworkAttachment> {
    let addresses = config.ipv4_address.into_iter().chain(config.ipv6_address).collect();
    // The container's DNS names are added once it exists.
    let request = AttachmentRequest { network: network.to_owned(), addresses, names: Vec::new() };
    let attachment = backend.swarm.request_network_attachment(request).await?;
    let addresses = || attachment.addresses.iter().map(ipnet::IpNet::addr);
    config.attachment = attachment.id.clone();
    config.ipv4_address = addresses().find(IpAddr::is_ipv4);
    config.ipv6_address = addresses().find(IpAddr::is_ipv6);
    Ok(attachment)
}

impl ApiBackend {
    /// Whether a network has no external connectivity.
    fn is_internal_network(&self, name: &str) -> bool {
        match self.engine.network_inspect(name) {
            Ok(info) => info.spec.internal || info.spec.driver == "null",
            // "" and "default" are aliases of the default bridge.
            Err(_) => !matches!(name, "" | "default"),
        }
    }
}
