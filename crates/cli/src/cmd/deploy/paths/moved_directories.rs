//! Looks whether a service finds the data of a server's directory on the node that a deploy gives it.

use super::Deployed;
use crate::cmd::operation::is_unsupported;
use crate::cmd::stack::list_objects::{DeployedService, predecessors_of};
use crate::cmd::stack::release::early_edits::is_rerun_by_update;
use crate::cmd::stack::server_directories::{
    fetch_used_nodes, measure_directory, survey_directory, written_directories,
};
use crate::{Client, CommandResult};
use skep_api_types::mount::Mount;
use skep_api_types::node::Node;
use skep_api_types::paths::stack_path;
use skep_api_types::release::{StackCheckRequest, StackCheckResponse};
use skep_api_types::service::ServiceSpec;
use skep_compose::Stack;
use skep_model::bind_mounts::{ANYWHERE, BIND_MOUNTS_LABEL, are_nested, names_a_node};
use skep_os::FileSurvey;
use skep_rollout::specs::data_protection::{has_volumes_anywhere, host_path_of};
use skep_rollout::specs::overlap::share_written_directory;
use skep_settings::STACK_LABEL;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// A copy may get its times from another clock, or from an archive that rounds them.
const COPY_TIME_TOLERANCE_S: i64 = 2;
/// The copy may have writes of its own, so nobody is told to overwrite it.
const REPLACE_COPY: &str = "rename the present copy and make a new one";

/// Describes a service that a new constraint would take from a server's directory with data to an empty one, or to a
/// copy that lacks its latest writes.
pub(super) async fn find_move_away_from_data(
    client: &Client,
    stack: &Stack,
    deployed: &Deployed,
) -> CommandResult<Option<String>> {
    for service in &stack.services {
        for old in predecessors_of(&service.name, stack, deployed) {
            if let Some(problem) = check_move(client, old, &service.spec, deployed).await? {
                return Ok(Some(problem));
            }
        }
        if !deployed.contains_key(&service.name)
            && let Some(problem) = check_return(client, &service.spec).await?
        {
            return Ok(Some(problem));
        }
    }
    if deployed.is_empty() { find_start_away_from_data(client, stack).await } else { Ok(None) }
}

/// Where a service has left the data of its directories.
struct Origin<'a> {
    service: &'a str,
    directories: BTreeSet<&'a str>,
    /// The ids or names of its nodes.
    nodes: Vec<&'a str>,
    /// Whether any other node with files counts too.
    may_be_anywhere: bool,
    is_writing: bool,
}

async fn check_move(
    client: &Client,
    old: &DeployedService,
    new: &ServiceSpec,
    deployed: &Deployed,
) -> CommandResult<Option<String>> {
    let directories = continued_directories(&old.spec, new);
    let Some(named) = newly_named_node(&old.spec, new).filter(|_| !directories.is_empty()) else { return Ok(None) };
    let nodes: Vec<Node> = client.get_decoded("/nodes").await?;
    let Some(to) = nodes.iter().find(|node| has_name(node, named)) else { return Ok(None) };
    let mut used = fetch_used_nodes(client, old).await?;
    used.retain(|id| nodes.iter().any(|node| node.id == *id));
    // After a restore of the swarm, the last task may be from before a move, and the named node has the newer data.
    let is_running = old.status.as_ref().is_some_and(|counts| counts.running_tasks > 0);
    let origin = Origin {
        service: &old.spec.name,
        directories,
        // No task tells the node of a service that is stopped, or whose node has joined again under a new id.
        nodes: if used.is_empty() { own_node_names(old, &nodes) } else { used.iter().map(String::as_str).collect() },
        // Without a constraint, the managers' record may be from a restored backup.
        may_be_anywhere: used.is_empty() && named_node(&old.spec).is_none(),
        // Jobs and global services cannot be stopped, so the user could not avoid the question.
        is_writing: is_running && old.spec.mode.replicated.is_some() && !is_rerun_by_update(old),
    };
    let Some(problem) = compare_with_origin(client, &origin, new, to, &nodes).await? else { return Ok(None) };
    // The usual advice is to replace the copy, which would take its writes from a service that has moved earlier.
    let others = deployed.values().filter(|other| other.spec.name != old.spec.name);
    for partner in others.filter(|other| share_written_directory(&other.spec, new)) {
        let is_named = named_node(&partner.spec).is_some_and(|name| has_name(to, name));
        if is_named || fetch_used_nodes(client, partner).await?.contains(&to.id) {
            return Ok(Some(format!(
                "Service {} would leave its own copy of a directory for the one that {} uses on node {}. Each may have \
                 writes that the other lacks, so do not replace either: first add to that one what you need.",
                new.name, partner.spec.name, to.description.hostname
            )));
        }
    }
    Ok(Some(problem))
}

