//! Plans a host import by comparing the objects of two engines. Does no I/O.

use super::plan::ImportPlan;
use super::{HELPER_NAME, array_items};
use crate::cmd::stack::spec_comparison::without_empty_fields;
use crate::table_cell::format_cell;
use serde_json::{Map, Value, json};
use skep_api_types::image::ImageSummary;
use skep_api_types::network::Network;
use skep_api_types::volume::Volume;
use skep_units::size;
use std::collections::{BTreeMap, BTreeSet};

/// Networks that every engine creates itself.
const PREDEFINED: [&str; 5] = ["bridge", "host", "none", "docker_gwbridge", "ingress"];
/// The placeholder tag of an untagged image.
const NO_TAG: &str = "<none>:<none>";
const TASK_LABEL: &str = "com.docker.swarm.task.id";
/// Length of the short container ID, which is the default hostname.
const SHORT_ID_LENGTH: usize = 12;
/// Length of an anonymous volume's generated name.
const ANONYMOUS_NAME_LENGTH: usize = 64;

/// The objects of one engine as the API lists them. Containers are in `inspect` format.
#[derive(Debug, Clone, Default)]
pub(super) struct HostInventory {
    pub(super) images: Vec<ImageSummary>,
    /// The volumes with their sizes.
    pub(super) volumes: Vec<Volume>,
    pub(super) networks: Vec<Network>,
    pub(super) containers: Vec<Value>,
}

/// Plans which objects of the Docker host (`there`) to create in this daemon (`here`), dependencies first.
pub(super) fn plan_host_import(there: &HostInventory, here: &HostInventory) -> ImportPlan {
    let mut plan = ImportPlan::default();
    plan_image_imports(&mut plan, there, here);
    plan_network_imports(&mut plan, there, here);
    plan_volume_imports(&mut plan, there, here);
    plan_container_imports(&mut plan, there, here);
    plan
}

fn image_tags(image: &ImageSummary) -> Vec<String> {
    image.repo_tags.iter().filter(|tag| *tag != NO_TAG && !tag.starts_with(HELPER_NAME)).cloned().collect()
}

/// Yields the containers that do not belong to a swarm task. Task containers are skipped because importing their
/// services recreates them.
fn standalone_containers(listing: &HostInventory) -> impl Iterator<Item = &Value> {
    listing.containers.iter().filter(|container| container["Config"]["Labels"][TASK_LABEL].is_null())
}

fn plan_image_imports(plan: &mut ImportPlan, there: &HostInventory, here: &HostInventory) {
    let ids: BTreeSet<String> = here.images.iter().map(|image| image.id.clone()).collect();
    let present: BTreeMap<String, String> =
        here.images.iter().flat_map(|image| image_tags(image).into_iter().map(|tag| (tag, image.id.clone()))).collect();
    let used: BTreeSet<String> =
        standalone_containers(there).map(|container| format_cell(&container["Image"])).collect();
    for image in &there.images {
        let id = image.id.clone();
        let (old, new): (Vec<String>, Vec<String>) =
            image_tags(image).into_iter().partition(|tag| present.contains_key(tag));
        for tag in &old {
            let is_same = present.get(tag) == Some(&id);
            let to = if is_same { &mut plan.same } else { &mut plan.differing };
            to.push(format!("image {tag}"));
        }
        let size = size::format_decimal(image.size as f64);
        if let Some(first) = new.first() {
            plan.add_create_step("image", first, size, json!({ "Names": new }));
        } else if old.is_empty() && used.contains(&id) && !ids.contains(&id) {
            plan.add_create_step("image", &id, size, json!({ "Names": [id] }));
        }
    }
}

fn plan_network_imports(plan: &mut ImportPlan, there: &HostInventory, here: &HostInventory) {
    let present: BTreeMap<String, &Network> =
        here.networks.iter().map(|network| (network.name.clone(), network)).collect();
    let is_own = |network: &&Network| network.scope == "local" && !PREDEFINED.iter().any(|name| network.name == *name);
    for network in there.networks.iter().filter(is_own) {
        let name = network.name.clone();
        match present.get(&name) {
            Some(old) => plan.record_comparison_with_existing_object(
                "network",
                &name,
                &network_spec(old),
                &network_spec(network),
            ),
            None => {
                let mut body = network_spec(network);
                body["Name"] = name.clone().into();
                body["IPAM"] = json!({"Driver": "default", "Config": network.ipam.config});
                plan.add_create_step("network", &name, "", body);
            }
        }
    }
}

