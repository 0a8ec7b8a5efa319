//! Plans a swarm import by comparing the objects of two swarms. Does no I/O.

use super::array_items;
use super::plan::ImportPlan;
use crate::cmd::stack::spec_comparison::{normalize_spec, without_empty_fields};
use crate::table_cell::format_cell;
use ipnet::IpNet;
use serde_json::{Value, json};
use skep_api_types::network::Network;
use skep_api_types::node::Node;
use std::collections::BTreeMap;

/// The network option in which Docker reports an overlay's VXLAN ID.
const VXLAN_OPTION: &str = "com.docker.network.driver.overlay.vxlanid_list";
/// The log drivers that skep supports for tasks.
const LOG_DRIVERS: [&str; 7] = ["json-file", "local", "syslog", "journald", "gelf", "fluentd", "none"];

/// A swarm's objects, as the API lists them.
#[derive(Debug, Clone, Default)]
pub(super) struct SwarmInventory {
    pub(super) networks: Vec<Network>,
    pub(super) configs: Value,
    pub(super) secrets: Value,
    pub(super) services: Value,
    pub(super) nodes: Vec<Node>,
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

fn spec_name(object: &Value) -> String {
    format_cell(&object["Spec"]["Name"])
}

fn index_by_name(objects: &Value) -> BTreeMap<String, &Value> {
    array_items(objects).map(|object| (spec_name(object), object)).collect()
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
            plan.record_comparison_with_existing_object("network", &name, &network_spec(old), &network_spec(network));
            continue;
        }
        let mut body = network_spec(network);
        body["Name"] = name.clone().into();
        let overlaps = |subnet: &IpNet| taken.iter().any(|other| other.contains(subnet) || subnet.contains(other));
        let clash = network_subnets(network).into_iter().find(overlaps);
        let note = match clash {
            Some(subnet) => format!("{subnet} is in use here: it gets another subnet"),
            None => {
                body["IPAM"] = json!({"Driver": "default", "Config": network.ipam.config});
                String::new()
            }
        };
        plan.add_create_step("network", &name, note, body);
    }
}

fn network_subnets(network: &Network) -> Vec<IpNet> {
    network.ipam.config.iter().filter_map(|config| config.subnet.parse().ok()).collect()
}

/// Returns a network's settings without its addresses, because those may differ between the two swarms.
fn network_spec(network: &Network) -> Value {
    let mut options = network.options.clone().unwrap_or_default();
    options.remove(VXLAN_OPTION);
    json!({
        "Driver": network.driver, "Attachable": network.attachable, "Internal": network.internal,
        "EnableIPv6": network.enable_ipv6, "Options": options,
        "Labels": network.labels.clone().unwrap_or_default(),
    })
}

fn plan_config_imports(plan: &mut ImportPlan, there: &SwarmInventory, here: &SwarmInventory) {
    let present = index_by_name(&here.configs);
    for config in array_items(&there.configs) {
        let name = spec_name(config);
        match present.get(&name) {
            Some(old) => plan.record_comparison_with_existing_object(
                "config",
                &name,
                &without_empty_fields(&old["Spec"]),
                &without_empty_fields(&config["Spec"]),
            ),
            None => plan.add_create_step("config", &name, "", config["Spec"].clone()),
        }
    }
}