/// Lists the directories of `new` to which `old` writes too, or which take the place of one, as after a rename.
fn continued_directories<'a>(old: &ServiceSpec, new: &'a ServiceSpec) -> BTreeSet<&'a str> {
    let earlier = written_directories(old);
    let replaces_one = |mount: &Mount| {
        let mut replaced =
            old.task_template.mounts().iter().filter(|it| Path::new(&it.target) == Path::new(&mount.target));
        replaced.any(|it| host_path_of(it).is_some_and(|path| earlier.contains(path)))
    };
    let successors = new.task_template.mounts().iter().filter(|mount| replaces_one(mount));
    let successors = BTreeSet::from_iter(successors.filter_map(host_path_of));
    let mut directories = written_directories(new);
    directories.retain(|directory| earlier.contains(directory) || successors.contains(directory));
    directories
}

/// Checks a service that is not deployed. If it was removed, the managers still know its node, also one that is down.
async fn check_return(client: &Client, new: &ServiceSpec) -> CommandResult<Option<String>> {
    let directories = written_directories(new);
    let Some(named) = named_node(new).filter(|_| !directories.is_empty() && !may_run_anywhere(new)) else {
        return Ok(None);
    };
    let recorded = fetch_recorded_nodes(client, new).await?;
    let nodes: Vec<Node> = client.get_decoded("/nodes").await?;
    let Some(to) = nodes.iter().find(|node| has_name(node, named)) else { return Ok(None) };
    let own = name_recorded_nodes(&recorded, &nodes);
    if own.is_empty() {
        return Ok(None);
    }
    let origin = Origin { service: &new.name, directories, nodes: own, may_be_anywhere: false, is_writing: false };
    compare_with_origin(client, &origin, new, to, &nodes).await
}

async fn fetch_recorded_nodes(client: &Client, spec: &ServiceSpec) -> CommandResult<BTreeMap<String, String>> {
    let Some(stack) = spec.labels.get(STACK_LABEL) else { return Ok(BTreeMap::new()) };
    let request = StackCheckRequest { services: vec![spec.clone()], ..StackCheckRequest::default() };
    match client.post_decoded::<StackCheckResponse>(&format!("{}/check", stack_path(stack)), &request).await {
        Err(error) if is_unsupported(&error) => Ok(BTreeMap::new()),
        response => Ok(response?.bind_mount_nodes.remove(&spec.name).unwrap_or_default()),
    }
}

/// Describes what `new` would lack on the node `to`.
async fn compare_with_origin(
    client: &Client,
    origin: &Origin<'_>,
    new: &ServiceSpec,
    to: &Node,
    nodes: &[Node],
) -> CommandResult<Option<String>> {
    let name = origin.service;
    let target = &to.description.hostname;
    let removed = origin.nodes.iter().find(|own| !nodes.iter().any(|node| has_name(node, own)));
    if let Some((source, directory)) = removed.zip(origin.directories.first()).filter(|_| !may_run_anywhere(new)) {
        return Ok(Some(format!(
            "Service {name} belongs to node {source}, which is not in the swarm, so {directory} of node {target} may be \
             empty or outdated. If that machine still has the data, {REPLACE_COPY}."
        )));
    }
    let is_own = |node: &Node| origin.nodes.iter().any(|own| has_name(node, own));
    for directory in &origin.directories {
        let Some(copy) = survey_directory(client, &to.id, directory).await? else { continue };
        // All nodes may share the directory.
        if copy.bytes > 0 && may_run_anywhere(new) {
            continue;
        }
        for from in nodes.iter().filter(|node| node.id != to.id && (origin.may_be_anywhere || is_own(node))) {
            let source = &from.description.hostname;
            let problem = match survey_directory(client, &from.id, directory).await? {
                None if !is_own(from) => None,
                // The earlier node may be down, and that is when people move a service.
                None if copy.bytes == 0 => Some(describe_empty_start(&new.name, to, directory, from)),
                None => Some(format!(
                    "Service {name} last ran on node {source}, which does not say what it has in {directory}, so the \
                     copy on node {target} may be outdated. To keep the latest writes, {REPLACE_COPY}."
                )),
                Some(original) if origin.is_writing && original.bytes > 0 && copy.bytes > 0 => Some(format!(
                    "Service {name} still runs on node {source}, so the copy of {directory} on node {target} may lack \
                     its latest writes. To keep those, run skep service stop {name}, {REPLACE_COPY}."
                )),
                Some(original) => match compare_copies(&new.name, directory, (from, &original), (to, &copy)) {
                    None if is_own(from) && original.is_whole && copy.is_whole && copy.bytes < original.bytes => {
                        Some(format!(
                            "Service {name} has {} bytes in {directory} of node {source}, but node {target} has only {}. If \
                             the copying was interrupted, {REPLACE_COPY}.",
                            original.bytes, copy.bytes
                        ))
                    }
                    None if original.bytes > 0 => find_nested_copy(client, &new.name, directory, from, to).await?,
                    problem => problem,
                },
            };
            if problem.is_some() {
                return Ok(problem);
            }
        }
    }
    Ok(None)
}

