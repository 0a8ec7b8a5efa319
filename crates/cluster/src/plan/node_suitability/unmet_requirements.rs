//! Explains for each node why a task cannot be scheduled there. This adds detail to the scheduler's `no suitable node`
//! message, which Docker's clients show and which only says how many nodes were rejected.

use super::node_load::{NodeLoad, NodeLoads};
use super::scheduler_filters::{FailedFilter, SchedulerFilters};
use crate::node_status::node_display_name;
use crate::placement_constraint::Constraint;
use crate::store::Store;
use skep_model::node::{Availability, Node, NodeState};
use skep_model::task::Task;

/// Maximum number of nodes listed in one line.
const NODES_NAMED_MAX: usize = 5;
const GIB: f64 = (1_u64 << 30) as f64;
const NANO_CPUS: f64 = 1e9;

/// Returns one line per reason that keeps the task off a node. A task that already has a node is checked against that
/// node only.
pub(crate) fn explain_unschedulable(store: &Store, task: &Task) -> Vec<String> {
    let filters = SchedulerFilters::for_task(store, task);
    let mut loads = NodeLoads::from_store(store);
    if !task.node_id.as_str().is_empty() {
        loads.0.retain(|load| load.node.id == task.node_id);
    }
    let counts = service_task_counts(store, task, &loads);
    let failed: Vec<(&NodeLoad, FailedFilter)> = loads
        .0
        .iter()
        .zip(&counts)
        .filter_map(|(load, count)| filters.find_failed_filter(load, *count).map(|failed| (load, failed)))
        .collect();
    let with = |wanted: FailedFilter| -> Vec<&NodeLoad> {
        failed.iter().filter(|(_, failed)| *failed == wanted).map(|(load, _)| *load).collect()
    };
    let mut lines = describe_unmet_constraints(&filters, &with(FailedFilter::Constraints), &loads);
    // What is free on a node that the constraints exclude is of no use.
    let mut full = with(FailedFilter::Resources);
    if loads.0.iter().any(|load| filters.is_node_eligible(&load.node)) {
        full.retain(|load| filters.is_node_eligible(&load.node));
    }
    lines.extend(describe_missing_resources(&filters, &full));
    let platforms: Vec<String> =
        filters.platforms.iter().map(|wanted| format!("{}/{}", wanted.os, wanted.architecture)).collect();
    let ports: Vec<String> =
        filters.reservation.host_ports.iter().map(|(protocol, port)| format!("{port}/{}", protocol.as_str())).collect();
    let plugins: Vec<String> = filters.plugins.iter().map(|(kind, name)| format!("{kind} {name}")).collect();
    let grants: Vec<&str> = filters.grants.iter().map(String::as_str).collect();
    for (kind, text) in [
        (FailedFilter::Grant, format!("its allow-services setting or its hardware lacks one of {}", grants.join(", "))),
        (FailedFilter::Version, format!("the service needs skep {}", filters.level)),
        (FailedFilter::Plugin, format!("a plugin of these is missing: {}", plugins.join(", "))),
        (FailedFilter::Platform, format!("the image is for {}", platforms.join(", "))),
        (FailedFilter::HostPort, format!("another task has one of the ports {}", ports.join(", "))),
        (FailedFilter::MaxReplicas, format!("it has reached the limit of {} replicas per node", filters.max_replicas)),
    ] {
        let nodes = with(kind);
        if !nodes.is_empty() {
            lines.push(format!("not on {}: {text}", format_node_names(nodes.iter().map(|load| &*load.node))));
        }
    }
    lines.extend(describe_unavailable_nodes(store, &with(FailedFilter::Ready)));
    lines
}

fn service_task_counts(store: &Store, task: &Task, loads: &NodeLoads) -> Vec<u32> {
    let own = |node: &Node| {
        let tasks = store.tasks_of_node(node.id.as_str());
        tasks.filter(|other| other.service_id == task.service_id && other.is_active()).count()
    };
    loads.0.iter().map(|load| u32::try_from(own(&load.node)).unwrap_or(u32::MAX)).collect()
}

/// Returns one line per unmet constraint, with the nodes' actual values.
fn describe_unmet_constraints(filters: &SchedulerFilters, failed: &[&NodeLoad], all: &NodeLoads) -> Vec<String> {
    let line = |constraint: &Constraint| {
        let unmet: Vec<&Node> =
            failed.iter().map(|load| &*load.node).filter(|node| !constraint.matches_node(node)).collect();
        if unmet.is_empty() {
            return None;
        }
        if let Some(label) = constraint.required_label()
            && all.0.iter().all(|load| constraint.actual_node_value(&load.node).is_none())
        {
            return Some(format!("no node has the label {label} (constraint {constraint})"));
        }
        let has = |node: &&Node| match constraint.actual_node_value(node) {
            Some(found) if found == node_display_name(node) => found,
            Some(found) => format!("{} ({found})", node_display_name(node)),
            None => format!("{} (none)", node_display_name(node)),
        };
        Some(format!("constraint {constraint} is not met by {}", join_with_item_limit(unmet.iter().map(has).collect())))
    };
    filters.constraints.iter().flatten().filter_map(line).collect()
}

