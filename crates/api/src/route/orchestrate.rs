//! skep extensions to `/services` and `/tasks`: rebalancing, and explaining why tasks are not running.

use super::data_loss_warnings::image_warnings;
use crate::backend::Backend;
use crate::error::{Reply, ok};
use crate::json::orchestrate::{Moves, Why};
use crate::request::{Name, Query};
use axum::extract::State;
use skep_manager::{Control, Why as ModelWhy};
use skep_model::node::Node;
use std::sync::Arc;

/// The name that selects all services in a request. It cannot be mistaken for a real service, because it is not a valid
/// service name.
const ALL: &str = "*";

pub(crate) async fn rebalance(State(backend): State<Backend>, Name(name): Name, query: Query) -> Reply {
    let control = backend.swarm.control()?;
    let dry_run = query.flag("dryRun");
    let only = (name != ALL).then_some(name.as_str());
    let moves = control.rebalance(only, dry_run).await?;
    ok(&Moves::of(&moves, &control.nodes(), dry_run))
}

pub(crate) async fn explain_service(State(backend): State<Backend>, Name(name): Name) -> Reply {
    let control = backend.swarm.control()?;
    let mut why = Why::of(&with_no_leader_cause(&control, control.why(&name)?));
    let service = control.service(&name)?;
    why.warnings = Box::pin(image_warnings(&backend, &control, &service.spec, false)).await;
    ok(&why)
}

pub(crate) async fn explain_task(State(backend): State<Backend>, Name(name): Name) -> Reply {
    let control = backend.swarm.control()?;
    ok(&Why::of(&with_no_leader_cause(&control, control.why_task(&name)?)))
}

/// If the swarm has no leader, adds that fact at the top of `why`, the list of reasons why tasks are not running. It
/// comes first because the other reasons may then be out of date.
fn with_no_leader_cause(control: &Control, mut why: ModelWhy) -> ModelWhy {
    if control.check_leader().is_err() {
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