/// Describes a copy that is one level too deep, where `cp`, `scp` and `rsync` put it if the target exists already.
async fn find_nested_copy(
    client: &Client,
    service: &str,
    directory: &str,
    from: &Node,
    to: &Node,
) -> CommandResult<Option<String>> {
    let Some(name) = Path::new(directory).file_name() else { return Ok(None) };
    let inner = Path::new(directory).join(name).display().to_string();
    let is_nested = measure_directory(client, &to.id, &inner).await?.is_some_and(|bytes| bytes > 0)
        && measure_directory(client, &from.id, &inner).await? == Some(0);
    Ok(is_nested.then(|| {
        format!(
            "Service {service} may not find its data on node {}, which has files in {inner}, unlike node {}. If that is \
             the copy, move its files up to {directory}.",
            to.description.hostname, from.description.hostname
        )
    }))
}

/// The managers record no node for some services, such as one with a standby; a constraint may still name it.
fn own_node_names<'a>(service: &'a DeployedService, nodes: &[Node]) -> Vec<&'a str> {
    let recorded = service.extensions.as_ref().map(|it| name_recorded_nodes(&it.bind_mount_nodes, nodes));
    recorded.filter(|names| !names.is_empty()).unwrap_or_else(|| Vec::from_iter(named_node(&service.spec)))
}

/// Returns the ids of the `recorded` nodes, or the names of those that have left the swarm.
fn name_recorded_nodes<'a>(recorded: &'a BTreeMap<String, String>, nodes: &[Node]) -> Vec<&'a str> {
    let is_member = |id: &str| nodes.iter().any(|node| node.id == id);
    recorded.iter().map(|(id, name)| if is_member(id) { id.as_str() } else { name.as_str() }).collect()
}

/// Checks a stack that is new or was removed. Only the files on other nodes show where it may have run.
async fn find_start_away_from_data(client: &Client, stack: &Stack) -> CommandResult<Option<String>> {
    for service in stack.services.iter().filter(|service| !may_run_anywhere(&service.spec)) {
        let directories = written_directories(&service.spec);
        let Some(own) = named_node(&service.spec).filter(|_| !directories.is_empty()) else { continue };
        let nodes: Vec<Node> = client.get_decoded("/nodes").await?;
        let Some(to) = nodes.iter().find(|node| has_name(node, own)) else { continue };
        // Several services may use one path, each on its own node.
        let partners = stack.services.iter().filter(|other| share_written_directory(&other.spec, &service.spec));
        let taken = Vec::from_iter(partners.filter_map(|other| named_node(&other.spec)));
        let is_free = |node: &&Node| node.status.state == "ready" && !taken.iter().any(|name| has_name(node, name));
        for directory in directories {
            let Some(copy) = survey_directory(client, &to.id, directory).await? else { continue };
            for from in nodes.iter().filter(is_free) {
                let Some(original) = survey_directory(client, &from.id, directory).await? else { continue };
                if let Some(problem) = compare_copies(&service.name, directory, (from, &original), (to, &copy)) {
                    return Ok(Some(problem));
                }
            }
        }
    }
    Ok(None)
}

/// Describes a copy that is empty, or older than the original.
fn compare_copies(
    service: &str,
    directory: &str,
    (from, original): (&Node, &FileSurvey),
    (to, copy): (&Node, &FileSurvey),
) -> Option<String> {
    if original.bytes == 0 {
        return None;
    }
    if copy.bytes == 0 {
        return Some(describe_empty_start(service, to, directory, from));
    }
    let is_older = copy.is_whole && original.modified_s > copy.modified_s.saturating_add(COPY_TIME_TOLERANCE_S);
    is_older.then(|| {
        format!(
            "Service {service} would go on with {directory} of node {}, while node {} has newer files there. To keep \
             those, {REPLACE_COPY}.",
            to.description.hostname, from.description.hostname
        )
    })
}

fn describe_empty_start(service: &str, to: &Node, directory: &str, from: &Node) -> String {
    format!(
        "Service {service} would start empty on node {}, while node {} has data in {directory}. To go on with that \
         data, stop what writes to it and copy the directory first.",
        to.description.hostname, from.description.hostname
    )
}

