//! API types for containers: the request bodies of create and update, and the response of inspect.

pub(crate) use skep_api_types::container::ContainerCreated as Created;

use super::container_config::Config;
use super::host_config::{HostConfig, published_port_host_ips};
use super::network::PREDEFINED;
use super::wrapper;
use super::{FromModel, IntoModel};
use crate::version::ApiVersion;
use serde::{Deserialize, Serialize};
use skep_api_types::container::PortBinding;
use skep_api_types::container::{ContainerState, Health, HealthProbe};
use skep_api_types::host_config::{self as shared, ContainerRestartPolicy};
use skep_api_types::mount::MountPoint;
use skep_api_types::network_endpoint::EndpointSettings;
use skep_engine::network::{ENDPOINT_OPTIONS, GATEWAY_NETWORK, link_parts};
use skep_model::container::{
    ContainerInfo, ContainerSpec, ContainerStatus, EndpointConfig, HealthStatus, MountKind, Resources, RestartPolicy,
};
use skep_model::network::{PortAndProtocol, PortBinding as ModelBinding};
use skep_model::task::SERVICE_ID_LABEL;
use skep_model::{Error, Result};
use std::collections::BTreeMap;

/// The network used by containers that do not specify one.
const DEFAULT_NETWORK: &str = "bridge";
/// The storage driver name reported to clients: Docker's name for overlay mounts.
pub(crate) const STORAGE_DRIVER: &str = "overlayfs";

wrapper!(ContainerCreateBody(skep_api_types::container_config::ContainerCreateRequest));

type DriverOptions = BTreeMap<String, String>;

/// Returns a warning for each log or network driver option that skep accepts but ignores. `networks` yields each
/// network's name with its driver options.
pub(crate) fn ignored_option_warnings<'a>(
    log_options: &DriverOptions,
    networks: impl Iterator<Item = (&'a str, &'a DriverOptions)>,
) -> Vec<String> {
    let mut warnings = Vec::new();
    let compress =
        ["compress", "cache-compress"].into_iter().find(|key| log_options.get(*key).is_some_and(|on| on == "true"));
    if let Some(option) = compress {
        warnings.push(format!("Rotated log files are not compressed: the log option {option} has no effect."));
    }
    for (network, options) in networks {
        let options: Vec<&str> =
            options.keys().map(String::as_str).filter(|key| !ENDPOINT_OPTIONS.contains(key)).collect();
        if !options.is_empty() {
            warnings.push(format!("Driver options of network {network} have no effect: {}.", options.join(", ")));
        }
    }
    warnings
}

impl ContainerCreateBody {
    /// Converts to the engine's container spec, plus warnings about ignored fields.
    ///
    /// # Errors
    /// Reports the first malformed or unsupported field.
    pub(crate) fn into_spec(self, name: &str) -> Result<(ContainerSpec, Vec<String>)> {
        let mut warnings = Vec::new();
        let name = name.strip_prefix('/').unwrap_or(name);
        if !name.is_empty() {
            super::validate_object_name("container", name)?;
        }
        let links = self.host_config.links.clone().unwrap_or_default();
        let config = Config(self.0.config).into_model()?;
        super::endpoint_settings::validate_mac_address(&config.mac_address)?;
        if config.image.is_empty() {
            return Err(Error::invalid("config cannot be empty in order to create a container: no image was given"));
        }
        let has_default_mode = matches!(self.0.host_config.network_mode.as_str(), "" | "default");
        let mut host = HostConfig(self.0.host_config).into_model(&mut warnings)?;
        let mut networks = BTreeMap::new();
        for (network, settings) in self.0.networking.endpoints_config {
            // Clients call the default bridge either "default" or "bridge".
            let network = if network == "default" { DEFAULT_NETWORK.to_owned() } else { network };
            networks.insert(network, settings.unwrap_or_default().into_model()?);
        }
        // The default bridge would give a container on an internal network a way out.
        if has_default_mode
            && !networks.contains_key(DEFAULT_NETWORK)
            && let Some(first) = networks.keys().find(|name| *name != "host")
        {
            host.network_mode.clone_from(first);
        }
        if !links.is_empty() {
            add_links_to_primary_network(&host.network_mode, links, &mut networks)?;
        }
        let driver_options = networks.iter().map(|(name, config)| (name.as_str(), &config.driver_opts));
        warnings.extend(ignored_option_warnings(&host.log_config.options, driver_options));
        let spec = ContainerSpec { name: name.into(), config, host, networks, ..ContainerSpec::default() };
        check_shared_network_options(&spec, &mut warnings)?;
        warnings.extend(overruled_option_warnings(&spec));
        Ok((spec, warnings))
    }
}

