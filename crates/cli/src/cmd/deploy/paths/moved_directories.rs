//! Looks whether a server's directory has been moved or copied, when a deploy changes its path or its node.

use super::Deployed;
use super::carry_over::bytes_at_source;
use super::transfers::Transfer;
use crate::cmd::stack::list_objects::DeployedService;
use crate::cmd::stack::started_tasks::{fetch_tasks, last_started_tasks};
use crate::{Client, CommandResult};
use skep_api_types::mount::Mount;
use skep_api_types::node::Node;
use skep_api_types::service::ServiceSpec;
use skep_compose::Stack;
use skep_model::bind_mounts::{may_hold_data, names_a_node};
use skep_rollout::specs::data_protection::host_path_of;
use std::collections::BTreeSet;
use std::path::Path;

/// Describes a service that a new constraint would take from a server's directory with data to an empty one.
pub(super) async fn find_move_to_empty_directory(
    client: &Client,
    stack: &Stack,
    deployed: &Deployed,
) -> CommandResult<Option<String>> {
    for service in &stack.services {
        let Some(old) = deployed.get(&service.name) else { continue };
        let Some(named) = newly_named_node(&old.spec, &service.spec) else { continue };
        let directories = &written_directories(&old.spec) & &written_directories(&service.spec);
        if directories.is_empty() {
            continue;
        }
        let nodes: Vec<Node> = client.get_decoded("/nodes").await?;
        let used = fetch_used_nodes(client, old).await?;
        let is_named = |node: &&Node| node.id == named || node.description.hostname.eq_ignore_ascii_case(named);
        let from = nodes.iter().find(|node| used.contains(&node.id) && !is_named(node));
        let Some((from, to)) = from.zip(nodes.iter().find(is_named)) else { continue };
        for directory in directories {
            if has_files(client, &from.id, directory).await? && !has_files(client, &to.id, directory).await? {
                return Ok(Some(format!(
                    "Service {} would start empty on node {}, while its data stays in {directory} of node {}. To go \
                     on with that data, stop the service and copy the directory first.",
                    service.name, to.description.hostname, from.description.hostname
                )));
            }
        }
    }
    Ok(None)
}

/// Whether the user has moved the directory of `old` to that of `new`, on every node of `service`.
pub(super) async fn has_data_moved(
    client: &Client,
    service: Option<&DeployedService>,
    old: &Mount,
    new: &Mount,
) -> CommandResult<bool> {
    let (Some(service), Some(from), Some(to)) = (service, host_path_of(old), host_path_of(new)) else {
        return Ok(false);
    };
    let nodes = fetch_used_nodes(client, service).await?;
    for node in &nodes {
        if has_files(client, node, from).await? || !has_files(client, node, to).await? {
            return Ok(false);
        }
    }
    Ok(!nodes.is_empty())
}

/// Returns the name or id in a constraint that only `new` has.
fn newly_named_node<'a>(old: &ServiceSpec, new: &'a ServiceSpec) -> Option<&'a str> {
    let mut added = new.task_template.constraints().iter().filter(|it| !old.task_template.constraints().contains(it));
    Some(added.find(|constraint| names_a_node(constraint))?.split_once("==")?.1.trim())
}

fn written_directories(spec: &ServiceSpec) -> BTreeSet<&str> {
    let written = spec.task_template.mounts().iter().filter(|mount| !mount.read_only);
    written.filter_map(host_path_of).filter(|path| may_hold_data(Path::new(path))).collect()
}

/// Returns the ids of the nodes on which the replicas have last run.
async fn fetch_used_nodes(client: &Client, service: &DeployedService) -> CommandResult<BTreeSet<String>> {
    let tasks = last_started_tasks(fetch_tasks(client, &service.id).await?);
    Ok(tasks.into_values().map(|task| task.node_id).collect())
}

async fn has_files(client: &Client, node_id: &str, directory: &str) -> CommandResult<bool> {
    // Measuring involves no volume, but the route needs a name.
    let source =
        Transfer { node_id: node_id.into(), source: directory.into(), volume: "none".into(), ..Transfer::default() };
    Ok(bytes_at_source(client, &source).await? > 0)
}
