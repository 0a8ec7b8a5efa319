//! `network connect`, `network disconnect` and other changes to a container's network endpoints.

use super::ContainerLifecycle;
use crate::container::index::Container;
use crate::container::state_file;
use crate::network::endpoint_config::{clear_endpoint_runtime_fields, validate_endpoint_config};
use crate::network::endpoints::{ContainerNetworkSetup, netns_path};
use crate::network::etc_files::own_hosts_lines;
use crate::network::{hosts_lines_of_links_to, link_parts, with_renamed_link_target};
use skep_model::container::{ContainerInfo, EndpointConfig, EndpointInfo};
use skep_model::id::NetworkId;
use skep_model::shim_protocol::ProcessStartRecord;
use skep_model::{Error, Result};
use std::fs::File;
use std::io::Read;
use std::sync::{Arc, Mutex};

/// A larger `/etc/hosts` is not updated.
const HOSTS_BYTES_MAX: u64 = 16 << 20;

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
        if name == "host" {
            return Err(Error::invalid("container cannot be connected to host network or disconnected from it"));
        }
        if name == "none" {
            return self.connect_to_none(&container, network.id);
        }
        if info.state.status.is_running() && info.endpoints.contains_key("none") {
            return Err(Error::invalid(format!(
                "container cannot be connected to multiple networks with one of the networks in private (none) mode. \
                 First run: skep network disconnect none {}",
                info.name
            )));
        }
        if name == "bridge" && !config.aliases.is_empty() {
            return Err(Error::invalid("network-scoped aliases are only supported for user-defined networks"));
        }
        // Before the start, an endpoint is only configuration and can be replaced.
        if info.endpoints.get(&name).is_some_and(|endpoint| !endpoint.endpoint_id.is_empty()) {
            return Err(Error::forbidden(format!(
                "endpoint with name {} already exists in network {name}: the container is already attached to network {name}",
                info.name
            )));
        }
        validate_endpoint_config(&network, &config)?;
        let requested = EndpointInfo { network_id: network.id.clone(), config, ..EndpointInfo::default() };
        let (endpoint, ports) = if info.state.status.is_running() && !info.sandbox_key.is_empty() {
            self.networks.connect_running_container(&info, &name, &requested).await?
        } else {
            (requested, info.ports.clone())
        };
        let added = hosts_lines(&info, &endpoint);
        if !added.is_empty() {
            edit_hosts_file(&info, |hosts| hosts + &added);
        }
        let info = container.update_info(|info| {
            info.endpoints.insert(name.clone(), endpoint);
            info.ports = ports;
            // Connecting to a real network detaches the container from `none`.
            info.endpoints.remove("none");
            if info.host.network_mode == "none" {
                info.host.network_mode.clone_from(&name);
            }
        });
        self.update_links_to(&info);
        state_file::save_container_record(&self.paths.container_dir(&info.id), &info, true)
    }

    /// Gives a container that has no network the network mode `none`. The container's lock must be held.
    fn connect_to_none(&self, container: &Container, network_id: NetworkId) -> Result<()> {
        if let Some(other) = container.info().endpoints.keys().find(|name| *name != "none") {
            return Err(Error::invalid(format!(
                "container cannot be connected to the network none beside others: disconnect it from {other} first"
            )));
        }
        let info = container.update_info(|info| {
            info.endpoints.insert("none".into(), EndpointInfo { network_id, ..EndpointInfo::default() });
            info.host.network_mode = "none".into();
        });
        state_file::save_container_record(&self.paths.container_dir(&info.id), &info, true)
    }

    pub(crate) async fn network_disconnect(
        self: &Arc<Self>,
        network: &str,
        container: &str,
        force: bool,
    ) -> Result<()> {
        let name = &match self.networks.find(network) {
            Ok(network) => network.spec.name,
            // A stopped container may name a network that does not exist.
            Err(_)
                if self.registry.find_container_info(container).is_ok_and(|it| it.endpoints.contains_key(network)) =>
            {
                network.to_owned()
            }
            Err(error) => return Err(error),
        };
        let container = match self.registry.find(container) {
            Ok(container) => container,
            // The endpoint belongs to a container that no longer exists.
            Err(_) if force => return Ok(()),
            Err(error) => return Err(error),
        };
        let _owned = container.lock().await;
        let info = container.info();
        let Some(mut endpoint) = info.endpoints.get(name).cloned() else {
            return Err(Error::internal(format!("container {} is not connected to network {name}", info.id)));
        };
        if name == "host" && info.host.network_mode == "host" && info.state.status.is_running() {
            return Err(Error::invalid(
                "cannot disconnect container from host network - container was created in host network mode",
            ));
        }
        let was_connected = !endpoint.endpoint_id.is_empty();
        if was_connected {
            self.networks.disconnect_running_container(&info, &endpoint).await?;
            let removed = hosts_lines(&info, &endpoint);
            edit_hosts_file(&info, |hosts| without_lines(&hosts, |line| removed.lines().any(|own| own == line)));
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
        if was_connected {
            self.networks.emit_network_event("disconnect", &info, &endpoint);
        }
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
        let info = container.update_info(|info| info.endpoints = after.endpoints);
        if info.state.status.is_running() {
            edit_hosts_file(&info, |hosts| without_lines(&hosts, |line| is_line_of_link(line, alias)));
        }
        Ok(())
    }

    /// Writes the present address of `target` into `/etc/hosts` of the running containers that link to it.
    pub(super) fn update_links_to(&self, target: &ContainerInfo) {
        let find = |name: &str| self.registry.find_container_info(name);
        for info in self.registry.list_container_infos().iter().filter(|info| info.state.status.is_running()) {
            for (alias, line) in hosts_lines_of_links_to(&find, info, target) {
                edit_hosts_file(info, |hosts| without_lines(&hosts, |old| is_line_of_link(old, alias)) + &line);
            }
        }
    }

    /// Makes the links on the default bridge follow a container that was renamed. Their aliases stay.
    pub(super) async fn rename_link_target(&self, old_name: &str, new_name: &str) -> Result<()> {
        for info in self.registry.list_container_infos() {
            if with_renamed_link_target(&info, old_name, new_name).is_none() {
                continue;
            }
            // It may have been removed meanwhile.
            let Ok(container) = self.registry.find(info.id.as_str()) else { continue };
            let _owned = container.lock().await;
            if let Some(after) = with_renamed_link_target(&container.info(), old_name, new_name) {
                state_file::save_container_record(&self.paths.container_dir(&after.id), &after, true)?;
                container.update_info(|info| info.endpoints = after.endpoints);
            }
        }
        Ok(())
    }
}

