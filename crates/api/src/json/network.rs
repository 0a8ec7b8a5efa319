//! API types for networks. Local and swarm networks share one representation.

use super::{FromModel, IntoModel, none_if_empty_map, reject_unsupported_fields, wire, wrapper};
use crate::filters::Filters;
use serde::Serialize;
use serde_json::{Value, json};
use skep_api_types::mount::Driver;
use skep_api_types::network::{self as shared, ConfigFrom, Ipam, IpamConfig, NetworkContainer};
use skep_api_types::object_metadata::Meta;
use skep_model::network::{IpamConfig as ModelIpam, NetworkInfo, NetworkScope, NetworkSpec};
use skep_model::node::Node;
use skep_model::service::{ClusterNetwork, PublishMode, Service};
use skep_model::stored::UnknownFields;
use skep_model::task::{Task, TaskState};
use skep_model::{Error, Result, Timestamp};
use std::collections::BTreeMap;
use std::sync::Arc;

pub(crate) const FILTERS: [&str; 7] = ["dangling", "driver", "id", "label", "name", "scope", "type"];
pub(crate) const PRUNE_FILTERS: [&str; 3] = ["until", "label", "label!"];
/// Names of the networks that always exist. `default` is an alias of `bridge`.
pub(crate) const PREDEFINED: [&str; 4] = ["bridge", "host", "none", "default"];
/// The network option that shows an overlay's VXLAN IDs.
const VXLAN_OPTION: &str = "com.docker.network.driver.overlay.vxlanid_list";

wrapper!(CreateBody(shared::NetworkCreateRequest));

wrapper!(EndpointSettings(skep_api_types::network_endpoint::EndpointSettings));

impl EndpointSettings {
    /// Converts to the requested endpoint config.
    ///
    /// # Errors
    /// An address is malformed or a setting is unsupported.
    pub(crate) fn into_model(self) -> Result<skep_model::container::EndpointConfig> {
        self.0.into_model()
    }
}

wire!(pub(crate) ConnectBody { container: String, endpoint_config: EndpointSettings });
wire!(pub(crate) DisconnectBody { container: String, force: bool });

impl CreateBody {
    pub(crate) fn new(request: shared::NetworkCreateRequest) -> Self {
        Self(request)
    }

    /// Converts to a network spec and its scope, local or swarm.
    ///
    /// # Errors
    /// A setting is malformed or unsupported.
    pub(crate) fn into_model(self) -> Result<(NetworkSpec, NetworkScope)> {
        self.validate()?;
        let driver = if self.0.driver.is_empty() { "bridge".to_owned() } else { self.0.driver };
        let scope = match (self.0.scope.as_str(), driver.as_str()) {
            ("swarm", "overlay") | ("", "overlay") => NetworkScope::Swarm,
            ("local", "overlay") => {
                return Err(Error::invalid("an overlay network belongs to the swarm: scope local is not possible"));
            }
            ("" | "local", _) => NetworkScope::Local,
            ("swarm", other) => {
                return Err(Error::not_implemented(format!("driver {other:?} with scope swarm is not supported")));
            }
            (other, _) => return Err(Error::invalid(format!("invalid scope: {other:?}"))),
        };
        if scope == NetworkScope::Local && self.0.ingress {
            return Err(Error::invalid("Ingress network can only be of the overlay driver"));
        }
        let ipam = self.0.ipam.unwrap_or_default();
        let spec = NetworkSpec {
            name: self.0.name,
            labels: self.0.labels,
            driver,
            options: self.0.options,
            internal: self.0.internal,
            attachable: self.0.attachable,
            ingress: self.0.ingress,
            enable_ipv6: self.0.enable_ipv6.unwrap_or_default(),
            disable_ipv4: self.0.enable_ipv4 == Some(false),
            config_only: self.0.config_only,
            config_from: self.0.config_from.unwrap_or_default().network,
            ipam_driver: ipam.driver,
            ipam_options: ipam.options.unwrap_or_default(),
            ipam: ipam.config.into_iter().map(IpamConfig::into_model).collect::<Result<_>>()?,
            unknown: UnknownFields::NONE,
        };
        Ok((spec, scope))
    }