/// Names the options that another one makes void.
fn overruled_option_warnings(ContainerSpec { host, .. }: &ContainerSpec) -> Vec<String> {
    let mut warnings = Vec::new();
    if host.network_mode == "host" && !host.port_bindings.is_empty() {
        warnings.push("Published ports are discarded when using host network mode".into());
    }
    for mount in host.binds.iter().chain(&host.volumes_from) {
        let modes: Vec<&str> = mount.rsplit_once(':').map_or("", |(_, modes)| modes).split(',').collect();
        if modes.contains(&"ro") && modes.contains(&"rw") {
            warnings.push(format!("{mount} is read-only, although it also has the mode rw."));
        }
    }
    warnings
}

/// Refuses the options that cannot take effect in the network namespace of another container.
fn check_shared_network_options(spec: &ContainerSpec, warnings: &mut Vec<String>) -> Result<()> {
    let ContainerSpec { config, host, .. } = spec;
    let Some(owner) = host.network_mode.strip_prefix("container:") else { return Ok(()) };
    let conflicts = [
        (!host.dns.is_empty(), "dns and the"),
        (!host.extra_hosts.is_empty(), "custom host-to-IP mapping and the"),
        (!host.port_bindings.is_empty() || host.publish_all_ports, "port publishing and the container type"),
    ];
    if let Some((_, option)) = conflicts.iter().find(|(is_given, _)| *is_given) {
        return Err(Error::invalid(format!(
            "conflicting options: {option} network mode. Give that option to container {owner} instead"
        )));
    }
    if !config.exposed_ports.is_empty() {
        warnings.push(format!("Exposed ports have no effect in the network of container {owner}."));
    }
    Ok(())
}

/// Adds `HostConfig.Links` to the endpoint on the container's primary network.
fn add_links_to_primary_network(
    mode: &str,
    links: Vec<String>,
    networks: &mut BTreeMap<String, EndpointConfig>,
) -> Result<()> {
    let network = match mode {
        "" | "default" => DEFAULT_NETWORK,
        "host" | "none" => {
            return Err(Error::invalid("conflicting options: host type networking can't be used with links"));
        }
        other if other.starts_with("container:") => {
            return Err(Error::invalid(
                "conflicting options: container type network can't be used with links. This would result in undefined \
                 behavior",
            ));
        }
        other => other,
    };
    networks.entry(network.to_owned()).or_default().links.extend(links);
    Ok(())
}

/// Applies the defaults that clients of older API versions rely on.
pub(crate) fn apply_defaults_of_version(spec: &mut ContainerSpec, version: ApiVersion) {
    if !version.is_at_least(40) && spec.host.ipc_mode.is_empty() {
        spec.host.ipc_mode = "shareable".into();
    }
    spec.keeps_submounts_writable = !version.is_at_least(44);
}

/// The body of `POST /containers/ID/update`: resource limits and a restart policy.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct ContainerUpdateBody {
    #[serde(flatten)]
    limits: HostConfig,
    #[serde(rename = "RestartPolicy")]
    restart: Option<ContainerRestartPolicy>,
}

impl ContainerUpdateBody {
    pub(crate) fn into_model(mut self, version: ApiVersion) -> Result<(Resources, Option<RestartPolicy>)> {
        // 0 lifts this limit, whereas it leaves the others unchanged. Clients before API 1.40 always send 0.
        if self.limits.pids_limit == Some(0) && version.is_at_least(40) {
            self.limits.pids_limit = Some(-1);
        }
        // An absent or unnamed policy leaves the container's policy unchanged.
        let restart = self.restart.take().filter(|policy| !policy.name.is_empty());
        let resources = self.limits.into_model(&mut Vec::new())?.resources;
        Ok((resources, restart.map(ContainerRestartPolicy::into_model).transpose()?))
    }
}