fn network_spec(network: &Network) -> Value {
    json!({
        "Driver": network.driver, "Internal": network.internal, "EnableIPv6": network.enable_ipv6,
        "Options": network.options.clone().unwrap_or_default(),
        "Labels": network.labels.clone().unwrap_or_default(),
    })
}

fn plan_volume_imports(plan: &mut ImportPlan, there: &HostInventory, here: &HostInventory) {
    let present: BTreeMap<String, &Volume> = here.volumes.iter().map(|volume| (volume.name.clone(), volume)).collect();
    let mounts = standalone_containers(there).flat_map(|container| array_items(&container["Mounts"]));
    let used: BTreeSet<String> = mounts.map(|mount| format_cell(&mount["Name"])).collect();
    let running: BTreeSet<String> = standalone_containers(there)
        .filter(|container| container["State"]["Running"] == true)
        .flat_map(|container| array_items(&container["Mounts"]))
        .map(|mount| format_cell(&mount["Name"]))
        .collect();
    for volume in &there.volumes {
        let name = volume.name.clone();
        let driver = volume.driver.clone();
        let is_anonymous = name.len() == ANONYMOUS_NAME_LENGTH && name.bytes().all(|byte| byte.is_ascii_hexdigit());
        if is_anonymous && !used.contains(&name) {
            continue;
        }
        let bytes = |volume: &Volume| volume.usage_data.as_ref().map_or(-1, |usage| usage.size);
        if let Some(old) = present.get(&name) {
            // Imported services create empty volumes when they start.
            if driver == "local" && bytes(old) == 0 && bytes(volume) > 0 {
                plan.add_create_step("data of volume", &name, "it is empty here", Value::Null);
            } else if bytes(old) != bytes(volume) {
                let size = |volume: &Volume| size::format_decimal(bytes(volume) as f64);
                plan.differing.push(format!("volume {name}: {} here, {} there", size(old), size(volume)));
            } else {
                plan.record_comparison_with_existing_object("volume", &name, &volume_spec(old), &volume_spec(volume));
            }
        } else if driver == "local" {
            let note =
                if running.contains(&name) { "in use there: stop its containers for a consistent copy" } else { "" };
            let mut body = volume_spec(volume);
            body["Name"] = name.clone().into();
            plan.add_create_step("volume", &name, note, body);
        } else {
            plan.left.push(format!("volume {name}: it needs the plugin {driver}: skep plugin install {driver}"));
        }
    }
}

fn volume_spec(volume: &Volume) -> Value {
    json!({
        "Driver": volume.driver, "DriverOpts": volume.options.clone().unwrap_or_default(),
        "Labels": volume.labels.clone().unwrap_or_default(),
    })
}

fn plan_container_imports(plan: &mut ImportPlan, there: &HostInventory, here: &HostInventory) {
    let name = |container: &Value| format_cell(&container["Name"]).trim_start_matches('/').to_owned();
    let present: BTreeMap<String, &Value> =
        here.containers.iter().map(|container| (name(container), container)).collect();
    let names: BTreeMap<String, String> =
        there.containers.iter().map(|container| (format_cell(&container["Id"]), name(container))).collect();
    // Containers that share another's namespaces must be created after it.
    let mut own: Vec<&Value> = standalone_containers(there).collect();
    own.sort_by_key(|container| (depends_on_container(container), format_cell(&container["Created"])));
    for container in own {
        let body = container_create_body(container, &names);
        let name = name(container);
        if let Some(old) = present.get(&name) {
            plan.record_comparison_with_existing_object(
                "container",
                &name,
                &extract_user_specified_fields(&container_create_body(old, &BTreeMap::new())),
                &extract_user_specified_fields(&body),
            );
            continue;
        }
        let project = format_cell(&container["Config"]["Labels"]["com.docker.compose.project"]);
        let note = if project.is_empty() { String::new() } else { format!("of the project {project}") };
        plan.add_create_step("container", &name, note, body);
    }
    if standalone_containers(there).next().is_some() {
        let how = "'docker commit' makes an image of one that matters";
        plan.left.push(format!("what containers changed in their own files, outside of volumes: {how}"));
    }
}

