//! Plans a swarm import by comparing the objects of two swarms. Does no I/O.

use super::plan::ImportPlan;
use ipnet::IpNet;
use serde_json::{Value, json};
use skep_api_types::Lossless;
use skep_api_types::mount::Driver;
use skep_api_types::network::{Ipam, Network, NetworkCreateRequest};
use skep_api_types::node::Node;
use skep_api_types::secret::SecretOrConfig;
use skep_api_types::service::{Service, ServiceSpec};
use skep_rollout::specs::comparison::{normalize_spec, without_empty_fields};
use std::collections::BTreeMap;

/// The network option in which Docker reports an overlay's VXLAN ID.
const VXLAN_OPTION: &str = "com.docker.network.driver.overlay.vxlanid_list";
/// The log drivers that skep supports for tasks.
const LOG_DRIVERS: [&str; 7] = ["json-file", "local", "syslog", "journald", "gelf", "fluentd", "none"];

/// A swarm's objects, as the API lists them.
#[derive(Debug, Clone, Default)]
pub(super) struct SwarmInventory {
    pub(super) networks: Vec<Network>,
    pub(super) configs: Vec<Lossless<SecretOrConfig>>,
    pub(super) secrets: Vec<Lossless<SecretOrConfig>>,
    pub(super) services: Vec<Lossless<Service>>,
    pub(super) nodes: Vec<Node>,
}

skep_api_types::wire! {
    /// The body of a step that adds labels to a node of this swarm.
    pub(super) AddedNodeLabels {
        node_id: String,
        labels: BTreeMap<String, String>,
    }
}

/// Plans which objects of Docker's swarm (`there`) to create in this swarm (`here`), dependencies first.
pub(super) fn plan_swarm_import(there: &SwarmInventory, here: &SwarmInventory) -> ImportPlan {
    let mut plan = ImportPlan::default();
    plan_network_imports(&mut plan, there, here);
    plan_config_imports(&mut plan, there, here);
    plan_secret_imports(&mut plan, there, here);
    plan_node_label_imports(&mut plan, there, here);
    plan_service_imports(&mut plan, there, here);
    plan
}

fn plan_network_imports(plan: &mut ImportPlan, there: &SwarmInventory, here: &SwarmInventory) {
    let present: BTreeMap<String, &Network> =
        here.networks.iter().map(|network| (network.name.clone(), network)).collect();
    let taken: Vec<IpNet> = here.networks.iter().flat_map(network_subnets).collect();
    for network in there.networks.iter().filter(|network| network.scope == "swarm" && !network.ingress) {
        let name = network.name.clone();
        if network.driver != "overlay" {
            let driver = &network.driver;
            plan.left.push(format!("network {name}: there are no networks of the driver {driver} for a whole swarm"));
            continue;
        }
        if let Some(old) = present.get(&name) {
            plan.record_comparison_with_existing_object(
                "network",
                &name,
                &json!(network_spec(old)),
                &json!(network_spec(network)),
            );
            continue;
        }
        let mut body = network_spec(network);
        body.name.clone_from(&name);
        let overlaps = |subnet: &IpNet| taken.iter().any(|other| other.contains(subnet) || subnet.contains(other));
        let clash = network_subnets(network).into_iter().find(overlaps);
        let note = match clash {
            Some(subnet) => format!("{subnet} is in use here: it gets another subnet"),
            None => {
                body.ipam = Some(Ipam { driver: "default".into(), options: None, config: network.ipam.config.clone() });
                String::new()
            }
        };
        plan.add_create_step("network", &name, note, json!(body));
    }
}

fn network_subnets(network: &Network) -> Vec<IpNet> {
    network.ipam.config.iter().filter_map(|config| config.subnet.parse().ok()).collect()
}

/// Returns a network's settings without its addresses, because those may differ between the two swarms.
fn network_spec(network: &Network) -> NetworkCreateRequest {
    let mut options = network.options.clone().unwrap_or_default();
    options.remove(VXLAN_OPTION);
    NetworkCreateRequest {
        driver: network.driver.clone(),
        attachable: network.attachable,
        internal: network.internal,
        enable_ipv6: Some(network.enable_ipv6),
        options,
        labels: network.labels.clone().unwrap_or_default(),
        ..NetworkCreateRequest::default()
    }
}

fn plan_config_imports(plan: &mut ImportPlan, there: &SwarmInventory, here: &SwarmInventory) {
    for config in &there.configs {
        let name = config.spec.name.clone();
        match here.configs.iter().find(|old| old.spec.name == name) {
            Some(old) => plan.record_comparison_with_existing_object(
                "config",
                &name,
                &without_empty_fields(old.spec_json()),
                &without_empty_fields(config.spec_json()),
            ),
            None => plan.add_create_step("config", &name, "", config.spec_json().clone()),
        }
    }
}

/// Plans which secrets to import. Their data cannot be compared, because neither API returns it. It is read later,
/// through a temporary task that mounts the secrets.
fn plan_secret_imports(plan: &mut ImportPlan, there: &SwarmInventory, here: &SwarmInventory) {
    for secret in &there.secrets {
        let name = secret.spec.name.clone();
        let spec = secret.spec_json();
        if let Some(old) = here.secrets.iter().find(|old| old.spec.name == name) {
            plan.record_comparison_with_existing_object(
                "secret",
                &name,
                &without_empty_fields(old.spec_json()),
                &without_empty_fields(spec),
            );
        } else if let Some(Driver { name: driver, .. }) = &secret.spec.driver {
            plan.left.push(format!("secret {name}: the driver {driver} keeps it, not Docker"));
        } else if secret.spec.templating.is_some() {
            let how = format!("skep secret create --template-driver golang {name} FILE");
            plan.left
                .push(format!("secret {name}: it is a template, and tasks can only read the rendered result: {how}"));
        } else {
            plan.add_create_step("secret", &name, "a task on Docker's side reads it", spec.clone());
        }
    }
}

