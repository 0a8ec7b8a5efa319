//! Creates a project's networks and volumes, and recreates those whose definition has changed.

use super::container_plan::{NetworkPlan, PlannedContainerStep, ServiceContainerPlan};
use super::network_volume_plan::{self, NetworkOrVolumeAction};
use super::observed_containers::ProjectContainer;
use super::stop_and_remove::with_error_context;
use super::{ProjectContext, config_hash, create_request, labels, progress, shutdown};
use crate::client::{build_query_string, encode_path_segment};
use crate::{CommandError, CommandResult};
use serde_json::json;
use skep_api_types::container::ContainerDetails;
use skep_api_types::network::Network;
use skep_api_types::volume::VolumeList;
use skep_compose::{LocalService, SingleHostNetwork, SingleHostVolume};
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;

/// The networks and volumes that the selected services use, each with the action planned for it.
pub(super) struct NetworkAndVolumePlan<'a> {
    networks: Vec<PlannedNetworkOrVolume<'a, SingleHostNetwork>>,
    volumes: Vec<PlannedNetworkOrVolume<'a, SingleHostVolume>>,
    /// Existing networks that are obsolete because the compose files now give them a different name.
    outdated: Vec<NetworkRenamedInComposeFile>,
}

/// An existing project network to which the compose files now give a different name.
struct NetworkRenamedInComposeFile {
    id: String,
    name: String,
    /// The network's new name.
    present: String,
}

struct PlannedNetworkOrVolume<'a, T> {
    spec: &'a T,
    fate: NetworkOrVolumeAction,
    /// The hash of the network's or volume's definition in the compose files, used to detect changes.
    hash: String,
    /// The ID of the existing network or volume, or empty if it does not exist.
    id: String,
}

impl NetworkAndVolumePlan<'_> {
    /// Returns whether the network `name` will be kept, created, recreated or renamed. Returns `None` if it is not in
    /// this plan, or is kept but has no known ID.
    pub(super) fn planned_change_for_network(&self, name: &str) -> Option<NetworkPlan> {
        let found = self.networks.iter().find(|one| one.spec.name == name)?;
        match found.fate {
            NetworkOrVolumeAction::Changed => Some(NetworkPlan::Renewed),
            NetworkOrVolumeAction::Made => {
                let previous = self.outdated.iter().find(|one| one.present == name);
                Some(previous.map_or(NetworkPlan::Missing, |previous| NetworkPlan::Renamed(previous.name.clone())))
            }
            NetworkOrVolumeAction::Stays if found.id.is_empty() => None,
            NetworkOrVolumeAction::Stays => Some(NetworkPlan::Present(found.id.clone())),
        }
    }

    pub(super) fn volumes_to_recreate(&self) -> BTreeSet<String> {
        self.volumes
            .iter()
            .filter(|one| one.fate == NetworkOrVolumeAction::Changed)
            .map(|one| one.spec.name.clone())
            .collect()
    }

    /// Yields the kind, name and planned action of each network and volume.
    pub(super) fn planned_actions(&self) -> impl Iterator<Item = (&'static str, String, NetworkOrVolumeAction)> {
        let networks = self.networks.iter().map(|one| ("Network", one.spec.name.clone(), one.fate));
        networks.chain(self.volumes.iter().map(|one| ("Volume", one.spec.name.clone(), one.fate)))
    }
}

/// Decides which networks and volumes to create or recreate so that they match the compose files.
///
/// A network or volume whose definition has changed is not recreated while containers outside the `chosen` services use
/// it. Recreating a volume loses its data, so the user is asked first unless `yes` is set.
///
/// # Errors
/// An external network or volume is missing, or the daemon returns an error.
pub(super) async fn plan_networks_and_volumes<'a>(
    context: &'a ProjectContext<'_>,
    seen: &[ProjectContainer],
    chosen: &BTreeSet<String>,
    yes: bool,
) -> CommandResult<NetworkAndVolumePlan<'a>> {
    let services = context.services().iter().filter(|service| chosen.contains(&service.key));
    let mut objects = compare_networks_and_volumes(context, &services.collect::<Vec<_>>()).await?;
    confirm_network_and_volume_recreation(context, &mut objects, seen, chosen, yes).await?;
    Ok(objects)
}

