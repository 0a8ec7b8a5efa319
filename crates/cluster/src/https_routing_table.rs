//! Derives the routing table of a node's HTTPS proxy from the services that have HTTPS routes.

use crate::service_label_parsing;
use crate::store::Store;
use crate::volumes::{is_volume_copy_stale, task_volumes_on_node};
use skep_model::cluster::SecretBytes;
use skep_model::feature_level::FeatureLevel;
use skep_model::https_routing::{
    ACCOUNT_SECRET, HttpsRoute, PEER_SECRET, ProxyRoutingTable, ROUTES_LABEL, RouteBackend, RouteWithBackends,
    SECRET_LABEL, THUMBPRINT_LABEL, certificate_secret_name,
};
use skep_model::node::{Node, NodeState};
use skep_model::service::Service;
use skep_model::task::{Task, TaskState};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// A task created within this time after a node went down is taken to be the immediate replacement of a task on that
/// node, rather than the result of a later restart or update.
const FIRST_REPLACEMENT_WITHIN: Duration = Duration::from_secs(10);

/// Whether a service has HTTPS routes. Route labels do not count if they were stored by a manager of an older skep
/// version, which did not validate them.
pub(crate) fn has_https_routes(service: &Service) -> bool {
    service.level >= FeatureLevel::INVENTORIES
        && !service.pending_delete
        && service_label_parsing::non_empty_label(&service.spec.labels, ROUTES_LABEL).is_some()
}

pub fn service_https_routes(service: &Service) -> Vec<HttpsRoute> {
    if has_https_routes(service) {
        HttpsRoute::from_labels(&service.spec.labels).unwrap_or_default()
    } else {
        Vec::new()
    }
}

/// Builds the routing table of the HTTPS proxy on `node`. Its backends are the tasks for which `takes_requests` returns
/// true.
pub(crate) fn build_proxy_table(
    store: &Store,
    node: &Node,
    takes_requests: impl Fn(&Task) -> bool,
) -> ProxyRoutingTable {
    let mut table = ProxyRoutingTable::default();
    for service in store.services().filter(|service| has_https_routes(service)) {
        let given = &service.spec.labels;
        let Ok((body_bytes_max, timeout)) = service_label_parsing::parse_https_limits(given) else { continue };
        let mut tasks: Vec<_> =
            store.tasks_of_service(service.id.as_str()).filter(|task| takes_requests(task)).collect();
        if tasks.is_empty() {
            tasks = unreplaced_tasks_on_down_nodes(store, service);
        }
        let own = service_label_parsing::non_empty_label(given, SECRET_LABEL)
            .and_then(|name| service_label_parsing::find_referenced_secret(store, given, name));
        for route in service_https_routes(service) {
            let by_acme = store.secret_by_name(&certificate_secret_name(&route.host)).map(|secret| &**secret);
            if let Some(secret) = own.or_else(|| by_acme.filter(|_| !table.certificates.contains_key(&route.host))) {
                table.certificates.insert(route.host.clone(), SecretBytes(secret.spec.data.clone()));
            }
            let by_source = service.spec.has_session_affinity();
            let backends = tasks.iter().filter_map(|task| task_to_proxy_backend(store, node, service, &route, task));
            let backends = backends.collect();
            table.sites.push(RouteWithBackends {
                service: service.spec.name.clone(),
                route,
                by_source,
                body_bytes_max,
                timeout,
                tasks: backends,
                service_id: service.id.clone(),
                settings: Default::default(),
            });
        }
    }
    if !table.sites.is_empty() {
        // The managers create this secret within moments. Until then, the agents keep their previous table. A table
        // without routes would make them close the ports.
        table.peer =
            SecretBytes(store.secret_by_name(PEER_SECRET).map(|peer| peer.spec.data.clone()).unwrap_or_default());
        let thumbprint =
            store.secret_by_name(ACCOUNT_SECRET).and_then(|account| account.spec.labels.get(THUMBPRINT_LABEL));
        table.thumbprint = thumbprint.cloned().unwrap_or_default();
    }
    table
}

/// Returns the service's tasks on down nodes, to which the HTTPS proxy can send requests as a last resort. These tasks
/// might still work, because a node also counts as down when just its daemon has stopped. Returns no tasks once the
/// service runs on another node, since their data could then be outdated.
fn unreplaced_tasks_on_down_nodes<'a>(store: &'a Store, service: &'a Service) -> Vec<&'a Arc<Task>> {
    let placed = || store.tasks_of_service(service.id.as_str()).filter(|task| is_assigned_and_not_ended(task));
    let is_down =
        |task: &Task| store.node(task.node_id.as_str()).is_some_and(|node| node.status.state == NodeState::Down);
    // Two tasks in one slot mean that the first was replaced before the second one's node went down too.
    let mut slots = BTreeSet::new();
    let is_alone_in_slot = |task: &Arc<Task>| task.slot == 0 || slots.insert(task.slot);
    if !placed().all(|task| is_down(task)) || !placed().all(is_alone_in_slot) {
        return Vec::new();
    }
    placed()
        .filter(|task| {
            may_task_still_serve_requests(task)
                && awaits_first_replacement(store, task)
                && !task_uses_stale_volume_copy(store, task)
        })
        .collect()
}

