//! Finds what the swarm lacks for a stack, or would refuse, before anything is built.

use crate::client::encode_path_segment;
use crate::cmd::operation::is_unsupported;
use crate::cmd::stack::list_objects::DeployedService;
use crate::{Client, CommandResult};
use ipnet::IpNet;
use serde_json::Value;
use skep_api_types::network::{Ipam, Network, NetworkCreateRequest};
use skep_api_types::paths::stack_path;
use skep_api_types::release::{StackCheckRequest, StackCheckResponse};
use skep_api_types::service::ServiceSpec;
use skep_api_types::volume::VolumeCopy;
use skep_compose::{Error, NAMESPACE_LABEL, Project, Reading, Refusals, Stack};
use skep_model::route_labels::OFF;
use skep_settings::{COMPOSE_KEY_SETTINGS, STANDBY_SETTINGS, ValueType};
use std::collections::BTreeMap;

/// What happens if the nodes have no room for all replicas.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Room {
    /// The release waits, since a node may still come.
    Awaited,
    Required,
}

/// Adds the problems of `stack` to `refusals`.
///
/// # Errors
/// The daemon does not answer.
pub(super) async fn check_stack(
    client: &Client,
    project: &Project,
    stack: &Stack,
    deployed: &BTreeMap<String, DeployedService>,
    room: Room,
    refusals: &mut Refusals,
) -> CommandResult {
    let mut problems = ask_managers(client, project.name(), stack, room).await?;
    if project.reading() == Reading::Compose {
        let present: Vec<Network> = client.get_decoded("/networks").await?;
        for (name, wanted) in &stack.networks {
            problems.networks.extend(find_network_problem(name, wanted, &present).map(|text| (name.clone(), text)));
        }
        for name in stack.external_networks.iter().filter(|name| !["bridge", "host"].contains(&name.as_str())) {
            if !present.iter().any(|network| network.name == *name && network.scope == "swarm") {
                let text = format!(
                    "it is external, and the swarm does not have it: run skep network create -d overlay {name}. If it \
                     exists, an administrator must run skep access share {name} {}",
                    project.name()
                );
                problems.networks.insert(name.clone(), text);
            }
        }
        check_external_volumes(client, project, stack, deployed, refusals).await?;
    }
    check_external_files(client, project, stack, refusals).await?;
    for (kind, problems) in [("network", problems.networks), ("service", problems.services)] {
        for (name, text) in problems {
            match project.position_of(&format!("{kind}s"), &name) {
                Some(position) => refusals.add(position, format!("{kind} {name}"), text),
                None => refusals.add_error(Error::Whole(format!("{kind} {name}: {text}"))),
            }
        }
    }
    Ok(())
}

async fn ask_managers(client: &Client, name: &str, stack: &Stack, room: Room) -> CommandResult<StackCheckResponse> {
    let mut request = StackCheckRequest { requires_room: room == Room::Required, ..StackCheckRequest::default() };
    for (name, network) in &stack.networks {
        request.networks.push(NetworkCreateRequest { name: name.clone(), ..NetworkCreateRequest::clone(network) });
    }
    // A service without an image has been refused already.
    let services = stack.services.iter().filter(|service| !service.image.is_empty());
    request.services.extend(services.map(|service| without_paths(&service.spec)));
    match client.post_decoded(&format!("{}/check", stack_path(name)), &request).await {
        Err(error) if is_unsupported(&error) => Ok(refuse_settings_of_0_5(stack)),
        response => response,
    }
}

/// Leaves out the mounts that may still become volumes or files of the release, and the standby that may need them.
fn without_paths(spec: &ServiceSpec) -> ServiceSpec {
    let mut checked = spec.clone();
    let mounts = &mut checked.container_mut().mounts;
    mounts.retain(|mount| {
        let is_plain = mount.volume_options.as_ref().is_some_and(|options| options.driver_config.is_none());
        mount.kind == "volume" && is_plain
    });
    if mounts.is_empty() || mounts.len() < spec.task_template.mounts().len() {
        checked.labels.retain(|key, _| STANDBY_SETTINGS.iter().all(|setting| setting.label != key));
    }
    checked
}

/// Older managers would store these labels, and ignore them.
fn refuse_settings_of_0_5(stack: &Stack) -> StackCheckResponse {
    let mut problems = StackCheckResponse::default();
    for service in &stack.services {
        if let Some(setting) =
            COMPOSE_KEY_SETTINGS.iter().find(|setting| service.spec.labels.contains_key(setting.label))
        {
            let text =
                format!("the setting {} needs skep 0.5 on every node: upgrade them, or remove it", setting.name());
            problems.services.insert(service.name.clone(), text);
        }
    }
    problems
}