/// Response of `GET /containers/ID/json`, with fields in Docker's order.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ContainerInspect {
    id: String,
    created: String,
    path: String,
    args: Vec<String>,
    state: ContainerState,
    image: String,
    resolv_conf_path: String,
    hostname_path: String,
    hosts_path: String,
    log_path: String,
    name: String,
    restart_count: u32,
    driver: &'static str,
    platform: &'static str,
    mount_label: &'static str,
    process_label: &'static str,
    pub(crate) app_armor_profile: String,
    #[serde(rename = "ExecIDs")]
    exec_ids: Option<Vec<String>>,
    host_config: HostConfig,
    graph_driver: GraphDriver,
    #[serde(skip_serializing_if = "Option::is_none")]
    size_rw: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    size_root_fs: Option<u64>,
    mounts: Vec<MountPoint>,
    config: Config,
    network_settings: NetworkSettings,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct GraphDriver {
    pub(crate) data: BTreeMap<&'static str, String>,
    pub(crate) name: &'static str,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct NetworkSettings {
    bridge: &'static str,
    #[serde(rename = "SandboxID")]
    sandbox_id: String,
    sandbox_key: String,
    ports: BTreeMap<String, Option<Vec<PortBinding>>>,
    hairpin_mode: bool,
    #[serde(rename = "LinkLocalIPv6Address")]
    link_local_ipv6_address: &'static str,
    #[serde(rename = "LinkLocalIPv6PrefixLen")]
    link_local_ipv6_prefix_len: u8,
    #[serde(rename = "SecondaryIPAddresses")]
    secondary_ip_addresses: Option<()>,
    #[serde(rename = "SecondaryIPv6Addresses")]
    secondary_ipv6_addresses: Option<()>,
    #[serde(rename = "EndpointID")]
    endpoint_id: String,
    gateway: String,
    #[serde(rename = "GlobalIPv6Address")]
    global_ipv6_address: String,
    #[serde(rename = "GlobalIPv6PrefixLen")]
    global_ipv6_prefix_len: u8,
    #[serde(rename = "IPAddress")]
    ip_address: String,
    #[serde(rename = "IPPrefixLen")]
    ip_prefix_len: u8,
    #[serde(rename = "IPv6Gateway")]
    ipv6_gateway: String,
    mac_address: String,
    networks: BTreeMap<String, EndpointSettings>,
}

impl ContainerInspect {
    /// Builds the inspect response. `size`, if requested, holds the bytes of the writable layer and of the whole root
    /// filesystem.
    pub(crate) fn from_model(info: &ContainerInfo, size: Option<(u64, u64)>, version: ApiVersion) -> Self {
        Self {
            id: info.id.to_string(),
            created: info.created.to_rfc3339(),
            path: info.path.clone(),
            args: info.args.clone(),
            state: ContainerState::from_model(info),
            image: info.image_id.clone(),
            resolv_conf_path: info.resolv_conf_path.clone(),
            hostname_path: info.hostname_path.clone(),
            hosts_path: info.hosts_path.clone(),
            log_path: info.log_path.clone(),
            name: format!("/{}", info.name),
            restart_count: info.restart_count,
            driver: STORAGE_DRIVER,
            platform: "linux",
            mount_label: "",
            process_label: "",
            app_armor_profile: String::new(),
            exec_ids: super::none_if_empty_list(info.exec_ids.clone()),
            host_config: HostConfig(shared::HostConfig {
                links: format_links(info),
                ..HostConfig::from_model(&info.host).0
            }),
            graph_driver: graph_driver_json(info),
            size_rw: size.map(|(writable, _)| writable),
            size_root_fs: size.map(|(_, root)| root),
            mounts: list_mounts(info),
            config: Config::from_container_config(&info.config),
            network_settings: NetworkSettings::from_model(info, version),
        }
    }
}

/// Lists a container's mounts, including those of `--mount type=tmpfs`.
pub(super) fn list_mounts(info: &ContainerInfo) -> Vec<MountPoint> {
    let tmpfs = info.host.mounts.iter().filter(|mount| mount.kind == MountKind::Tmpfs).map(|mount| MountPoint {
        kind: "tmpfs".into(),
        destination: mount.target.clone(),
        rw: !mount.readonly,
        ..MountPoint::default()
    });
    info.mounts.iter().map(MountPoint::from_model).chain(tmpfs).collect()
}

/// Returns a container's endpoints by network. `docker_gwbridge` is left out beside other networks, because programs
/// that pick one of a container's addresses cannot reach that one.
pub(super) fn list_endpoints(info: &ContainerInfo) -> BTreeMap<String, EndpointSettings> {
    let is_task = info.config.labels.contains_key(SERVICE_ID_LABEL);
    let is_requested = info.endpoints.len() == 1 || (info.host.network_mode == GATEWAY_NETWORK && !is_task);
    let shown = info.endpoints.iter().filter(|(name, _)| *name != GATEWAY_NETWORK || is_requested);
    let mut endpoints: BTreeMap<_, _> =
        shown.map(|(name, endpoint)| (name.clone(), EndpointSettings::from_model(endpoint))).collect();
    if let Some(endpoint) = endpoints.get_mut(DEFAULT_NETWORK) {
        // These are in `HostConfig.Links`.
        endpoint.links = None;
    }
    endpoints
}

