//! Changes the endpoints of running containers.

use crate::network::NetworkManager;
use crate::network::default_route_endpoint::{can_publish_ports, has_external_connectivity};
use crate::network::endpoint_config::{requested_interface_name, requested_sysctls};
use crate::network::endpoints::reserve_ports;
use crate::network::host_port_allocator::PortBindings;
use crate::network::interface_names::next_interface_number;
use skep_model::container::{ContainerInfo, EndpointInfo};
use skep_model::network_state::DnsNamesByEndpoint;
use skep_model::{Error, Result};
use std::path::Path;

impl NetworkManager {
    /// Connects a running container to the network `name`. Returns the new endpoint and the container's published
    /// ports. Connecting can change the published ports, because they are bound only once the container has a network
    /// with external connectivity.
    pub(crate) async fn connect_running_container(
        &self,
        info: &ContainerInfo,
        name: &str,
        requested: &EndpointInfo,
    ) -> Result<(EndpointInfo, PortBindings)> {
        let interfaces = list_interfaces(info);
        let interface = match requested_interface_name(&requested.config) {
            Some(interface) if interfaces.iter().any(|present| present == interface) => {
                return Err(Error::conflict(format!(
                    "container {} already has an interface {interface}: choose another name for network {name}",
                    info.name
                )));
            }
            Some(interface) => interface.to_owned(),
            None => next_interface_name(&self.interface_prefix(&requested.network_id), info, &interfaces),
        };
        let sysctls = requested_sysctls(&requested.config, &interface)?;
        let attachment = self.lock_state().reserve_endpoint_addresses(info, name, requested)?;
        let mut with_endpoint = info.clone();
        with_endpoint.endpoints.insert(name.to_owned(), attachment.clone());
        let mut request = self.build_netd_connect_request(&with_endpoint);
        let present: Vec<String> = info.endpoints.values().map(|attachment| attachment.endpoint_id.0.clone()).collect();
        request.endpoints.retain(|endpoint| !present.contains(&endpoint.id.0));
        // An existing endpoint keeps the default route, unless the new one has a higher priority.
        let mut routers = info.endpoints.values().filter(|other| other.gateway.is_some());
        let takes_default_route = request.endpoints.iter().any(|endpoint| endpoint.default_route)
            && routers.all(|other| other.config.gateway_priority < attachment.config.gateway_priority);
        for endpoint in &mut request.endpoints {
            // Existing endpoints keep their interface names. The route and the ports move in a second step.
            endpoint.interface.clone_from(&interface);
            endpoint.sysctls.clone_from(&sysctls);
            endpoint.default_route = false;
            endpoint.ports.clear();
        }
        if let Err(error) = self.netd.connect_container(request).await {
            self.lock_state().release_endpoint(info, &attachment);
            return Err(error);
        }
        let gains_way_out = {
            let state = self.lock_state();
            !has_external_connectivity(&state, &info.endpoints)
                && has_external_connectivity(&state, &with_endpoint.endpoints)
        };
        let ports = if gains_way_out || takes_default_route {
            self.reselect_default_route_endpoint(&with_endpoint).await
        } else {
            Ok(info.ports.clone())
        };
        if ports.is_err()
            && let Err(error) = self.disconnect_running_container(info, &attachment).await
        {
            tracing::warn!(id = %info.id, network = name, %error, "cannot undo a failed connect");
        }
        let ports = ports?;
        self.emit_network_event("connect", info, &attachment);
        if !attachment.dns_names.is_empty() {
            self.switch_to_embedded_dns(info)?;
        }
        Ok((attachment, ports))
    }

    /// Chooses again which endpoint carries a running container's default route and published ports, and moves them
    /// there. Call this after its endpoints have changed. Returns the published ports, which are empty if the container
    /// has no external connectivity.
    pub(crate) async fn reselect_default_route_endpoint(&self, info: &ContainerInfo) -> Result<PortBindings> {
        let mut settled = info.clone();
        {
            let mut state = self.lock_state();
            if !can_publish_ports(&state, info, &info.endpoints) {
                settled.ports.clear();
            } else if info.ports.is_empty() {
                settled.ports = reserve_ports(&mut state, info, &info.endpoints)?;
            }
        }
        let mut request = self.build_netd_connect_request(&settled);
        request.endpoints.retain(|endpoint| endpoint.default_route);
        let outcome = if request.endpoints.is_empty() { Ok(()) } else { self.netd.connect_container(request).await };
        let held = if outcome.is_ok() { &settled.ports } else { &info.ports };
        if held.is_empty() {
            self.lock_state().ports.release(&info.id);
        }
        outcome.map(|()| settled.ports)
    }

    /// Updates the DNS names of a renamed container's endpoints, dropping the old name.
    pub(crate) async fn update_endpoint_dns_names(&self, info: &ContainerInfo) {
        let connected: Vec<&EndpointInfo> =
            info.endpoints.values().filter(|attachment| !attachment.endpoint_id.is_empty()).collect();
        {
            let mut state = self.lock_state();
            connected.iter().for_each(|attachment| state.add_endpoint_to_network(info, attachment));
        }
        let named = connected.iter().filter(|attachment| !attachment.dns_names.is_empty());
        let names: DnsNamesByEndpoint =
            named.map(|attachment| (attachment.endpoint_id.clone(), attachment.dns_names.clone())).collect();
        if !names.is_empty()
            && let Err(error) = self.netd.set_endpoint_dns_names(names).await
        {
            tracing::warn!(id = %info.id, %error, "the container keeps its old name on its networks until its next start");
        }
    }

    /// Removes an endpoint from a running container and releases its addresses.
    pub(crate) async fn disconnect_running_container(
        &self,
        info: &ContainerInfo,
        attachment: &EndpointInfo,
    ) -> Result<()> {
        self.netd.disconnect_endpoint(&attachment.endpoint_id).await?;
        self.lock_state().release_endpoint(info, attachment);
        Ok(())
    }

    /// Switches a container's `resolv.conf` from the host's servers to the embedded resolver when it joins its first
    /// network with DNS.
    fn switch_to_embedded_dns(&self, info: &ContainerInfo) -> Result<()> {
        let (before, after) = self.host_and_embedded_resolv_confs(info);
        // Keep the file if the user has modified it.
        if std::fs::read_to_string(&info.resolv_conf_path).is_ok_and(|present| present == before) {
            // Write in place, because this inode is bind-mounted into the container.
            std::fs::write(&info.resolv_conf_path, after)?;
        }
        Ok(())
    }
}

fn next_interface_name(prefix: &str, info: &ContainerInfo, interfaces: &[String]) -> String {
    let connected = info.endpoints.values().filter(|attachment| !attachment.endpoint_id.is_empty()).count();
    // Without a list of interfaces, no endpoint can have a number as high as their count.
    let first = if interfaces.is_empty() { connected } else { 0 };
    format!("{prefix}{}", next_interface_number(prefix, interfaces).unwrap_or(first))
}

/// Lists the names of a running container's network interfaces.
fn list_interfaces(info: &ContainerInfo) -> Vec<String> {
    let inside = Path::new("/proc").join(info.state.pid.to_string()).join("net/dev");
    // The file is missing if the container has just exited.
    let text = std::fs::read_to_string(inside).unwrap_or_default();
    text.lines().filter_map(|line| Some(line.trim().split_once(':')?.0.to_owned())).collect()
}
