//! Plans a host import by comparing the objects of two engines. Does no I/O.

use super::HELPER_NAME;
use super::plan::ImportPlan;
use serde_json::{Map, Value, json};
use skep_api_types::Lossless;
use skep_api_types::container::ContainerDetails;
use skep_api_types::container_config::ContainerCreateRequest;
use skep_api_types::host_config::HostConfig;
use skep_api_types::image::ImageSummary;
use skep_api_types::mount::Mount;
use skep_api_types::network::{Ipam, Network, NetworkCreateRequest};
use skep_api_types::network_endpoint::EndpointSettings;
use skep_api_types::volume::{Volume, VolumeCreateRequest};
use skep_rollout::specs::comparison::without_empty_fields;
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
    pub(super) containers: Vec<Lossless<ContainerDetails>>,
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
fn standalone_containers(listing: &HostInventory) -> impl Iterator<Item = &Lossless<ContainerDetails>> {
    listing.containers.iter().filter(|container| label(container, TASK_LABEL).is_none())
}

fn plan_image_imports(plan: &mut ImportPlan, there: &HostInventory, here: &HostInventory) {
    let ids: BTreeSet<String> = here.images.iter().map(|image| image.id.clone()).collect();
    let present: BTreeMap<String, String> =
        here.images.iter().flat_map(|image| image_tags(image).into_iter().map(|tag| (tag, image.id.clone()))).collect();
    let used: BTreeSet<String> = standalone_containers(there).map(|container| container.image.clone()).collect();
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
            plan.add_create_step("image", first, size, json!(new));
        } else if old.is_empty() && used.contains(&id) && !ids.contains(&id) {
            plan.add_create_step("image", &id, size, json!([id]));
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
                &json!(network_spec(old)),
                &json!(network_spec(network)),
            ),
            None => {
                let mut body = network_spec(network);
                body.ipam = Some(Ipam { driver: "default".into(), options: None, config: network.ipam.config.clone() });
                plan.add_create_step("network", &name, "", json!(body));
            }
        }
    }
}

fn network_spec(network: &Network) -> NetworkCreateRequest {
    NetworkCreateRequest {
        name: network.name.clone(),
        driver: network.driver.clone(),
        internal: network.internal,
        enable_ipv6: Some(network.enable_ipv6),
        options: network.options.clone().unwrap_or_default(),
        labels: network.labels.clone().unwrap_or_default(),
        ..NetworkCreateRequest::default()
    }
}

fn plan_volume_imports(plan: &mut ImportPlan, there: &HostInventory, here: &HostInventory) {
    let present: BTreeMap<String, &Volume> = here.volumes.iter().map(|volume| (volume.name.clone(), volume)).collect();
    let mounts = standalone_containers(there).flat_map(|container| &container.mounts);
    let used: BTreeSet<String> = mounts.map(|mount| mount.name.clone()).collect();
    let running: BTreeSet<String> = standalone_containers(there)
        .filter(|container| container.state.running)
        .flat_map(|container| &container.mounts)
        .map(|mount| mount.name.clone())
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
            plan.add_create_step("volume", &name, note, volume_spec(volume));
        } else {
            plan.left.push(format!("volume {name}: it needs the plugin {driver}: skep plugin install {driver}"));
        }
    }
}

fn volume_spec(volume: &Volume) -> Value {
    json!(VolumeCreateRequest {
        name: volume.name.clone(),
        driver: volume.driver.clone(),
        driver_opts: volume.options.clone().unwrap_or_default(),
        labels: volume.labels.clone().unwrap_or_default(),
        cluster_volume_spec: None
    })
}

fn plan_container_imports(plan: &mut ImportPlan, there: &HostInventory, here: &HostInventory) {
    let name = |container: &ContainerDetails| container.name.trim_start_matches('/').to_owned();
    let present: BTreeMap<String, &Lossless<ContainerDetails>> =
        here.containers.iter().map(|container| (name(container), container)).collect();
    let names: BTreeMap<String, String> =
        there.containers.iter().map(|container| (container.id.clone(), name(container))).collect();
    // Containers that share another's namespaces must be created after it.
    let mut own: Vec<&Lossless<ContainerDetails>> = standalone_containers(there).collect();
    own.sort_by_key(|container| (depends_on_container(container), container.created.clone()));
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
        let project = label(container, "com.docker.compose.project").map_or("", String::as_str);
        let note = if project.is_empty() { String::new() } else { format!("of the project {project}") };
        plan.add_create_step("container", &name, note, body);
    }
    if standalone_containers(there).next().is_some() {
        let how = "'docker commit' makes an image of one that matters";
        plan.left.push(format!("what containers changed in their own files, outside of volumes: {how}"));
    }
}

fn depends_on_container(container: &ContainerDetails) -> bool {
    let host = &container.host_config;
    host.namespace_modes().iter().any(|mode| mode.starts_with("container:"))
        || host.volumes_from.iter().chain(&host.links).any(|list| !list.is_empty())
}

fn label<'a>(container: &'a ContainerDetails, name: &str) -> Option<&'a String> {
    container.config.labels.as_ref()?.get(name)
}

/// Returns the create request that reproduces `container`, given as Docker's `inspect` output. `names` maps container
/// IDs to names, for rewriting references to other containers.
fn container_create_body(container: &Lossless<ContainerDetails>, names: &BTreeMap<String, String>) -> Value {
    let short = &container.id[..container.id.len().min(SHORT_ID_LENGTH)];
    let mut body = container.to_create_request();
    let ContainerCreateRequest { config, host_config: host, networking } = &mut *body;
    let shares_network = host.network_mode.starts_with("container:");
    // A container that shares a namespace gets its hostname and ports from the owner.
    if shares_network || !host.uts_mode.is_empty() || config.hostname == short {
        config.hostname.clear();
    }
    if shares_network {
        config.exposed_ports.clear();
    }
    for mode in host.namespace_modes_mut() {
        if let Some(other) = mode.strip_prefix("container:").and_then(|id| names.get(id)) {
            *mode = format!("container:{other}");
        }
    }
    host.container_id_file.clear();
    host.runtime.clear();
    host.cgroup_parent.clear();
    add_anonymous_volumes(container, host);
    for (name, interface) in &container.network_settings.networks {
        let endpoint = EndpointSettings {
            ipam_config: interface.ipam_config.clone(),
            aliases: Some(interface.aliases.iter().flatten().filter(|alias| *alias != short).cloned().collect()),
            driver_opts: interface.driver_opts.clone(),
            ..EndpointSettings::default()
        };
        networking.endpoints_config.insert(name.clone(), Some(endpoint));
    }
    without_empty_fields(&body.to_json())
}

/// Mounts the anonymous volumes that the container's image defines by their generated names, so that the imported
/// container keeps their data.
fn add_anonymous_volumes(container: &ContainerDetails, host: &mut HostConfig) {
    let mut asked: BTreeSet<String> = host.mounts.iter().map(|mount| mount.target.clone()).collect();
    for bind in host.binds.iter().flatten() {
        asked.extend(bind.split(':').nth(1).map(str::to_owned));
    }
    for mount in &container.mounts {
        if mount.kind == "volume" && !asked.contains(&mount.destination) {
            host.mounts.push(Mount::new("volume", &mount.name, &mount.destination));
        }
    }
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