/// Plans which secrets to import. Their data cannot be compared, because neither API returns it. It is read later,
/// through a temporary task that mounts the secrets.
fn plan_secret_imports(plan: &mut ImportPlan, there: &SwarmInventory, here: &SwarmInventory) {
    let present = index_by_name(&here.secrets);
    for secret in array_items(&there.secrets) {
        let name = spec_name(secret);
        let spec = &secret["Spec"];
        if let Some(old) = present.get(&name) {
            plan.record_comparison_with_existing_object(
                "secret",
                &name,
                &without_empty_fields(&old["Spec"]),
                &without_empty_fields(spec),
            );
        } else if !spec["Driver"].is_null() {
            let driver = format_cell(&spec["Driver"]["Name"]);
            plan.left.push(format!("secret {name}: the driver {driver} keeps it, not Docker"));
        } else if !spec["Templating"].is_null() {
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
        let missing: BTreeMap<_, _> = labels.iter().filter(|(key, _)| !present.contains_key(*key)).collect();
        let kept: BTreeMap<_, _> = present.iter().filter(|(key, _)| labels.contains_key(*key)).collect();
        if missing.is_empty() {
            plan.record_comparison_with_existing_object("labels of node", name, &json!(kept), &json!(labels));
        } else {
            plan.add_create_step("labels of node", name, shown.join(", "), json!({"ID": own.id, "Labels": missing}));
        }
    }
}

fn plan_service_imports(plan: &mut ImportPlan, there: &SwarmInventory, here: &SwarmInventory) {
    let present = index_by_name(&here.services);
    for service in array_items(&there.services) {
        let name = spec_name(service);
        let spec = without_swarm_specific_fields(&service["Spec"], &there.networks);
        if !spec["TaskTemplate"]["PluginSpec"].is_null() {
            plan.left.push(format!("service {name}: it installs a plugin: skep plugin install"));
            continue;
        }
        if !spec["Mode"]["ReplicatedJob"].is_null() || !spec["Mode"]["GlobalJob"].is_null() {
            plan.left.push(format!("service {name}: it is a job, which would run again"));
            continue;
        }
        match present.get(&name) {
            Some(old) => {
                let old = normalize_spec(&without_swarm_specific_fields(&old["Spec"], &here.networks));
                plan.record_comparison_with_existing_object("service", &name, &old, &normalize_spec(&spec));
            }
            None => {
                plan.left.extend(migration_notes(&name, &spec));
                plan.add_create_step("service", &name, describe_task_count(&spec), spec);
            }
        }
    }
}

fn describe_task_count(spec: &Value) -> String {
    match spec["Mode"]["Replicated"]["Replicas"].as_u64() {
        Some(1) => "1 task".into(),
        Some(count) => format!("{count} tasks"),
        None => "a task on each node".into(),
    }
}

/// Makes a service spec portable between swarms: replaces object IDs with names and removes `ForceUpdate`.
fn without_swarm_specific_fields(spec: &Value, networks: &[Network]) -> Value {
    let mut spec = spec.clone();
    let task = &mut spec["TaskTemplate"];
    if let Some(task) = task.as_object_mut() {
        task.remove("ForceUpdate");
    }
    // Older services list their networks outside the task template.
    if task["Networks"].is_null() && !spec["Networks"].is_null() {
        spec["TaskTemplate"]["Networks"] = spec["Networks"].take();
    }
    if let Some(spec) = spec.as_object_mut() {
        spec.remove("Networks");
    }
    let task = &mut spec["TaskTemplate"];
    for network in task["Networks"].as_array_mut().into_iter().flatten() {
        if let Some(found) = networks.iter().find(|found| network["Target"] == found.id) {
            network["Target"] = found.name.clone().into();
        }
    }
    for (kind, id) in [("Secrets", "SecretID"), ("Configs", "ConfigID")] {
        for reference in task["ContainerSpec"][kind].as_array_mut().into_iter().flatten() {
            if let Some(reference) = reference.as_object_mut() {
                reference.remove(id);
            }
        }
    }
    // The mutable indexing above inserted null fields.
    without_empty_fields(&spec)
}

/// Lists the settings of a service that depend on Docker or on the old swarm's machines, each with advice for the user.
fn migration_notes(name: &str, spec: &Value) -> Vec<String> {
    let mut lines = Vec::new();
    let task = &spec["TaskTemplate"];
    for mount in array_items(&task["ContainerSpec"]["Mounts"]) {
        let source = format_cell(&mount["Source"]);
        let driver = format_cell(&mount["VolumeOptions"]["DriverConfig"]["Name"]);
        match mount["Type"].as_str() {
            Some("bind") => lines.push(format!("service {name}: {source} has to be there on the nodes")),
            Some("volume") if !matches!(driver.as_str(), "" | "local") => {
                lines.push(format!("service {name}: its volume {source} needs the plugin {driver} on the nodes"));
            }
            Some("volume") if !source.is_empty() => {
                let how = "'skep import-docker' copies it on each machine";
                lines.push(format!("service {name}: the data of its volume {source}: {how}"));
            }
            _ => {}
        }
    }
    for constraint in array_items(&task["Placement"]["Constraints"]).map(format_cell) {
        if constraint.trim_start().to_ascii_lowercase().starts_with("node.id") {
            let how = format!("skep service update --constraint-rm \"{constraint}\" {name}");
            lines.push(format!("service {name}: the node of its constraint {constraint} has another id here: {how}"));
        }
    }
    let log = format_cell(&task["LogDriver"]["Name"]);
    if !log.is_empty() && !LOG_DRIVERS.contains(&log.as_str()) {
        lines.push(format!("service {name}: there is no log driver {log}: skep service update --log-driver"));
    }
    lines
}