    fn validate(&self) -> Result<()> {
        if self.0.name.trim().is_empty() {
            return Err(Error::invalid("name is required"));
        }
        skep_model::name_validation::validate_network_name(&self.0.name)?;
        if PREDEFINED.contains(&self.0.name.as_str()) {
            return Err(Error::forbidden(format!("operation is not permitted on predefined {} network", self.0.name)));
        }
        let known = ["", "bridge", "overlay", "host", "null", "none", "macvlan", "ipvlan"];
        if !known.contains(&self.0.driver.as_str()) {
            return Err(Error::not_found(format!(
                "could not find plugin {} in v2 plugin registry: plugin not found",
                self.0.driver
            )));
        }
        if matches!(self.0.driver.as_str(), "host" | "null" | "none") {
            return Err(Error::forbidden(format!("only one instance of \"{}\" network is allowed", self.0.driver)));
        }
        if self.0.enable_ipv4 == Some(false) {
            if self.0.driver == "overlay" {
                return Err(Error::invalid("IPv4 cannot be disabled: overlay networks need it"));
            }
            if self.0.enable_ipv6 != Some(true) {
                return Err(Error::invalid("IPv4 or IPv6 must be enabled"));
            }
        }
        let has_name = |from: &ConfigFrom| !from.network.is_empty();
        let ipam_driver = self.0.ipam.as_ref().map_or("", |ipam| ipam.driver.as_str());
        reject_unsupported_fields(&[
            ("ConfigOnly in a swarm", self.0.driver == "overlay" && self.0.config_only),
            ("ConfigFrom in a swarm", self.0.driver == "overlay" && self.0.config_from.as_ref().is_some_and(has_name)),
            ("another IPAM driver than \"default\"", !matches!(ipam_driver, "" | "default")),
        ])
    }
}

impl IntoModel for IpamConfig {
    type Model = ModelIpam;

    fn into_model(self) -> Result<ModelIpam> {
        fn parse_optional<T: std::str::FromStr>(text: &str, what: &str) -> Result<Option<T>> {
            if text.is_empty() {
                return Ok(None);
            }
            match text.parse() {
                Ok(value) => Ok(Some(value)),
                Err(_) => Err(Error::invalid(format!("invalid network config:\ninvalid {what} {text}"))),
            }
        }
        let mut aux_addresses = BTreeMap::new();
        for (name, text) in self.auxiliary {
            let address = parse_optional(&text, "auxiliary address")?;
            aux_addresses.insert(name, address.ok_or_else(|| Error::invalid("invalid auxiliary address: empty"))?);
        }
        let config = ModelIpam {
            subnet: parse_optional(&self.subnet, "subnet")?,
            ip_range: parse_optional(&self.ip_range, "ip-range")?,
            gateway: parse_optional(&self.gateway, "gateway address")?,
            aux_addresses,
            unknown: UnknownFields::NONE,
        };
        let outside =
            |address: &std::net::IpAddr| config.subnet.is_some_and(|subnet: ipnet::IpNet| !subnet.contains(address));
        if config.gateway.as_ref().is_some_and(outside) || config.aux_addresses.values().any(outside) {
            return Err(Error::invalid(format!(
                "invalid network config:\nan address is not in the subnet {}",
                self.subnet
            )));
        }
        Ok(config)
    }
}

impl FromModel for IpamConfig {
    type Model = ModelIpam;

    fn from_model(config: &ModelIpam) -> Self {
        fn text<T: ToString>(value: Option<T>) -> String {
            value.map(|v| v.to_string()).unwrap_or_default()
        }
        Self {
            subnet: text(config.subnet),
            ip_range: text(config.ip_range),
            gateway: text(config.gateway),
            auxiliary: config.aux_addresses.iter().map(|(name, ip)| (name.clone(), ip.to_string())).collect(),
        }
    }
}

/// A network in API responses.
#[derive(Debug, Serialize)]
#[serde(transparent)]
pub(crate) struct NetworkResponse {
    shared: shared::Network,
    /// The creation time, for the `until` filter.
    #[serde(skip)]
    created_at: Timestamp,
}

impl std::ops::Deref for NetworkResponse {
    type Target = shared::Network;

    fn deref(&self) -> &shared::Network {
        &self.shared
    }
}

impl NetworkResponse {
    pub(crate) fn from_local_network(info: &NetworkInfo) -> Self {
        let swarm = info.scope == NetworkScope::Swarm;
        let mut network = Self::from_spec(&info.spec, info.id.to_string(), info.created, info.vni);
        network.shared.scope = if swarm { "swarm" } else { "local" }.into();
        for (shown, config) in network.shared.ipam.config.iter_mut().zip(&info.spec.ipam) {
            if config.subnet.is_some_and(|subnet| info.subnets_without_requested_gateway.contains(&subnet)) {
                shown.gateway.clear();
            }
        }
        let member = |(id, endpoint): (&skep_model::id::ContainerId, &skep_model::network::NetworkContainer)| {
            (id.to_string(), NetworkContainer::from_model(endpoint))
        };
        let mut members: BTreeMap<String, NetworkContainer> = info.containers.iter().map(member).collect();
        if let Some(endpoint) = &info.balancer {
            let key = if info.spec.ingress { "ingress-sbox".to_owned() } else { format!("lb-{}", info.spec.name) };
            members.insert(key, NetworkContainer::from_model(endpoint));
        }
        network.shared.containers = Some(members);
        if swarm {
            let peer = |address: &std::net::IpAddr| json!({ "Name": address.to_string(), "IP": address.to_string() });
            network.shared.peers = Some(info.peers.iter().map(peer).collect());
        }
        network
    }