/// Returns one line per resource that no node has enough of.
fn describe_missing_resources(filters: &SchedulerFilters, failed: &[&NodeLoad]) -> Vec<String> {
    let mut lines = Vec::new();
    let memory = |bytes: i64| format!("{} GiB", format_resource_amount(bytes as f64 / GIB));
    let processors = |nano: i64| format_resource_amount(nano as f64 / NANO_CPUS);
    lines.extend(describe_resource_shortage(
        failed,
        filters.reservation.memory_bytes,
        |load| load.memory_bytes_left,
        "of memory",
        memory,
    ));
    lines.extend(describe_resource_shortage(
        failed,
        filters.reservation.nano_cpus,
        |load| load.nano_cpus_left,
        "CPUs",
        processors,
    ));
    for (kind, count) in &filters.reservation.generic {
        lines.extend(describe_resource_shortage(
            failed,
            *count,
            |load| load.remaining_generic_resource(kind),
            kind,
            |count| count.to_string(),
        ));
    }
    if lines.is_empty() && !failed.is_empty() {
        let nodes = format_node_names(failed.iter().map(|load| &*load.node));
        lines.push(format!("each resource is free on some node, but not all together on one of {nodes}"));
    }
    lines
}

/// Describes the requested amount of a resource and the most that is free on any node, if that is not enough.
fn describe_resource_shortage(
    nodes: &[&NodeLoad],
    wanted: i64,
    free: impl Fn(&NodeLoad) -> i64,
    what: &str,
    text: impl Fn(i64) -> String,
) -> Option<String> {
    let best = nodes.iter().max_by_key(|load| free(load))?;
    let left = free(best).max(0);
    let short = wanted > 0 && left < wanted;
    short.then(|| {
        format!(
            "needs {} {what}; the most that is free is {}, on {}",
            text(wanted),
            text(left),
            node_display_name(&best.node)
        )
    })
}

fn describe_unavailable_nodes(store: &Store, failed: &[&NodeLoad]) -> Option<String> {
    let state = |load: &&NodeLoad| {
        let node = &load.node;
        if let Some(new) = find_replacement(store, node) {
            return format!(
                "{} ({}) is down and seems to have been replaced by {}: see skep system doctor",
                node_display_name(node),
                node.id,
                new.id
            );
        }
        let why = match (node.status.state, node.spec.availability) {
            (NodeState::Ready, Availability::Drain) => "is drained",
            (NodeState::Ready, Availability::Pause) => "is paused",
            (NodeState::Ready, Availability::Active) if node.description.shutting_down => "is shutting down",
            (NodeState::Ready, Availability::Active) | (NodeState::Down, _) => "is down",
            (NodeState::Unknown | NodeState::Disconnected, _) => "has not reported yet",
        };
        format!("{} {why}", node_display_name(node))
    };
    (!failed.is_empty()).then(|| join_with_item_limit(failed.iter().map(state).collect()))
}

/// If `node` is down, finds a node that has joined later under the same host name and is ready.
pub(crate) fn find_replacement<'a>(store: &'a Store, node: &Node) -> Option<&'a Node> {
    if node.status.state != NodeState::Down {
        return None;
    }
    store.nodes().map(AsRef::as_ref).find(|new| {
        new.status.state == NodeState::Ready
            && new.description.hostname == node.description.hostname
            && new.meta.created_at >= node.meta.created_at
    })
}

/// Formats with one decimal place, or two for amounts below 1, dropping trailing zeros.
fn format_resource_amount(amount: f64) -> String {
    let text = if amount < 1.0 { format!("{amount:.2}") } else { format!("{amount:.1}") };
    if text.contains('.') { text.trim_end_matches('0').trim_end_matches('.').to_owned() } else { text }
}

pub(crate) fn format_node_names<'n>(nodes: impl Iterator<Item = &'n Node>) -> String {
    join_with_item_limit(nodes.map(|node| node_display_name(node).to_owned()).collect())
}

fn join_with_item_limit(mut parts: Vec<String>) -> String {
    let more = parts.len().saturating_sub(NODES_NAMED_MAX);
    parts.truncate(NODES_NAMED_MAX);
    if more > 0 {
        parts.push(format!("{more} more"));
    }
    parts.join(", ")
}