/// Returns the links on the default bridge, formatted as `/other:/name/alias`.
pub(super) fn format_links(info: &ContainerInfo) -> Option<Vec<String>> {
    let endpoint = info.endpoints.get(DEFAULT_NETWORK)?;
    let whole = |link: &String| {
        let (name, alias) = link_parts(link);
        format!("/{}:/{}/{alias}", name.trim_start_matches('/'), info.name)
    };
    super::none_if_empty_list(endpoint.config.links.iter().map(whole).collect())
}

impl FromModel for ContainerState {
    type Model = ContainerInfo;

    fn from_model(info: &ContainerInfo) -> Self {
        let state = &info.state;
        Self {
            status: state.status.as_str().into(),
            running: state.status.is_running(),
            paused: state.status == ContainerStatus::Paused,
            restarting: state.status == ContainerStatus::Restarting,
            oom_killed: state.oom_killed,
            dead: state.status == ContainerStatus::Dead,
            pid: state.pid.into(),
            exit_code: state.exit_code.into(),
            error: state.error.clone(),
            started_at: state.started_at.to_rfc3339(),
            finished_at: state.finished_at.to_rfc3339(),
            health: state.health.as_ref().map(|health| Health {
                status: health_status_name(health.status).into(),
                failing_streak: health.failing_streak.into(),
                log: health
                    .log
                    .iter()
                    .map(|probe| HealthProbe {
                        start: probe.start.to_rfc3339(),
                        end: probe.end.to_rfc3339(),
                        exit_code: probe.exit_code.into(),
                        output: probe.output.clone(),
                    })
                    .collect(),
            }),
        }
    }
}

pub(crate) fn health_status_name(status: HealthStatus) -> &'static str {
    match status {
        HealthStatus::None => "none",
        HealthStatus::Starting => "starting",
        HealthStatus::Healthy => "healthy",
        HealthStatus::Unhealthy => "unhealthy",
    }
}

fn graph_driver_json(info: &ContainerInfo) -> GraphDriver {
    let data = [
        ("ID", info.id.to_string()),
        ("LowerDir", info.lower_dir.clone()),
        ("MergedDir", info.merged_dir.clone()),
        ("UpperDir", info.upper_dir.clone()),
        ("WorkDir", info.work_dir.clone()),
    ];
    GraphDriver { data: data.into_iter().collect(), name: STORAGE_DRIVER }
}

impl NetworkSettings {
    fn from_model(info: &ContainerInfo, version: ApiVersion) -> Self {
        let mut networks = list_endpoints(info);
        for (_, endpoint) in networks.iter_mut().filter(|(name, _)| !PREDEFINED.contains(&name.as_str())) {
            // Before API 1.45, clients find the short ID and the host name among the aliases.
            if !version.is_at_least(45) {
                let aliases = endpoint.aliases.get_or_insert_default();
                for name in [info.id.short_id(), &info.config.hostname] {
                    if !aliases.iter().any(|alias| alias == name) {
                        aliases.push(name.to_owned());
                    }
                }
            }
        }
        // The top-level fields repeat those of the endpoint on the default bridge.
        let first = networks.get(DEFAULT_NETWORK).cloned().unwrap_or_default();
        Self {
            bridge: "",
            sandbox_id: info.sandbox_key.rsplit('/').next().unwrap_or_default().to_owned(),
            sandbox_key: info.sandbox_key.clone(),
            ports: port_map(info),
            hairpin_mode: false,
            link_local_ipv6_address: "",
            link_local_ipv6_prefix_len: 0,
            secondary_ip_addresses: None,
            secondary_ipv6_addresses: None,
            endpoint_id: first.endpoint_id,
            gateway: first.gateway,
            global_ipv6_address: first.global_ipv6_address,
            global_ipv6_prefix_len: first.global_ipv6_prefix_len,
            ip_address: first.ip_address,
            ip_prefix_len: first.ip_prefix_len,
            ipv6_gateway: first.ipv6_gateway,
            mac_address: first.mac_address,
            networks,
        }
    }
}

/// Maps published ports to their bindings, and ports that are only exposed to `null`. Empty if the container is not
/// running.
fn port_map(info: &ContainerInfo) -> BTreeMap<String, Option<Vec<PortBinding>>> {
    if !info.state.status.is_running() {
        return BTreeMap::new();
    }
    let exposed = info.config.exposed_ports.iter().map(|port: &PortAndProtocol| (port.to_string(), None));
    let at = |binding: &ModelBinding| {
        let host_port = binding.host_port.to_string();
        published_port_host_ips(binding)
            .map(move |ip| PortBinding { host_ip: ip.to_string(), host_port: host_port.clone() })
    };
    let bound = info.ports.iter().map(|(port, list)| (port.to_string(), Some(list.iter().flat_map(at).collect())));
    exposed.chain(bound).collect()
}

#[cfg(test)]
#[path = "container_tests.rs"]
mod tests;