/// Plans which node labels to copy from Docker's swarm, so that placement constraints keep working. Labels are copied
/// to the node with the same hostname.
fn plan_node_label_imports(plan: &mut ImportPlan, there: &SwarmInventory, here: &SwarmInventory) {
    for node in there.nodes.iter().filter(|node| !node.spec.labels.is_empty()) {
        let labels = &node.spec.labels;
        let name = &node.description.hostname;
        let shown: Vec<String> = labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
        let Some(own) = here.nodes.iter().find(|own| own.description.hostname == *name) else {
            plan.left.push(format!("labels of node {name} ({}): it is not in this swarm yet", shown.join(", ")));
            continue;
        };
        let present = &own.spec.labels;
        let mut missing = labels.clone();
        missing.retain(|key, _| !present.contains_key(key));
        let kept: BTreeMap<_, _> = present.iter().filter(|(key, _)| labels.contains_key(*key)).collect();
        if missing.is_empty() {
            plan.record_comparison_with_existing_object("labels of node", name, &json!(kept), &json!(labels));
        } else {
            let added = AddedNodeLabels { node_id: own.id.clone(), labels: missing };
            plan.add_create_step("labels of node", name, shown.join(", "), json!(added));
        }
    }
}

fn plan_service_imports(plan: &mut ImportPlan, there: &SwarmInventory, here: &SwarmInventory) {
    for service in &there.services {
        let name = service.spec.name.clone();
        let spec = without_swarm_specific_fields(service.editable_spec(), &there.networks);
        if service.spec.task_template.plugin_spec.is_some() {
            plan.left.push(format!("service {name}: it installs a plugin: skep plugin install"));
            continue;
        }
        if service.spec.mode.is_job() {
            plan.left.push(format!("service {name}: it is a job, which would run again"));
            continue;
        }
        match here.services.iter().find(|old| old.spec.name == name) {
            Some(old) => {
                let old = normalize_spec(&without_swarm_specific_fields(old.editable_spec(), &here.networks));
                plan.record_comparison_with_existing_object("service", &name, &old, &normalize_spec(&spec));
            }
            None => {
                plan.left.extend(migration_notes(&name, &service.spec));
                plan.add_create_step("service", &name, describe_task_count(&service.spec), spec);
            }
        }
    }
}

fn describe_task_count(spec: &ServiceSpec) -> String {
    match spec.mode.replicated.as_ref().and_then(|replicated| replicated.replicas) {
        Some(1) => "1 task".into(),
        Some(count) => format!("{count} tasks"),
        None => "a task on each node".into(),
    }
}

/// Makes a service spec portable between swarms: replaces object IDs with names and removes `ForceUpdate`.
fn without_swarm_specific_fields(mut spec: Lossless<ServiceSpec>, networks: &[Network]) -> Value {
    spec.task_template.force_update = 0;
    // Older services list their networks outside the task template.
    let outer = std::mem::take(&mut spec.networks);
    if spec.task_template.networks.is_empty() {
        spec.task_template.networks = outer;
    }
    spec.edit_entries(|spec| replace_ids_with_names(spec, networks));
    without_empty_fields(&spec.to_json())
}

fn replace_ids_with_names(spec: &mut ServiceSpec, networks: &[Network]) {
    for attachment in &mut spec.task_template.networks {
        if let Some(network) = networks.iter().find(|network| network.id == attachment.target) {
            attachment.target.clone_from(&network.name);
        }
    }
    for secret in &mut spec.container_mut().secrets {
        secret.secret_id.clear();
    }
    for config in &mut spec.container_mut().configs {
        config.config_id.clear();
    }
}

/// Lists the settings of a service that depend on Docker or on the old swarm's machines, each with advice for the user.
fn migration_notes(name: &str, spec: &ServiceSpec) -> Vec<String> {
    let mut lines = Vec::new();
    let task = &spec.task_template;
    for mount in task.mounts() {
        let source = &mount.source;
        let driver = mount.volume_options.as_ref().and_then(|options| options.driver_config.as_ref());
        let driver = driver.map_or("", |driver| &driver.name);
        match mount.kind.as_str() {
            "bind" => lines.push(format!("service {name}: {source} has to be there on the nodes")),
            "volume" if !matches!(driver, "" | "local") => {
                lines.push(format!("service {name}: its volume {source} needs the plugin {driver} on the nodes"));
            }
            "volume" if !source.is_empty() => {
                let how = "'skep import-docker' copies it on each machine";
                lines.push(format!("service {name}: the data of its volume {source}: {how}"));
            }
            _ => {}
        }
    }
    for constraint in task.constraints() {
        if constraint.trim_start().to_ascii_lowercase().starts_with("node.id") {
            let how = format!("skep service update --constraint-rm \"{constraint}\" {name}");
            lines.push(format!("service {name}: the node of its constraint {constraint} has another id here: {how}"));
        }
    }
    let log = task.log_driver.as_ref().map_or("", |driver| &driver.name);
    if !log.is_empty() && !LOG_DRIVERS.contains(&log) {
        lines.push(format!("service {name}: there is no log driver {log}: skep service update --log-driver"));
    }
    lines
}
