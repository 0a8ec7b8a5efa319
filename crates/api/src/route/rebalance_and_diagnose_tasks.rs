//! skep extensions to `/services` and `/tasks`: rebalancing, and explaining why tasks are not running.

use super::data_loss_warnings::image_volume_warnings;
use super::port_conflicts::find_conflicts;
use super::port_obstacles::find_obstacles;
use super::proxy_problems::explain_failed_requests;
use crate::backend::ApiBackend;
use crate::error::{HandlerResult, ok_json};
use crate::extractors::{NameParam, QueryParams};
use crate::json::task_rebalancing_and_diagnosis::{Moves, Why};
use axum::extract::State;
use skep_manager::{ControlApi, ServiceDiagnosis as ModelWhy};
use skep_model::node::Node;
use skep_model::task::{Task, TaskState};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The name that selects all services in a request. It cannot be mistaken for a real service, because it is not a valid
/// service name.
const ALL: &str = "*";
/// Maximum number of broken tunnels in a service's explanation. `skep doctor` lists all of them.
const TUNNEL_WARNINGS_MAX: usize = 10;
/// The same for closed ports.
const OBSTACLES_MAX: usize = 12;

pub(crate) async fn rebalance_service(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    let dry_run = query.get_bool("dryRun");
    let only = (name != ALL).then_some(name.as_str());
    let moves = control.rebalance_services(only, dry_run).await?;
    ok_json(&Moves::from_model(&moves, &control.nodes(), dry_run))
}

pub(crate) async fn explain_why_service_not_running(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    let mut why = Why::from_model(&add_no_leader_explanation(&control, control.diagnose_service(&name)?));
    let service = control.service(&name)?;
    let routes = control.route_problems(&service);
    why.causes.extend(routes.failures.iter().cloned().chain(routes.in_maintenance));
    why.route_failures.extend(routes.failures);
    // Asking every node is too costly for a client that polls.
    if query.get_bool("proxies") {
        why.causes.extend(explain_failed_requests(&control, &service).await);
        for obstacle in Box::pin(find_obstacles(&control, Some(&service))).await.iter().take(OBSTACLES_MAX) {
            why.causes.push(format!("{}: {}", obstacle.found, obstacle.remedy));
        }
        for conflict in Box::pin(find_conflicts(&control, std::slice::from_ref(&service), false)).await.conflicts {
            why.causes.push(format!("{}: {}", conflict.describe(), conflict.remedy()));
        }
    }
    why.warnings = Box::pin(image_volume_warnings(&backend, &control, &service.spec, false)).await;
    why.warnings
        .extend(control.failed_restore(&service).map(|(_, error)| format!("its last restore has failed: {error}")));
    // `docker stack deploy` does not print these.
    why.warnings.extend(skep_manager::labels_without_effect(&service.spec));
    why.warnings.extend(tunnel_warnings(&control.tasks_of_service(&service.id), &control.nodes()));
    ok_json(&why)
}

/// Describes the broken tunnels towards the nodes of a service's `tasks`. Such a task runs, but requests over an
/// overlay network or the routing mesh do not reach it.
fn tunnel_warnings(tasks: &[Arc<Task>], nodes: &[Arc<Node>]) -> Vec<String> {
    let serving = tasks.iter().filter(|task| task.status.state == TaskState::Running && !task.attachments.is_empty());
    let node_ids: BTreeSet<_> = serving.map(|task| &task.node_id).collect();
    let addresses: BTreeSet<_> =
        nodes.iter().filter(|node| node_ids.contains(&node.id)).map(|node| &node.data_path_address).collect();
    let problems =
        nodes.iter().flat_map(|node| node.current_tunnel_problems()).filter(|problem| !problem.is_unencrypted);
    problems
        .filter(|problem| addresses.contains(&problem.peer_address))
        .take(TUNNEL_WARNINGS_MAX)
        .map(|problem| problem.description.clone())
        .collect()
}

pub(crate) async fn explain_why_task_not_running(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    ok_json(&Why::from_model(&add_no_leader_explanation(&control, control.diagnose_task(&name)?)))
}

/// `why` explains why tasks are not running. If the swarm has no leader, this adds that fact as the first reason,
/// because the other reasons could then be out of date.
fn add_no_leader_explanation(control: &ControlApi, mut why: ModelWhy) -> ModelWhy {
    if control.require_swarm_has_leader().is_err() {
        why.causes.insert(0, no_leader_message(&control.nodes()));
    }
    why
}

fn no_leader_message(nodes: &[Arc<Node>]) -> String {
    let managers: Vec<_> = nodes.iter().filter_map(|node| Some((node, node.manager_status.as_ref()?))).collect();
    let away: Vec<&str> = managers
        .iter()
        .filter(|(_, status)| !status.reachable)
        .map(|(node, _)| node.description.hostname.as_str())
        .collect();
    let who = if away.is_empty() { String::new() } else { format!(" ({} cannot be reached)", away.join(", ")) };
    format!("the swarm has no leader{who}: nothing is scheduled, and this information may be stale")
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::node::ManagerStatus;

    #[test]
    fn managers_that_are_away_are_named() {
        let node = |name: &str, reachable: Option<bool>| {
            let status = reachable.map(|reachable| ManagerStatus { reachable, ..ManagerStatus::default() });
            let mut node = Node { manager_status: status, ..Node::default() };
            node.description.hostname = name.into();
            Arc::new(node)
        };
        let nodes = [node("a", Some(true)), node("b", Some(false)), node("c", Some(false)), node("d", None)];
        assert!(no_leader_message(&nodes).contains("(b, c cannot be reached)"));
    }
}
