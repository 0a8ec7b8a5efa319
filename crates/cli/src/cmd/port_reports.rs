//! Warns of ports that other programs hold, after a command has done its own work.

use crate::{Client, CommandError, CommandResult};
use serde::de::DeserializeOwned;
use skep_api_types::ports::{CONFLICTS_PATH, PortConflict, PortConflicts};
use skep_api_types::service::ServiceSpec;
use skep_model::https_routing::ROUTES_LABEL;
use std::collections::BTreeSet;

/// Names the nodes on which the tasks of a drained one would get no requests through their routes.
pub(super) async fn warn_of_blocked_proxies(manager: &Client) {
    let conflicts = fetch_route_conflicts(manager).await;
    let places = conflicts.iter().flat_map(|conflict| conflict.nodes.iter().map(|node| (node, &conflict.port)));
    for (node, port) in BTreeSet::from_iter(places) {
        eprintln!(
            "WARNING: port {port} is in use on {node}, so no route reaches a task there. If no other node fits, \
             start-first tasks with routes stay on the drained node, and stop-first ones lose their requests"
        );
    }
}

/// Names the nodes on which a service with routes gets no requests through them, although its tasks run.
pub(super) async fn warn_of_blocked_routes(manager: &Client, service: &ServiceSpec) {
    if !service.labels.contains_key(ROUTES_LABEL) {
        return;
    }
    for conflict in fetch_route_conflicts(manager).await.iter().filter(|conflict| conflict.service == service.name) {
        eprintln!("WARNING: {}: {}", conflict.describe(), conflict.remedy());
    }
}

async fn fetch_route_conflicts(manager: &Client) -> Vec<PortConflict> {
    let conflicts = warn_on_failure(fetch_port_conflicts(manager).await);
    conflicts.into_iter().filter(|conflict| conflict.is_for_routes).collect()
}

/// Returns the conflicts of published ports and of routes, and warns of the nodes that did not respond.
pub(super) async fn fetch_port_conflicts(manager: &Client) -> CommandResult<Vec<PortConflict>> {
    let found: PortConflicts = fetch_port_report(manager, &format!("{CONFLICTS_PATH}?routes=1")).await?;
    if !found.silent_nodes.is_empty() {
        eprintln!("WARNING: cannot check the published ports on {}: see skep node ls", found.silent_nodes.join(", "));
    }
    Ok(found.conflicts)
}

/// Returns an empty report if the manager makes none.
pub(super) async fn fetch_port_report<T: DeserializeOwned + Default>(manager: &Client, path: &str) -> CommandResult<T> {
    match manager.get_decoded(path).await {
        // Docker and managers before 0.5 lack the endpoint, and 0.4 forbids an identity what it does not know.
        Err(CommandError::Api(error)) if matches!(error.status, 403 | 404) => Ok(T::default()),
        outcome => outcome,
    }
}

/// Turns a failed check into a warning and an empty report, for a command whose own work has succeeded.
pub(super) fn warn_on_failure<T: Default>(report: CommandResult<T>) -> T {
    report.unwrap_or_else(|error| {
        eprintln!("WARNING: cannot check the nodes' ports: {error}");
        T::default()
    })
}
