//! Names the present node of a service before a release first moves it away from a server's directory. A rollback only
//! restores the earlier constraints, so without one it would start the earlier version on the new node, without its data.

use super::moved_directories::{has_name, named_node, newly_named_node};
use crate::cmd::stack::list_objects::{DeployedService, fetch_services_by_name};
use crate::cmd::stack::release::early_edits::{edit_service, is_rerun_by_update, require_no_release_in_progress};
use crate::cmd::stack::server_directories::{fetch_used_nodes, measure_directory};
use crate::flags::stack::ProjectDeployFlags;
use crate::{Client, CommandResult};
use skep_api_types::node::Node;
use skep_api_types::service::ServiceSpec;
use skep_compose::Stack;
use skep_model::bind_mounts::{BIND_MOUNTS_LABEL, STAY};
use skep_rollout::specs::data_protection::data_directories;

pub(in crate::cmd::deploy) async fn keep_way_back(
    client: &Client,
    name: &str,
    stack: &Stack,
    flags: &ProjectDeployFlags,
) -> CommandResult {
    let mut services = Vec::from_iter(stack.services.iter().map(|service| &*service.spec));
    services.retain(|spec| named_node(spec).is_some() && data_directories(spec).all().next().is_some());
    if flags.rollout.diff || services.is_empty() {
        return Ok(());
    }
    let deployed = fetch_services_by_name(client, name).await?;
    for new in services {
        let Some(old) = deployed.get(&new.name).filter(|old| can_take_constraint(old)) else { continue };
        let Some(node) = find_node_to_leave(client, old, new).await? else { continue };
        if node.status.state != "ready" || !has_files(client, &node, &old.spec, new).await? {
            continue;
        }
        require_no_release_in_progress(client, name).await?;
        let constraint = format!("node.hostname=={}", node.description.hostname);
        println!("Service {} gets the constraint {constraint}, to return to its data if the move fails", new.name);
        // Its tasks meet the constraint, and so are not replaced.
        edit_service(client, old, |spec| {
            spec.placement_mut().constraints.push(constraint.clone());
            Ok(())
        })
        .await?;
    }
    Ok(())
}

/// Whether a service has no constraint for its node, and stays there anyway. A standby needs another node, and an
/// unfinished update needs its previous spec.
fn can_take_constraint(service: &DeployedService) -> bool {
    let labels = &service.spec.labels;
    service.spec.mode.replicated.is_some()
        && named_node(&service.spec).is_none()
        && labels.get(BIND_MOUNTS_LABEL).is_some_and(|value| value == STAY)
        && !labels.contains_key(skep_settings::STANDBY)
        && !is_rerun_by_update(service)
        && matches!(service.update_state(), "" | "completed" | "rollback_completed")
}

/// Returns the only node of a service, if `new` names another.
async fn find_node_to_leave(client: &Client, old: &DeployedService, new: &ServiceSpec) -> CommandResult<Option<Node>> {
    let Some(named) = newly_named_node(&old.spec, new) else { return Ok(None) };
    let used = fetch_used_nodes(client, old).await?;
    let nodes: Vec<Node> = client.get_decoded("/nodes").await?;
    Ok(nodes.into_iter().find(|node| used.len() == 1 && used.contains(&node.id) && !has_name(node, named)))
}

/// Whether `node` has files in a directory that both specs mount.
async fn has_files(client: &Client, node: &Node, old: &ServiceSpec, new: &ServiceSpec) -> CommandResult<bool> {
    let kept = data_directories(new);
    for directory in data_directories(old).all().filter(|directory| kept.overlaps(directory)) {
        if measure_directory(client, &node.id, directory).await?.is_some_and(|bytes| bytes > 0) {
            return Ok(true);
        }
    }
    Ok(false)
}
