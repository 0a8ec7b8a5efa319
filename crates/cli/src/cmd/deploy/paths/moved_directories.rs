//! Looks whether a server's directory has been copied, when a deploy takes its service to another node.

use super::{Deployed, predecessors_of};
use crate::cmd::stack::server_directories::{fetch_used_nodes, measure_directory};
use crate::{Client, CommandResult};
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
    let services = stack.services.iter();
    for (service, old) in
        services.flat_map(|new| predecessors_of(&new.name, stack, deployed).map(move |old| (new, old)))
    {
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
            // The earlier node may be down, and that is when people move a service.
            if measure_directory(client, &to.id, directory).await? == Some(0)
                && measure_directory(client, &from.id, directory).await? != Some(0)
            {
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

/// Returns the name or id in a constraint that only `new` has.
fn newly_named_node<'a>(old: &ServiceSpec, new: &'a ServiceSpec) -> Option<&'a str> {
    let mut added = new.task_template.constraints().iter().filter(|it| !old.task_template.constraints().contains(it));
    Some(added.find(|constraint| names_a_node(constraint))?.split_once("==")?.1.trim())
}

fn written_directories(spec: &ServiceSpec) -> BTreeSet<&str> {
    let written = spec.task_template.mounts().iter().filter(|mount| !mount.read_only);
    written.filter_map(host_path_of).filter(|path| may_hold_data(Path::new(path))).collect()
}
