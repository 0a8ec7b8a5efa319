//! Warns when a rollback takes away the constraint that has brought a service to other data on another node. Nothing
//! makes that service return, and its present data may well be the newer.

use crate::cmd::stack::list_objects::DeployedService;
use crate::cmd::stack::server_directories::{fetch_used_nodes, measure_directory, written_directories};
use crate::cmd::volume::swarm_volumes::try_list_volume_copies;
use crate::{Client, CommandResult};
use skep_api_types::node::Node;
use skep_api_types::service::ServiceSpec;
use skep_model::bind_mounts::{ANYWHERE, BIND_MOUNTS_LABEL, names_a_node};
use skep_rollout::specs::data_protection::has_volumes_anywhere;
use std::collections::BTreeSet;

/// Returns a warning if the `restored` spec would leave data on a node that the service has left.
pub(super) async fn find_data_on_earlier_node(
    client: &Client,
    restored: &ServiceSpec,
    present: &DeployedService,
) -> CommandResult<Option<String>> {
    if !lifts_a_constraint(restored, &present.spec) || has_volumes_anywhere(restored) {
        return Ok(None);
    }
    let used = fetch_used_nodes(client, present).await?;
    let found = match find_volume(client, restored, &present.spec, &used).await? {
        None => find_directory(client, restored, &present.spec, &used).await?,
        volume => volume,
    };
    let name = &restored.name;
    Ok(found.map(|data| format!("WARNING: the rollback does not take service {name} back to its earlier data: {data}")))
}

fn lifts_a_constraint(restored: &ServiceSpec, present: &ServiceSpec) -> bool {
    let earlier = restored.task_template.constraints();
    !earlier.iter().any(|constraint| names_a_node(constraint))
        && present.task_template.constraints().iter().any(|constraint| !earlier.contains(constraint))
}

/// Volumes go with their service, unless it has `volumes: anywhere`.
async fn find_volume(
    client: &Client,
    restored: &ServiceSpec,
    present: &ServiceSpec,
    used: &BTreeSet<String>,
) -> CommandResult<Option<String>> {
    if !has_volumes_anywhere(present) {
        return Ok(None);
    }
    let copies = try_list_volume_copies(client).await?.unwrap_or_default();
    let mounts = restored.task_template.mounts();
    let left = copies.iter().filter(|copy| copy.exists() && !used.contains(&copy.node_id())).find(|copy| {
        mounts.iter().any(|mount| mount.kind == "volume" && !mount.read_only && mount.source == copy.name())
    });
    Ok(left.map(|copy| {
        let volume = copy.name();
        let node = copy.node_name();
        format!(
            "node {node} has another copy of volume {volume}. To go on with that one, stop the service and run skep \
             volume use {volume} {node}"
        )
    }))
}

async fn find_directory(
    client: &Client,
    restored: &ServiceSpec,
    present: &ServiceSpec,
    used: &BTreeSet<String>,
) -> CommandResult<Option<String>> {
    let directories = &written_directories(restored) & &written_directories(present);
    if directories.is_empty() || restored.labels.get(BIND_MOUNTS_LABEL).is_some_and(|value| value == ANYWHERE) {
        return Ok(None);
    }
    let nodes: Vec<Node> = client.get_decoded("/nodes").await?;
    for node in nodes.iter().filter(|node| node.status.state == "ready" && !used.contains(&node.id)) {
        for directory in &directories {
            if measure_directory(client, &node.id, directory).await?.is_some_and(|bytes| bytes > 0) {
                let name = &node.description.hostname;
                return Ok(Some(format!(
                    "node {name} also has files in {directory}. To go on with those, without its latest writes, deploy it \
                     with the constraint node.hostname=={name}"
                )));
            }
        }
    }
    Ok(None)
}
