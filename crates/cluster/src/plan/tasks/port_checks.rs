//! Tells which tasks are expected to listen on their ports.

use crate::store::Store;
use skep_model::feature_level::FeatureLevel;
use skep_model::fork::ForkPurpose;
use skep_model::https_routing::ROUTES_LABEL;
use skep_model::network::Protocol;
use skep_model::service::{Service, ServiceSpec};
use skep_model::task::{STARTED_WITHOUT_LISTENER, Task, TaskState};
use skep_settings::FORK_PORTS;

/// Whether a task has routes or published TCP ports, and its node has found a listener for them.
pub(super) fn is_known_to_listen(store: &Store, task: &Task) -> bool {
    let has_ports = task.service_labels.contains_key(ROUTES_LABEL)
        || task.endpoint.ports.iter().any(|port| port.protocol == Protocol::Tcp);
    let level = store.node(task.node_id.as_str()).and_then(|node| node.feature_level());
    let has_problem = task.status.is_not_listening() || task.status.message.starts_with(STARTED_WITHOUT_LISTENER);
    task.status.state == TaskState::Running && has_ports && level >= Some(FeatureLevel::PORT_CHECKS) && !has_problem
}

/// Sets [`Task::source_ports`] and [`Task::must_listen`] for the task of a server in a fork.
pub(super) fn expect_ports_in_fork(store: &Store, service: &Service, task: &mut Task) {
    let ServiceSpec { name, labels, .. } = &service.spec;
    let Some((fork, key)) = name.split_once('_').and_then(|(fork, key)| Some((store.fork(fork)?, key))) else { return };
    let source = store.service_by_name(&format!("{}_{key}", fork.source));
    let mut originals = source.into_iter().flat_map(|source| store.tasks_of_service(source.id.as_str()));
    // Some tasks never listen on a published port, such as one for a debugger.
    let source_listens = originals.any(|original| is_known_to_listen(store, original));
    task.must_listen = source_listens || labels.contains_key(ROUTES_LABEL);
    let ports = labels.get(FORK_PORTS).filter(|_| source_listens || fork.purpose == ForkPurpose::Rehearsal);
    task.source_ports =
        ports.into_iter().flat_map(|ports| ports.split(',')).filter_map(|port| port.parse().ok()).collect();
}