/// For a `task` whose node is down, returns whether its replica still has the replacement task that was created when
/// the node went down. If there is a later task instead, the replica has since run elsewhere or was updated. Creation
/// times are compared, because the task history can be disabled.
fn awaits_first_replacement(store: &Store, task: &Task) -> bool {
    let Some(node) = store.node(task.node_id.as_str()) else { return false };
    let created_by = node.status.since.saturating_add(FIRST_REPLACEMENT_WITHIN);
    let mut slot = store.tasks_of_service(task.service_id.as_str()).filter(|other| other.slot == task.slot);
    // A global service's tasks have no slot number and are never replaced elsewhere.
    task.slot == 0 || slot.any(|other| other.desired_state <= TaskState::Running && other.meta.created_at <= created_by)
}

fn task_uses_stale_volume_copy(store: &Store, task: &Task) -> bool {
    let Some(node) = store.node(task.node_id.as_str()) else { return true };
    task.volumes.keys().chain(&task_volumes_on_node(task, node)).any(|name| is_volume_copy_stale(store, node, name))
}

/// Whether a change to a volume's record can change any routing table.
pub(crate) fn can_volume_changes_affect_routes(store: &Store) -> bool {
    store.nodes().any(|node| node.status.state == NodeState::Down)
        && store.services().any(|service| has_https_routes(service))
}

/// Whether the task has been assigned to a node and is not known to have ended.
fn is_assigned_and_not_ended(task: &Task) -> bool {
    task.status.state >= TaskState::Assigned && !task.status.state.is_terminal()
}

/// Whether the task was healthy at its node's last report, and its replica has not been removed by scaling the service
/// down.
pub(crate) fn may_task_still_serve_requests(task: &Task) -> bool {
    task.status.state == TaskState::Running && !task.status.draining && task.desired_state <= TaskState::Shutdown
}

fn task_to_proxy_backend(
    store: &Store,
    own: &Node,
    service: &Service,
    route: &HttpsRoute,
    task: &Task,
) -> Option<RouteBackend> {
    let mut entry = RouteBackend { task: task.id.clone(), ..RouteBackend::default() };
    if task.node_id == own.id {
        entry.container = Some(task.status.container.as_ref()?.container_id.clone());
        entry.port = port_of_outdated_task(service, route, task).filter(|port| *port != route.port);
    } else {
        entry.address = Some(store.node(task.node_id.as_str())?.data_path_address.parse().ok()?);
    }
    Some(entry)
}

/// Returns the port that `route` had for a task that an update or a rollback has yet to replace. The route's present
/// port is that of the new tasks.
fn port_of_outdated_task(service: &Service, route: &HttpsRoute, task: &Task) -> Option<u16> {
    let wanted = &service.spec.task;
    if task.spec.container == wanted.container && task.spec.force_update == wanted.force_update {
        return None;
    }
    // A task has the labels from its creation, and the port may have been corrected since then.
    let previous = service.previous_spec.as_deref().filter(|previous| previous.task == *task.spec);
    let labels = previous.map_or(&*task.service_labels, |previous| &previous.labels);
    // Version 0.1 did not validate the label.
    let routes = HttpsRoute::from_labels(labels).ok()?;
    routes.into_iter().find(|old| old.host == route.host && old.path == route.path).map(|old| old.port)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{TestCluster, replicated_spec};

    #[test]
    fn a_changed_port_applies_only_to_the_tasks_that_stay_or_are_new() {
        let mut world = TestCluster::with_current_version_nodes(1);
        let mut spec = replicated_spec("web", 1);
        spec.labels.insert(ROUTES_LABEL.into(), "a.test:3000".into());
        let id = world.create_service(spec);
        world.run_until_idle();
        let first = world.running_tasks(&id).remove(0);
        let port_after = |world: &mut TestCluster, routes: &str, replaces_tasks: bool| {
            world.update_service(&id, |spec| {
                spec.labels.insert(ROUTES_LABEL.into(), routes.into());
                spec.task.force_update += u64::from(replaces_tasks);
            });
            let service = world.store.service(id.as_str()).unwrap();
            let route = service_https_routes(service).pop().unwrap();
            port_of_outdated_task(service, &route, &first).unwrap_or(route.port)
        };
        assert_eq!(port_after(&mut world, "a.test:8000", false), 8000);
        assert_eq!(port_after(&mut world, "a.test:9000", true), 8000);
        assert_eq!(port_after(&mut world, "a.test:9000,a.test/api:7000", false), 7000);
    }

    #[test]
    fn a_task_on_a_down_node_is_a_last_resort_until_it_is_replaced() {
        let mut world = TestCluster::with_nodes(2);
        world.set_node_state("n2", NodeState::Down);
        let id = world.create_service(replicated_spec("web", 1));
        world.run_until_idle();
        let last_resorts = |world: &mut TestCluster, node, state| {
            world.set_node_state(node, state);
            world.plan_until_idle();
            unreplaced_tasks_on_down_nodes(&world.store, world.store.service(id.as_str()).unwrap()).len()
        };
        assert_eq!(last_resorts(&mut world, "n1", NodeState::Down), 1);
        assert_eq!(last_resorts(&mut world, "n2", NodeState::Ready), 0);
        assert_eq!(last_resorts(&mut world, "n2", NodeState::Down), 0);
        world.set_node_state("n2", NodeState::Ready);
        world.advance_clock(60);
        world.run_until_idle();
        world.set_availability("n2", skep_model::node::Availability::Drain);
        world.run_until_idle();
        assert_eq!(last_resorts(&mut world, "n2", NodeState::Ready), 0);
    }
}