fn depends_on_container(container: &Value) -> bool {
    let host = &container["HostConfig"];
    ["NetworkMode", "PidMode", "IpcMode"].iter().any(|mode| format_cell(&host[*mode]).starts_with("container:"))
        || array_items(&host["VolumesFrom"]).chain(array_items(&host["Links"])).next().is_some()
}

/// Returns the create request that reproduces `container`, given as Docker's `inspect` output. `names` maps container
/// IDs to names, for rewriting references to other containers.
fn container_create_body(container: &Value, names: &BTreeMap<String, String>) -> Value {
    let id = format_cell(&container["Id"]);
    let short = &id[..id.len().min(SHORT_ID_LENGTH)];
    let mut body = container["Config"].clone();
    let mut host = container["HostConfig"].clone();
    let shares_network = format_cell(&host["NetworkMode"]).starts_with("container:");
    // A container that shares a namespace gets its hostname and ports from the owner.
    if shares_network || !format_cell(&host["UTSMode"]).is_empty() || body["Hostname"] == *short {
        body["Hostname"] = Value::Null;
    }
    if shares_network {
        body["ExposedPorts"] = Value::Null;
    }
    for mode in ["NetworkMode", "PidMode", "IpcMode"] {
        let other = format_cell(&host[mode]).strip_prefix("container:").and_then(|id| names.get(id)).cloned();
        if let Some(other) = other {
            host[mode] = format!("container:{other}").into();
        }
    }
    host["ContainerIDFile"] = Value::Null;
    host["Runtime"] = Value::Null;
    host["CgroupParent"] = Value::Null;
    host["Mounts"] = mounts_including_anonymous_volumes(container, &host).into();
    let endpoint = |(name, interface): (&String, &Value)| {
        let aliases: Vec<String> =
            array_items(&interface["Aliases"]).map(format_cell).filter(|alias| alias != short).collect();
        (
            name.clone(),
            json!({"IPAMConfig": interface["IPAMConfig"], "Aliases": aliases, "DriverOpts": interface["DriverOpts"]}),
        )
    };
    let endpoints: Map<String, Value> =
        container["NetworkSettings"]["Networks"].as_object().into_iter().flatten().map(endpoint).collect();
    body["HostConfig"] = host;
    body["NetworkingConfig"] = json!({ "EndpointsConfig": endpoints });
    without_empty_fields(&body)
}

/// Returns the container's explicit mounts plus the anonymous volumes that its image defines. The anonymous volumes are
/// mounted by their generated names, so that the imported container keeps their data.
fn mounts_including_anonymous_volumes(container: &Value, host: &Value) -> Vec<Value> {
    let mut mounts: Vec<Value> = array_items(&host["Mounts"]).cloned().collect();
    let asked: BTreeSet<String> = mounts
        .iter()
        .map(|mount| format_cell(&mount["Target"]))
        .chain(array_items(&host["Binds"]).filter_map(|bind| Some(format_cell(bind).split(':').nth(1)?.to_owned())))
        .collect();
    for mount in array_items(&container["Mounts"]).filter(|mount| mount["Type"] == "volume") {
        if !asked.contains(&format_cell(&mount["Destination"])) {
            mounts.push(json!({"Type": "volume", "Source": mount["Name"], "Target": mount["Destination"]}));
        }
    }
    mounts
}

/// Extracts the settings that the user chose from a create request. Only these can be compared, because Docker and skep
/// fill in the other fields differently.
fn extract_user_specified_fields(body: &Value) -> Value {
    let pick = |from: &Value, names: &[&str]| -> Value {
        names.iter().map(|name| ((*name).to_owned(), from[*name].clone())).collect::<Map<_, _>>().into()
    };
    let config = ["Image", "Cmd", "Entrypoint", "Env", "Labels", "User", "WorkingDir", "Tty"];
    let host = ["Binds", "PortBindings", "RestartPolicy", "Memory", "NanoCpus", "Privileged", "CapAdd", "CapDrop"];
    without_empty_fields(&json!({"Config": pick(body, &config), "HostConfig": pick(&body["HostConfig"], &host)}))
}