/// Stores a container's endpoints, published ports and network namespace path in its state, after its networks have
/// been connected.
pub(super) fn record_network_settings(
    container: &Container,
    plan: &ContainerNetworkSetup,
    started: &ProcessStartRecord,
) {
    container.update_info(|info| {
        for (name, endpoint) in &plan.endpoints {
            info.endpoints.insert(name.clone(), endpoint.clone());
        }
        info.ports.clone_from(&plan.ports);
        info.sandbox_key = if plan.new_namespace { netns_path(started.shim_pid) } else { String::new() };
        info.sandbox_start_ticks = started.shim_start_ticks;
    });
}

/// Returns the lines of `/etc/hosts` that give a container's host name the addresses of one endpoint.
fn hosts_lines(info: &ContainerInfo, endpoint: &EndpointInfo) -> String {
    let addresses: Vec<_> = endpoint.ip_address.into_iter().chain(endpoint.ipv6_address).collect();
    own_hosts_lines(&addresses, &info.config.hostname, &info.config.domainname)
}

/// Changes a running container's `/etc/hosts`. A failure is only logged, because the container may have written
/// anything into that file.
fn edit_hosts_file(info: &ContainerInfo, edit: impl FnOnce(String) -> String) {
    // The targets of a container's links may start at the same time, and do not hold its lock.
    static EDITING: Mutex<()> = Mutex::new(());
    let _alone = skep_os::lock_ignoring_poison(&EDITING);
    let mut hosts = String::new();
    let read = File::open(&info.hosts_path).and_then(|file| file.take(HOSTS_BYTES_MAX).read_to_string(&mut hosts));
    let written = read.and_then(|count| match count as u64 {
        HOSTS_BYTES_MAX => Err(std::io::ErrorKind::FileTooLarge.into()),
        // Write in place, because this inode is bind-mounted into the container.
        _ => std::fs::write(&info.hosts_path, edit(hosts)),
    });
    if let Err(error) = written {
        tracing::warn!(container = info.name, %error, "cannot update /etc/hosts");
    }
}

/// The lines of links have the alias first, and then at least a host name.
fn is_line_of_link(line: &str, alias: &str) -> bool {
    line.split_once('\t').is_some_and(|(_, names)| names.starts_with(&format!("{alias} ")))
}

fn without_lines(text: &str, is_removed: impl Fn(&str) -> bool) -> String {
    text.split_inclusive('\n').filter(|line| !is_removed(line.trim_end())).collect()
}