/// Compares the existing networks and volumes with their definitions in the compose files. Only those that `services`
/// use are compared, because the others may be invalid or not exist yet.
async fn compare_networks_and_volumes<'a>(
    context: &'a ProjectContext<'_>,
    services: &[&LocalService],
) -> CommandResult<NetworkAndVolumePlan<'a>> {
    let is_used = |spec: &&SingleHostNetwork| {
        services.iter().any(|service| service.body.networking.endpoints_config.contains_key(&spec.name))
    };
    let mounted: BTreeSet<String> = services
        .iter()
        .flat_map(|service| create_request::named_volumes(&service.body))
        .map(|(name, _)| name)
        .collect();
    let files = context.compose_files()?;
    let definitions = files.project.to_compose_config_json();
    let present: Vec<Network> = context.client.get_decoded("/networks").await?;
    let mut networks = Vec::new();
    let mut outdated = Vec::new();
    for spec in files.local.networks.iter().filter(is_used) {
        let found = present.iter().find(|one| one.name == spec.name);
        let definition = &definitions["networks"][&spec.key];
        // A worker lists an attachable overlay only while it has a container on it. If the network does not exist, the
        // creation of the container fails instead.
        let fate = if spec.body.is_none() && found.is_none() && is_swarm_worker(context).await? {
            NetworkOrVolumeAction::Stays
        } else {
            network_volume_plan::choose_network_action(spec, definition, found)?
        };
        let id = found.map(|found| found.id.clone()).unwrap_or_default();
        let renamed = present.iter().filter(|one| {
            let label = |name: &str| network_volume_plan::label_or_empty(one.labels.as_ref(), name);
            one.name != spec.name
                && label(labels::PROJECT) == context.project_name()
                && label(labels::NETWORK) == spec.key
        });
        outdated.extend(renamed.map(|one| NetworkRenamedInComposeFile {
            id: one.id.clone(),
            name: one.name.clone(),
            present: spec.name.clone(),
        }));
        networks.push(PlannedNetworkOrVolume { spec, fate, hash: config_hash::hash_network(definition), id });
        if let Some(found) = found.filter(|_| spec.body.is_some()) {
            warn_if_not_project_owned("network", &spec.name, found.labels.as_ref(), context.project_name());
        }
    }
    let present: VolumeList = context.client.get_decoded("/volumes").await?;
    let mut volumes = Vec::new();
    for spec in files.local.volumes.iter().filter(|spec| mounted.contains(&spec.name)) {
        let found = present.volumes.iter().find(|one| one.name == spec.name);
        let definition = &definitions["volumes"][&spec.key];
        let fate = network_volume_plan::choose_volume_action(spec, definition, found)?;
        volumes.push(PlannedNetworkOrVolume {
            spec,
            fate,
            hash: config_hash::hash_volume(definition),
            id: String::new(),
        });
        if let Some(found) = found.filter(|_| spec.body.is_some()) {
            warn_if_not_project_owned("volume", &spec.name, found.labels.as_ref(), context.project_name());
        }
    }
    Ok(NetworkAndVolumePlan { networks, volumes, outdated })
}

async fn is_swarm_worker(context: &ProjectContext<'_>) -> CommandResult<bool> {
    let info = context.client.fetch_system_info().await?;
    Ok(info.swarm.local_node_state == "active" && !info.swarm.control_available)
}

