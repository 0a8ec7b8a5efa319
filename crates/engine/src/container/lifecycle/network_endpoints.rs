//! `network connect`, `network disconnect` and other changes to a container's network endpoints.

use super::ContainerLifecycle;
use crate::container::index::Container;
use crate::container::state_file;
use crate::network::endpoint_config::{clear_endpoint_runtime_fields, dns_names, validate_endpoint_config};
use crate::network::endpoints::{ContainerNetworkSetup, netns_path};
use crate::network::link_parts;
use skep_model::container::{ContainerInfo, EndpointConfig, EndpointInfo};
use skep_model::{Error, Result};
use std::sync::Arc;

impl ContainerLifecycle {
    pub(crate) async fn network_connect(
        self: &Arc<Self>,
        network: &str,
        container: &str,
        config: EndpointConfig,
    ) -> Result<()> {
        let network = self.networks.find(network)?;
        let container = self.registry.find(container)?;
        let _owned = container.lock().await;
        let info = container.info();
        let name = network.spec.name.clone();
        if info.host.network_mode == "host" || info.host.network_mode.starts_with("container:") {
            return Err(Error::invalid(
                "container sharing network namespace with another container or host cannot be connected to any other network",
            ));
        }
        if matches!(name.as_str(), "host" | "none") {
            return Err(Error::invalid("container cannot be connected to host network or disconnected from it"));
        }
        // Before the start, an endpoint is only configuration and can be replaced.
        if info.endpoints.get(&name).is_some_and(|endpoint| !endpoint.endpoint_id.is_empty()) {
            return Err(Error::forbidden(format!("endpoint with name {} already exists in network {name}", info.name)));
        }
        validate_endpoint_config(&network, &config)?;
        let requested = EndpointInfo { network_id: network.id.clone(), config, ..EndpointInfo::default() };
        let (endpoint, ports) = if info.state.status.is_running() && !info.sandbox_key.is_empty() {
            self.networks.connect_running_container(&info, &name, &requested).await?
        } else {
            (requested, info.ports.clone())
        };
        let info = container.update_info(|info| {
            info.endpoints.insert(name.clone(), endpoint);
            info.ports = ports;
            // Connecting to a real network detaches the container from `none`.
            info.endpoints.remove("none");
            if info.host.network_mode == "none" {
                info.host.network_mode.clone_from(&name);
            }
        });
        state_file::save_container_record(&self.paths.container_dir(&info.id), &info, true)
    }

    pub(crate) async fn network_disconnect(
        self: &Arc<Self>,
        network: &str,
        container: &str,
        force: bool,
    ) -> Result<()> {
        let network = self.networks.find(network)?;
        let container = match self.registry.find(container) {
            Ok(container) => container,
            // The endpoint belongs to a container that no longer exists.
            Err(_) if force => return Ok(()),
            Err(error) => return Err(error),
        };
        let _owned = container.lock().await;
        let info = container.info();
        let name = &network.spec.name;
        let Some(mut endpoint) = info.endpoints.get(name).cloned() else {
            return Err(Error::internal(format!("container {} is not connected to network {name}", info.id)));
        };
        let was_connected = !endpoint.endpoint_id.is_empty();
        if was_connected {
            self.networks.disconnect_running_container(&info, &endpoint).await?;
            clear_endpoint_runtime_fields(&mut endpoint);
        }
        let mut info = container.update_info(|info| {
            info.endpoints.remove(name);
        });
        let ports = if was_connected {
            self.networks.reselect_default_route_endpoint(&info).await
        } else {
            Ok(info.ports.clone())
        };
        if let Ok(ports) = &ports {
            info = container.update_info(|info| info.ports.clone_from(ports));
        }
        state_file::save_container_record(&self.paths.container_dir(&info.id), &info, true)?;
        self.networks.emit_network_event("disconnect", &info, &endpoint);
        let step = format!("container {} left network {name}, but cannot use its other networks instead", info.name);
        ports.map(drop).map_err(|error| error.context(&step))
    }

    pub(crate) async fn remove_link_alias(&self, name: &str, alias: &str) -> Result<()> {
        let container = self.registry.find(name)?;
        let _owned = container.lock().await;
        let mut after = (*container.info()).clone();
        let is_it = |link: &String| link_parts(link).1 == alias;
        let endpoints = after.endpoints.values_mut();
        let removed: usize =
            endpoints.map(|endpoint| endpoint.config.links.extract_if(.., |link| is_it(link)).count()).sum();
        if removed == 0 {
            return Err(Error::not_found(format!("could not find link {alias} of container {name}")));
        }
        state_file::save_container_record(&self.paths.container_dir(&after.id), &after, true)?;
        container.update_info(|info| info.endpoints = after.endpoints);
        Ok(())
    }

    pub(super) async fn rename_endpoints(&self, container: &Container, info: &ContainerInfo) -> Arc<ContainerInfo> {
        let names = |endpoint: &EndpointInfo| dns_names(info, &endpoint.config);
        let info = container.update_info(|info| {
            for endpoint in info.endpoints.values_mut().filter(|endpoint| !endpoint.dns_names.is_empty()) {
                endpoint.dns_names = names(endpoint);
            }
        });
        self.networks.update_endpoint_dns_names(&info).await;
        info
    }
}

/// Stores a container's endpoints, published ports and network namespace path in its state, after its networks have
/// been connected.
pub(super) fn record_network_settings(container: &Container, plan: &ContainerNetworkSetup, shim_pid: u32) {
    container.update_info(|info| {
        for (name, endpoint) in &plan.endpoints {
            info.endpoints.insert(name.clone(), endpoint.clone());
        }
        info.ports.clone_from(&plan.ports);
        info.sandbox_key = if plan.new_namespace { netns_path(shim_pid) } else { String::new() };
    });
}