fn find_network_problem(name: &str, wanted: &NetworkCreateRequest, present: &[Network]) -> Option<String> {
    let subnets = wanted.ipam.as_ref().map(subnets_of).unwrap_or_default();
    let Some(old) = present.iter().find(|network| network.name == name) else {
        let gateway = subnets_of(&present.iter().find(|network| network.name == "docker_gwbridge")?.ipam);
        let subnet =
            subnets.iter().find(|own| gateway.iter().any(|other| other.contains(*own) || own.contains(other)))?;
        return Some(format!("subnet {subnet} overlaps docker_gwbridge, which every task is on: choose another one"));
    };
    // The rollout refuses a network that is not the stack's.
    if old.labels.as_ref()?.get(NAMESPACE_LABEL) != wanted.labels.get(NAMESPACE_LABEL) {
        return None;
    }
    if old.scope != "swarm" {
        return Some(format!("an earlier deploy has created it on one node only: run skep network rm {name}"));
    }
    let encrypted = old.options.as_ref().and_then(|options| options.get("encrypted"));
    let changes = [
        ("internal", old.internal != wanted.internal),
        ("enable_ipv6", wanted.enable_ipv6 == Some(true) && !old.enable_ipv6),
        ("subnet", subnets.iter().any(|subnet| !subnets_of(&old.ipam).contains(subnet))),
        ("encrypted", wanted.options.contains_key("encrypted") && encrypted.is_none()),
    ];
    let (key, _) = changes.iter().find(|(_, differs)| *differs)?;
    Some(format!("it exists with another value of {key}, and cannot change: give it a new name in the file"))
}

fn subnets_of(ipam: &Ipam) -> Vec<IpNet> {
    ipam.config.iter().filter_map(|pool| pool.subnet.parse().ok()).collect()
}

/// A node would create a missing volume, and a database would start empty.
async fn check_external_volumes(
    client: &Client,
    project: &Project,
    stack: &Stack,
    deployed: &BTreeMap<String, DeployedService>,
    refusals: &mut Refusals,
) -> CommandResult {
    for (name, position) in project.external_objects("volumes") {
        let mounts_it = |spec: &ServiceSpec| spec.task_template.mounts().iter().any(|mount| mount.source == name);
        let is_new =
            stack.services.iter().any(|new| mounts_it(&new.spec)) && !deployed.values().any(|old| mounts_it(&old.spec));
        if !is_new || name.contains("{{") {
            continue;
        }
        let copies: Vec<VolumeCopy> = client.get_decoded("/skep/volumes").await?;
        // The managers may not have heard yet of a volume that has just been created.
        if copies.iter().all(|copy| copy.name != name) && !exists(client, "volume", &name).await? {
            let advice = format!("correct the name, run skep volume create {name}, or remove external");
            refusals.add(&position, format!("external volume \"{name}\" not found"), advice);
        }
    }
    Ok(())
}

async fn check_external_files(
    client: &Client,
    project: &Project,
    stack: &Stack,
    refusals: &mut Refusals,
) -> CommandResult {
    let mut used = Vec::new();
    for container in stack.services.iter().filter_map(|service| service.spec.task_template.container_spec.as_ref()) {
        used.extend(container.secrets.iter().map(|secret| ("secret", &secret.secret_name)));
        used.extend(container.configs.iter().map(|config| ("config", &config.config_name)));
    }
    for kind in ["secret", "config"] {
        for (name, position) in project.external_objects(&format!("{kind}s")) {
            if used.contains(&(kind, &name)) && !exists(client, kind, &name).await? {
                refusals.add(
                    &position,
                    format!("external {kind} not found: {name}"),
                    format!(
                        "run skep {kind} create {name} FILE; an identity needs skep access give for one that exists"
                    ),
                );
            }
        }
    }
    Ok(())
}

/// Finds the new settings that name a secret or config which neither the swarm nor the files have. The managers refuse
/// those when a service is updated.
pub(super) async fn check_files_in_settings(
    client: &Client,
    stack_name: &str,
    stack: &Stack,
    deployed: &BTreeMap<String, DeployedService>,
    refusals: &mut Refusals,
) -> CommandResult {
    for service in &stack.services {
        let old = deployed.get(&service.name);
        for (key, value) in service.spec.labels.iter().filter(|(_, value)| !["", OFF].contains(&value.as_str())) {
            let (kind, files) = match skep_settings::find(key).map(|setting| setting.value_type) {
                Some(ValueType::Secret) => ("secret", &stack.secrets),
                Some(ValueType::Config) => ("config", &stack.configs),
                _ => continue,
            };
            let mut is_found = old.is_some_and(|old| old.spec.labels.get(key) == Some(value));
            let given = value.trim_start_matches('/');
            for name in [&format!("{stack_name}_{given}"), given] {
                is_found = is_found || files.iter().any(|file| file.name == name) || exists(client, kind, name).await?;
            }
            if !is_found {
                let advice = format!("run skep {kind} create {given} FILE");
                refusals
                    .add_error(Error::Whole(format!("service {}: {kind} not found: {given}: {advice}", service.name)));
            }
        }
    }
    Ok(())
}

async fn exists(client: &Client, kind: &str, name: &str) -> CommandResult<bool> {
    match client.get_decoded::<Value>(&format!("/{kind}s/{}", encode_path_segment(name))).await {
        Err(error) if error.is_not_found() => Ok(false),
        found => found.map(|_| true),
    }
}