fn warn_if_not_project_owned(kind: &str, name: &str, found_labels: Option<&BTreeMap<String, String>>, project: &str) {
    let owner = network_volume_plan::label_or_empty(found_labels, labels::PROJECT);
    if owner.is_empty() {
        progress::print_message(&format!(
            "WARNING: {kind} \"{name}\" was not created by compose. Use `external: true` to use an existing {kind}"
        ));
    } else if owner != project {
        progress::print_message(&format!(
            "WARNING: {kind} \"{name}\" was created for project \"{owner}\", not for \"{project}\""
        ));
    }
}

/// Changes the plan so that a network or volume is not recreated if containers outside the `chosen` services use it, or
/// if the user declines to lose the volume's data.
async fn confirm_network_and_volume_recreation(
    context: &ProjectContext<'_>,
    objects: &mut NetworkAndVolumePlan<'_>,
    seen: &[ProjectContainer],
    chosen: &BTreeSet<String>,
    yes: bool,
) -> CommandResult {
    if objects.planned_actions().all(|(.., fate)| fate != NetworkOrVolumeAction::Changed) {
        return Ok(());
    }
    let ours: BTreeSet<&String> =
        seen.iter().filter(|one| !one.one_off && chosen.contains(&one.service)).map(|one| &one.id).collect();
    let rows: Vec<_> =
        context.client.get_decoded(&format!("/containers/json{}", build_query_string(&[("all", "1")]))).await?;
    let others: Vec<ProjectContainer> = super::observed_containers::parse_container_list(&rows)
        .into_iter()
        .filter(|one| !ours.contains(&one.id))
        .collect();
    let users = |uses: &dyn Fn(&ProjectContainer) -> bool| {
        others.iter().filter(|one| uses(one)).map(|one| one.name.clone()).collect::<Vec<_>>().join(", ")
    };
    for one in objects.networks.iter_mut().filter(|one| one.fate == NetworkOrVolumeAction::Changed) {
        let users = users(&|other| other.networks.contains_key(&one.spec.name));
        if !users.is_empty() {
            one.fate = NetworkOrVolumeAction::Stays;
            warn_still_in_use("network", &one.spec.name, &users);
        }
    }
    for one in objects.volumes.iter_mut().filter(|one| one.fate == NetworkOrVolumeAction::Changed) {
        let name = &one.spec.name;
        let users = users(&|other| other.volumes.iter().any(|(volume, _)| volume == name));
        if !users.is_empty() {
            one.fate = NetworkOrVolumeAction::Stays;
            warn_still_in_use("volume", name, &users);
        } else if !yes && (context.is_dry_run() || !confirm_recreate_volume(name)) {
            one.fate = NetworkOrVolumeAction::Stays;
        }
    }
    Ok(())
}

fn warn_still_in_use(kind: &str, name: &str, users: &str) {
    progress::print_message(&format!(
        "WARNING: The definition of {kind} \"{name}\" has changed, but {users} uses it too: it stays as it is. Remove that container, or name its service as well"
    ));
}

/// Asks the user whether a volume may be recreated, losing its data. No answer means no.
fn confirm_recreate_volume(name: &str) -> bool {
    progress::end_live_display();
    eprint!(
        "Volume \"{name}\" exists but doesn't match configuration in compose file. Recreate (data will be lost)? [y/N] "
    );
    // If stderr is closed, the prompt is lost but the reply can still be read.
    let _ = std::io::stderr().flush();
    let mut response = String::new();
    let is_read = std::io::stdin().read_line(&mut response).is_ok();
    if !response.ends_with('\n') {
        eprintln!();
    }
    is_read && matches!(response.trim().to_ascii_lowercase().as_str(), "y" | "yes" | "1" | "t" | "true")
}

/// Inspect data, by ID, of containers that had to be removed before their replacements were created.
pub(super) type RemovedContainerInspectData = BTreeMap<String, ContainerDetails>;