    pub(crate) fn from_swarm_network(stored: &ClusterNetwork) -> Self {
        Self::from_spec(&stored.spec, stored.id.to_string(), stored.meta.created_at, stored.vni)
    }

    /// Builds the response for a swarm network from the managers' record of it (`stored`) and from its containers and
    /// peers on this node (`local`).
    pub(crate) fn from_swarm_and_local_state(stored: &ClusterNetwork, local: &NetworkInfo) -> Self {
        let local = Self::from_local_network(local).shared;
        let mut network = Self::from_swarm_network(stored);
        network.shared.containers = local.containers;
        network.shared.peers = local.peers;
        network
    }

    fn from_spec(spec: &NetworkSpec, id: String, created: Timestamp, vni: u32) -> Self {
        let mut options = spec.options.clone();
        if vni != 0 {
            options.insert(VXLAN_OPTION.into(), vni.to_string());
        }
        let shared = shared::Network {
            name: spec.name.clone(),
            id,
            created: created.to_rfc3339(),
            scope: "swarm".into(),
            driver: spec.driver.clone(),
            enable_ipv4: Some(!spec.disable_ipv4),
            enable_ipv6: spec.enable_ipv6,
            ipam: Ipam {
                driver: if spec.ipam_driver.is_empty() { "default".into() } else { spec.ipam_driver.clone() },
                options: none_if_empty_map(spec.ipam_options.clone()),
                config: spec.ipam.iter().map(IpamConfig::from_model).collect(),
            },
            internal: spec.internal,
            attachable: spec.attachable,
            ingress: spec.ingress,
            config_from: ConfigFrom { network: spec.config_from.clone() },
            config_only: spec.config_only,
            containers: None,
            options: Some(options),
            labels: Some(spec.labels.clone()),
            peers: None,
            services: None,
            status: None,
        };
        Self { shared, created_at: created }
    }

    pub(crate) fn with_status(mut self, status: Option<Value>) -> Self {
        self.shared.status = status;
        self
    }

    /// Removes the connected containers and peers, which the network list never shows.
    pub(crate) fn without_containers(mut self) -> Self {
        self.shared.containers = (self.scope == "local").then(BTreeMap::new);
        self.shared.peers = None;
        self
    }

    /// Adds the `--verbose` details: the services on this network and their tasks on all nodes.
    pub(crate) fn add_verbose_service_info(
        &mut self,
        services: &[Arc<Service>],
        tasks: &[Arc<Task>],
        nodes: &[Arc<Node>],
    ) {
        let on_network = |service: &&Arc<Service>| {
            let published = || service.endpoint.ports.iter().any(|port| port.publish_mode == PublishMode::Ingress);
            service.spec.task.networks.iter().any(|network| network.target == self.id) || (self.ingress && published())
        };
        let shown = services.iter().filter(on_network).map(|service| {
            let vips = service.endpoint.virtual_ips.iter().filter(|vip| vip.network.as_str() == self.id);
            let ports = service.endpoint.ports.iter();
            let ports = ports.map(|port| format!("Target: {}, Publish: {}", port.target_port, port.published_port));
            let tasks = tasks.iter().filter(|task| task.service_id == service.id);
            let wire = json!({
                "VIP": vips.map(|vip| vip.address.addr().to_string()).next().unwrap_or_default(),
                "Ports": ports.collect::<Vec<_>>(),
                "LocalLBIndex": 0,
                "Tasks": tasks.filter_map(|task| self.running_task_addresses_json(task, nodes)).collect::<Vec<_>>(),
            });
            (service.spec.name.clone(), wire)
        });
        self.shared.services = Some(shown.collect());
    }

    /// Describes a task by its address on this network and its node's address. Returns `None` unless the task is
    /// running.
    fn running_task_addresses_json(&self, task: &Task, nodes: &[Arc<Node>]) -> Option<Value> {
        let endpoint = task.attachments.iter().find(|endpoint| endpoint.network.as_str() == self.id);
        let address = endpoint.and_then(|endpoint| endpoint.addresses.first()).map(|net| net.addr().to_string());
        let node = nodes.iter().find(|node| node.id == task.node_id)?;
        (task.status.state == TaskState::Running).then(|| {
            json!({
                "Name": task.container_name(),
                "EndpointID": "",
                "EndpointIP": address.unwrap_or_default(),
                "Info": { "Host IP": node.status.address },
            })
        })
    }