/// Describes a directory that is new to the stack and has files on some nodes only, while nothing leads its service there.
pub(super) async fn find_directory_of_some_nodes(
    client: &Client,
    stack: &Stack,
    deployed: &Deployed,
    prunes: bool,
) -> CommandResult<Option<String>> {
    let placed = stack.services.iter().map(|service| &*service.spec).filter(|spec| !goes_to_any_node(spec));
    let specs = deployed.values().map(|old| &old.spec).chain(placed);
    let followed = Vec::from_iter(specs.flat_map(|spec| spec.task_template.mounts()).filter_map(host_path_of));
    for service in stack.services.iter().filter(|service| goes_to_any_node(&service.spec)) {
        let mut directories = written_directories(&service.spec);
        directories.retain(|directory| !followed.iter().any(|other| are_nested(other, directory)));
        // A service keeps its node when its directories change.
        let has_node = deployed.get(&service.name).is_some_and(|old| !written_directories(&old.spec).is_empty());
        if directories.is_empty() || has_node {
            continue;
        }
        let mut nodes: Vec<Node> = client.get_decoded("/nodes").await?;
        nodes.retain(|node| node.status.state == "ready" && node.spec.availability == "active");
        if nodes.len() < 2 {
            return Ok(None);
        }
        // The managers prefer these nodes.
        let mut earlier = BTreeSet::new();
        for old in predecessors_of(&service.name, stack, deployed).filter(|old| prunes || old.spec.name == service.name)
        {
            earlier.append(&mut fetch_used_nodes(client, old).await?);
        }
        for directory in directories {
            let mut holders = Vec::new();
            let mut is_empty_somewhere = false;
            for node in &nodes {
                match measure_directory(client, &node.id, directory).await? {
                    Some(0) => is_empty_somewhere = true,
                    Some(_) => holders.push(node),
                    None => {}
                }
            }
            if is_empty_somewhere && !holders.is_empty() && holders.iter().all(|node| !earlier.contains(&node.id)) {
                let names = Vec::from_iter(holders.iter().map(|node| node.description.hostname.as_str())).join(", ");
                return Ok(Some(format!(
                    "WARNING: not all nodes have files in {directory}, only {names}. If service {} has run before, it \
                     returns to its last node. Otherwise it may start empty: give it a constraint node.hostname==NODE",
                    service.name
                )));
            }
        }
    }
    Ok(None)
}

/// Describes a service that a new constraint takes to a node without another one that uses the same directory.
pub(super) async fn find_partner_left_behind(
    client: &Client,
    stack: &Stack,
    deployed: &Deployed,
) -> CommandResult<Option<String>> {
    for service in &stack.services {
        let old = deployed.get(&service.name);
        let Some(named) = old.and_then(|old| newly_named_node(&old.spec, &service.spec)) else { continue };
        for partner in stack.services.iter().filter(|other| share_written_directory(&other.spec, &service.spec)) {
            let Some(present) = deployed.get(&partner.name).filter(|_| goes_to_any_node(&partner.spec)) else {
                continue;
            };
            let used = fetch_used_nodes(client, present).await?;
            let nodes: Vec<Node> = client.get_decoded("/nodes").await?;
            let mut others = nodes.iter().filter(|node| !has_name(node, named));
            // The node of a stopped service is not known here.
            if others.any(|node| used.is_empty() || used.contains(&node.id)) {
                return Ok(Some(format!(
                    "Service {} shares a directory with {}, but does not follow it to another node, and would \
                     keep its own copy. Give it the constraint for node {named} too.",
                    partner.name, service.name
                )));
            }
        }
    }
    Ok(None)
}

pub(super) fn has_name(node: &Node, name_or_id: &str) -> bool {
    node.id == name_or_id || node.description.hostname.eq_ignore_ascii_case(name_or_id)
}

/// Whether the managers choose the service's node, although it matters which one they take.
fn goes_to_any_node(spec: &ServiceSpec) -> bool {
    spec.mode.replicated.is_some() && spec.task_template.constraints().is_empty() && !may_run_anywhere(spec)
}

fn may_run_anywhere(spec: &ServiceSpec) -> bool {
    spec.labels.get(BIND_MOUNTS_LABEL).is_some_and(|value| value == ANYWHERE) || has_volumes_anywhere(spec)
}

/// Returns the name or id in a constraint that only `new` has.
pub(super) fn newly_named_node<'a>(old: &ServiceSpec, new: &'a ServiceSpec) -> Option<&'a str> {
    let mut added = new.task_template.constraints().iter().filter(|it| !old.task_template.constraints().contains(it));
    added.find_map(|constraint| node_in(constraint))
}

/// Returns the name or id in the first constraint that names a node.
pub(super) fn named_node(spec: &ServiceSpec) -> Option<&str> {
    spec.task_template.constraints().iter().find_map(|constraint| node_in(constraint))
}

fn node_in(constraint: &str) -> Option<&str> {
    constraint.split_once("==").filter(|_| names_a_node(constraint)).map(|(_, node)| node.trim())
}