/// Creates missing networks and volumes, and recreates those whose definition has changed.
///
/// Containers that use a recreated network or volume, or that are planned to restart, are stopped first. Containers
/// that mount a recreated volume are also removed, and their `inspect` output is returned.
///
/// # Errors
/// The daemon returns an error.
pub(super) async fn create_networks_and_volumes(
    context: &ProjectContext<'_>,
    objects: &NetworkAndVolumePlan<'_>,
    works: &[ServiceContainerPlan],
    seen: &[ProjectContainer],
    timeout: Option<i64>,
) -> CommandResult<RemovedContainerInspectData> {
    let steps = || works.iter().flat_map(|work| &work.steps);
    let restarts = |one: &ProjectContainer| {
        steps().any(|step| matches!(step, PlannedContainerStep::Restart { id, .. } if *id == one.id))
    };
    let networks: Vec<&PlannedNetworkOrVolume<'_, SingleHostNetwork>> =
        objects.networks.iter().filter(|one| one.fate == NetworkOrVolumeAction::Changed).collect();
    let volumes = objects.volumes_to_recreate();
    let connected =
        |one: &ProjectContainer| networks.iter().any(|network| one.networks.contains_key(&network.spec.name));
    let mounts = |one: &ProjectContainer| one.volumes.iter().any(|(name, _)| volumes.contains(name));
    let down: Vec<ProjectContainer> =
        seen.iter().filter(|one| restarts(one) || connected(one) || mounts(one)).cloned().collect();
    shutdown::stop_containers(context, &down, timeout).await?;
    let mut previous = RemovedContainerInspectData::new();
    for one in down.iter().filter(|one| mounts(one)) {
        previous.insert(one.id.clone(), context.client.get_decoded(&format!("/containers/{}/json", one.id)).await?);
        super::stop_and_remove::remove_container(context.client, &one.id, &one.name, false).await?;
    }
    for network in networks {
        let stays = |one: &&ProjectContainer| {
            !steps()
                .any(|step| matches!(step, PlannedContainerStep::Replace { old: id, .. } | PlannedContainerStep::Remove { id, .. } if *id == one.id))
        };
        let name = &network.spec.name;
        let containers: Vec<&ProjectContainer> =
            down.iter().filter(|one| one.networks.contains_key(name) && !previous.contains_key(&one.id)).collect();
        for one in &containers {
            disconnect_container(context, name, one).await?;
        }
        let removed = context.client.delete(&format!("/networks/{}", encode_path_segment(&network.id))).await;
        with_error_context(removed, || format!("failed to remove network {name}, whose definition has changed"))?;
        create_network(context, network).await?;
        for one in containers.into_iter().filter(stays) {
            connect_container(context, name, one).await?;
        }
    }
    for volume in objects.volumes.iter().filter(|one| one.fate != NetworkOrVolumeAction::Stays) {
        let name = &volume.spec.name;
        if volume.fate == NetworkOrVolumeAction::Changed {
            let removed = context.client.delete(&format!("/volumes/{}", encode_path_segment(name))).await;
            with_error_context(removed, || format!("failed to remove volume {name}, whose definition has changed"))?;
        }
        create_volume(context, volume).await?;
    }
    for network in objects.networks.iter().filter(|one| one.fate == NetworkOrVolumeAction::Made) {
        create_network(context, network).await?;
        let Some(NetworkPlan::Renamed(old)) = objects.planned_change_for_network(&network.spec.name) else { continue };
        for one in down.iter().filter(|one| restarts(one) && one.networks.contains_key(&old)) {
            disconnect_container(context, &old, one).await?;
            connect_container(context, &network.spec.name, one).await?;
        }
    }
    Ok(previous)
}