    pub(crate) fn is_swarm_scoped(&self) -> bool {
        self.scope == "swarm"
    }

    pub(crate) fn is_predefined(&self) -> bool {
        PREDEFINED.contains(&self.name.as_str())
    }

    /// Whether the network matches the filters of `GET /networks`. `in_use` is needed for the `dangling` filter.
    ///
    /// # Errors
    /// A filter value is invalid.
    pub(crate) fn matches_filters(&self, filters: &Filters, in_use: bool) -> Result<bool> {
        for kind in filters.values("type") {
            if !matches!(kind, "builtin" | "custom") {
                return Err(Error::invalid(format!("invalid filter: 'type'='{kind}'")));
            }
        }
        let builtin = self.is_predefined();
        let empty = BTreeMap::new();
        let dangling = filters.parse_bool("dangling")?;
        Ok(filters.matches_exactly("driver", &self.driver)
            && filters.matches_exactly("scope", &self.scope)
            && filters.matches_prefix("id", &self.id)
            && filters.matches_regex("name", &self.name)
            && filters.matches_all_labels("label", self.labels.as_ref().unwrap_or(&empty))
            && filters.matches_any("type", |kind| (kind == "builtin") == builtin)
            && dangling.is_none_or(|wanted| wanted == (!in_use && !builtin && !self.ingress)))
    }

    /// Whether the network matches the prune filters and is not built in. Does not check whether it is in use.
    pub(crate) fn is_prune_candidate(&self, filters: &Filters, until: Option<Timestamp>) -> bool {
        let empty = BTreeMap::new();
        !self.is_predefined()
            && !self.ingress
            && until.is_none_or(|until| self.created_at < until)
            && filters.matches_label_filters(self.labels.as_ref().unwrap_or(&empty))
    }
}

impl FromModel for NetworkContainer {
    type Model = skep_model::network::NetworkContainer;

    fn from_model(endpoint: &skep_model::network::NetworkContainer) -> Self {
        let text = |address: Option<ipnet::IpNet>| address.map(|a| a.to_string()).unwrap_or_default();
        Self {
            name: endpoint.name.clone(),
            endpoint_id: endpoint.endpoint_id.to_string(),
            mac_address: endpoint.mac_address.clone(),
            ipv4_address: text(endpoint.ipv4),
            ipv6_address: text(endpoint.ipv6),
        }
    }
}

/// A swarm network as embedded in a task's JSON.
#[derive(Debug, Serialize)]
pub(crate) struct TaskNetwork {
    #[serde(rename = "ID")]
    id: String,
    #[serde(flatten)]
    meta: Meta,
    #[serde(rename = "Spec")]
    spec: Value,
    #[serde(rename = "DriverState")]
    driver_state: Value,
    #[serde(rename = "IPAMOptions")]
    ipam_options: Value,
}

impl TaskNetwork {
    pub(crate) fn from_model(network: &ClusterNetwork) -> Self {
        let spec = &network.spec;
        let driver = Driver { name: spec.driver.clone(), options: spec.options.clone() };
        let mut wire = serde_json::Map::new();
        wire.insert("Name".into(), json!(spec.name));
        wire.insert("Labels".into(), json!(spec.labels));
        wire.insert("DriverConfiguration".into(), json!(driver));
        for (key, set) in [
            ("IPv6Enabled", spec.enable_ipv6),
            ("Internal", spec.internal),
            ("Attachable", spec.attachable),
            ("Ingress", spec.ingress),
        ] {
            if set {
                wire.insert(key.into(), json!(true));
            }
        }
        wire.insert("IPAMOptions".into(), json!({ "Driver": { "Name": "default" } }));
        wire.insert("Scope".into(), json!("swarm"));
        let configs: Vec<Value> = spec.ipam.iter().map(|config| json!(IpamConfig::from_model(config))).collect();
        let mut state = Driver { name: spec.driver.clone(), options: BTreeMap::new() };
        if network.vni != 0 {
            state.options.insert(VXLAN_OPTION.into(), network.vni.to_string());
        }
        Self {
            id: network.id.to_string(),
            meta: Meta::from_model(&network.meta),
            spec: wire.into(),
            driver_state: json!(state),
            ipam_options: json!({ "Driver": { "Name": "default" }, "Configs": configs }),
        }
    }
}

#[cfg(test)]
#[path = "network_tests.rs"]
mod tests;