/// Removes the old networks that remain after a network was renamed in the compose files, unless they are still in use.
///
/// # Errors
/// The daemon is unreachable.
pub(super) async fn remove_renamed_networks(
    context: &ProjectContext<'_>,
    objects: &NetworkAndVolumePlan<'_>,
) -> CommandResult {
    for NetworkRenamedInComposeFile { id, name, .. } in &objects.outdated {
        match context.client.delete(&format!("/networks/{}", encode_path_segment(id))).await {
            Ok(_) => progress::report_status("Network", name, "Removed"),
            // As in `down`, keep a network that is still in use.
            Err(CommandError::Api(_)) => {}
            Err(failure) => return Err(failure),
        }
    }
    Ok(())
}

/// Creates a service's missing networks and volumes, without changing existing ones.
///
/// # Errors
/// An external object is missing, or the daemon returns an error.
pub(super) async fn ensure_networks_and_volumes(context: &ProjectContext<'_>, service: &LocalService) -> CommandResult {
    let objects = compare_networks_and_volumes(context, &[service]).await?;
    for network in objects.networks.iter().filter(|one| one.fate == NetworkOrVolumeAction::Made) {
        create_network(context, network).await?;
    }
    for volume in objects.volumes.iter().filter(|one| one.fate == NetworkOrVolumeAction::Made) {
        create_volume(context, volume).await?;
    }
    Ok(())
}

async fn disconnect_container(context: &ProjectContext<'_>, network: &str, one: &ProjectContainer) -> CommandResult {
    let body = json!({"Container": one.id, "Force": true});
    context.client.post(&format!("/networks/{}/disconnect", encode_path_segment(network)), body).await.map(drop)
}

/// Connects a container to a network with the endpoint settings from the compose files.
async fn connect_container(context: &ProjectContext<'_>, network: &str, one: &ProjectContainer) -> CommandResult {
    let endpoints = context.service(&one.service).map(|service| &service.body.networking.endpoints_config);
    let endpoint = endpoints.and_then(|endpoints| endpoints.get(network));
    let body = json!({"Container": one.id, "EndpointConfig": endpoint});
    let connected = context.client.post(&format!("/networks/{}/connect", encode_path_segment(network)), body).await;
    with_error_context(connected, || format!("failed to attach container {} to network {network}", one.name)).map(drop)
}

async fn create_network(
    context: &ProjectContext<'_>,
    network: &PlannedNetworkOrVolume<'_, SingleHostNetwork>,
) -> CommandResult {
    let (Some(body), name) = (&network.spec.body, &network.spec.name) else { return Ok(()) };
    progress::report_status("Network", name, "Creating");
    let mut body = body.clone();
    body.name.clone_from(name);
    body.check_duplicate = Some(true);
    labels::add_labels(&mut body.labels, &ownership_labels(context, labels::NETWORK, &network.spec.key, &network.hash));
    let made = context.client.post("/networks/create", body).await;
    with_error_context(made, || format!("failed to create network {name}"))?;
    progress::report_status("Network", name, "Created");
    Ok(())
}

async fn create_volume(
    context: &ProjectContext<'_>,
    volume: &PlannedNetworkOrVolume<'_, SingleHostVolume>,
) -> CommandResult {
    let (Some(body), name) = (&volume.spec.body, &volume.spec.name) else { return Ok(()) };
    let shown = format!("\"{name}\"");
    progress::report_status("Volume", &shown, "Creating");
    let mut body = body.clone();
    labels::add_labels(&mut body.labels, &ownership_labels(context, labels::VOLUME, &volume.spec.key, &volume.hash));
    let made = context.client.post("/volumes/create", body).await;
    with_error_context(made, || format!("failed to create volume {name}"))?;
    progress::report_status("Volume", &shown, "Created");
    Ok(())
}

fn ownership_labels(
    context: &ProjectContext<'_>,
    kind: &'static str,
    key: &str,
    hash: &str,
) -> [(&'static str, String); 4] {
    [
        (labels::PROJECT, context.project_name().to_owned()),
        (kind, key.to_owned()),
        (labels::HASH, hash.to_owned()),
        (labels::VERSION, env!("CARGO_PKG_VERSION").to_owned()),
    ]
}
