//! Finds the running services that a release would stop, and then leave without a node.
//!
//! A wrong refusal would block a valid release, so each doubt counts in its favour: one task of each service is tried,
//! and first on a node where the service runs. Other tasks of the release take room only where they have no choice of node.

use super::held_room::{find_node_of_data, first_task, reserve_on_suitable_node};
use crate::bind_mounts::{
    data_directories, homes_of_service, names_one_node, replica_key, stack_of, stays_with_bind_mounts,
};
use crate::placement_constraint::node_satisfies_placement;
use crate::plan::node_suitability::{NodeLoad, NodeLoads, SchedulerFilters, TaskReservation};
use crate::plan::volumes::{VolumePlacement, decide_volume_placement};
use crate::store::Store;
use crate::store_command::Object;
use crate::volumes::has_volume_affinity;
use skep_model::id::NodeId;
use skep_model::node::{Availability, Node, NodeState};
use skep_model::service::{Service, ServiceMode, ServiceSpec, TaskSpec};
use skep_model::task::{Task, TaskState};
use skep_model::{Error, Result};
use std::sync::Arc;

/// Checks the next `specs` of services in `stack`. They have the room of the services in `vacating`, and
/// share it with those in `competing`.
///
/// # Errors
/// No node could take a task of one of them.
pub fn require_nodes_for_release(
    store: &Store,
    stack: &str,
    specs: &[ServiceSpec],
    competing: &[ServiceSpec],
    vacating: &[String],
) -> Result<()> {
    let find = |name: &str| store.service_by_name(name).filter(|service| stack_of(&service.spec) == stack);
    let mut rest = store.clone();
    for service in vacating.iter().filter_map(|name| find(name)) {
        for task in store.tasks_of_service(service.id.as_str()) {
            rest.remove_from_working_copy(&Object::Task(Arc::clone(task)).key());
        }
    }
    // Stopping tasks make way too, such as those of a service that a rollback has just removed.
    let is_stopping = |task: &Task| {
        task.desired_state >= TaskState::Shutdown
            || store.service(task.service_id.as_str()).is_none_or(|service| service.pending_delete)
    };
    for task in store.tasks().filter(|task| !task.status.state.is_terminal() && is_stopping(task)) {
        rest.remove_from_working_copy(&Object::Task(Arc::clone(task)).key());
    }
    // After an election, no node is ready until it has reached the new leader.
    for node in store.nodes().filter(|node| matches!(node.status.state, NodeState::Unknown | NodeState::Disconnected)) {
        let mut node = Node::clone(node);
        node.status.state = NodeState::Ready;
        rest.put_in_working_copy(Object::Node(Arc::new(node)));
    }
    let mut loads = NodeLoads::from_store(&rest);
    let next = |spec: &ServiceSpec| {
        let present = find(&spec.name).map(|present| Service::clone(present)).unwrap_or_default();
        Service { spec: spec.clone(), ..present }
    };
    for spec in competing {
        reserve_forced_shares(store, &mut loads, &next(spec), 0);
    }
    for spec in specs.iter().filter(|spec| !is_switched_off(store, spec)) {
        let service = next(spec);
        let has_own_task = |node: &NodeId| {
            store.tasks_of_node(node.as_str()).any(|own| own.service_id == service.id && own.is_active())
        };
        // The other replicas are replaced too, so they do not count against a limit per node.
        let mut task = first_task(&service);
        Arc::make_mut(&mut task.spec).placement.max_replicas_per_node = 0;
        require_directories_in_reach(store, &service, &task)?;
        reserve_on_suitable_node(store, &mut loads, &service, &task, &has_own_task).map_err(|reason| {
            Error::conflict(format!(
                "service {} would have {reason}. Change its placement, reservations or ports, or first provide the node",
                spec.name
            ))
        })?;
        reserve_forced_shares(store, &mut loads, &service, 1);
    }
    Ok(())
}

/// Fails if `task` must stay with its bind mounts, and could not run on their node.
fn require_directories_in_reach(store: &Store, service: &Service, task: &Task) -> Result<()> {
    let ServiceSpec { name, task: TaskSpec { placement, .. }, .. } = &service.spec;
    if !stays_with_bind_mounts(&service.spec) || names_one_node(placement) {
        return Ok(());
    }
    // The home goes by name, so a service that a rollback or a renaming brings back has one too.
    let home = homes_of_service(store, name).and_then(|homes| homes.replicas.get(&replica_key(service, task)));
    let Some((home, node)) = home.and_then(|home| Some((home, store.node(home.node.as_str())?))) else { return Ok(()) };
    let directories = data_directories(&task.spec);
    let Some(directory) = directories.all().find(|it| home.directories.overlaps(it)) else { return Ok(()) };
    let is_new = store.service_by_name(name).is_none();
    let volumes = (is_new && has_volume_affinity(service)).then(|| decide_volume_placement(store, service, task));
    let problem = match volumes {
        _ if !node_satisfies_placement(placement, node) => "which its constraints exclude".to_owned(),
        Some(VolumePlacement::At { node: other, name: volume }) if other.id != node.id => {
            format!("and volume {volume} on node {}", other.description.hostname)
        }
        _ => return Ok(()),
    };
    let host = &home.hostname;
    Err(Error::conflict(format!(
        "service {name} would have no node, because directory {directory} is on node {host}, {problem}. To stay with \
         that directory, give it the constraint node.hostname=={host}; to move, copy it and name the other node"
    )))
}

/// A global service cannot be scaled to 0, so people give it a constraint that no node meets.
fn is_switched_off(store: &Store, spec: &ServiceSpec) -> bool {
    spec.mode == ServiceMode::Global && !store.nodes().any(|node| node_satisfies_placement(&spec.task.placement, node))
}

/// Reserves room on each node for the tasks that fit on no other node. The `placed` ones have theirs already.
fn reserve_forced_shares(store: &Store, loads: &mut NodeLoads, service: &Service, placed: u64) {
    let task = first_task(service);
    let filters = SchedulerFilters::for_task(store, &task);
    let (replicas, per_node_max) = match (&service.spec.mode, task.spec.placement.max_replicas_per_node) {
        (ServiceMode::Replicated { replicas }, 0) => (*replicas, u64::MAX),
        (ServiceMode::Replicated { replicas }, limit) => (*replicas, limit),
        (ServiceMode::Global, _) if placed == 0 => (u64::MAX, 1),
        _ => return,
    };
    let only_node = find_node_of_data(store, service, &task)
        .filter(|node| replicas == 1 && node.spec.availability != Availability::Drain);
    let is_allowed = |load: &NodeLoad| only_node.as_ref().is_none_or(|node| node.id == load.node.id);
    let mut candidates = Vec::new();
    for load in loads.0.iter_mut().filter(|load| is_allowed(load) && filters.find_failed_filter(load, 0).is_none()) {
        candidates.push((count_fitting(load, &filters.reservation).min(per_node_max).min(replicas), load));
    }
    let capacity = candidates.iter().fold(0, |sum: u64, (count, _)| sum.saturating_add(*count));
    let wanted = replicas.min(per_node_max.saturating_mul(candidates.len() as u64)).saturating_sub(placed);
    for (count, load) in candidates {
        let forced = wanted.saturating_sub(capacity - count).min(count);
        if forced > 0 {
            load.reserve_resources(&filters.reservation);
            let more = i64::try_from(forced - 1).unwrap_or(i64::MAX);
            let TaskReservation { nano_cpus, memory_bytes, .. } = filters.reservation;
            load.subtract_resources(nano_cpus.saturating_mul(more), memory_bytes.saturating_mul(more));
        }
    }
}

/// Counts the tasks that a node has room for, if it has room for one.
fn count_fitting(load: &NodeLoad, each: &TaskReservation) -> u64 {
    let fit = |left: i64, need: i64| left.checked_div(need).map_or(u64::MAX, |count| count.try_into().unwrap_or(0));
    let by_ports = if each.host_ports.is_empty() { u64::MAX } else { 1 };
    fit(load.nano_cpus_left, each.nano_cpus).min(fit(load.memory_bytes_left, each.memory_bytes)).min(by_ports)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{TestCluster, replicated_spec};
    use crate::volume_test_helpers::{spec_with_label, spec_with_volumes};
    use skep_settings::STACK_LABEL;

    /// Two nodes, of which one runs `s_db` on a volume. Returns that node too.
    fn swarm_with_database() -> (TestCluster, ServiceSpec, Node) {
        let mut world = TestCluster::with_current_version_nodes(2);
        let spec = spec_with_label(spec_with_volumes("s_db", 1, &["s_data"]), STACK_LABEL, "s");
        let id = world.create_service(spec.clone());
        world.run_with_volumes_until_idle();
        let node = Node::clone(world.store.node(world.service_tasks(&id)[0].node_id.as_str()).unwrap());
        (world, spec, node)
    }

    fn check(world: &TestCluster, specs: &[ServiceSpec]) -> String {
        let vacating = Vec::from_iter(specs.iter().map(|spec| spec.name.clone()));
        let checked = require_nodes_for_release(&world.store, "s", specs, &[], &vacating);
        checked.err().map(|error| error.message).unwrap_or_default()
    }

    fn reserving(mut spec: ServiceSpec, node: &Node, percent: i64) -> ServiceSpec {
        spec.task.resources.reserve_memory_bytes = node.description.memory_bytes / 100 * percent;
        spec
    }

    fn constrained(mut spec: ServiceSpec, constraint: String) -> ServiceSpec {
        spec.task.placement.constraints = vec![constraint];
        spec
    }

    #[test]
    fn a_database_needs_room_on_the_node_of_its_volume() {
        let (mut world, db, node) = swarm_with_database();
        let on_node = constrained(replicated_spec("s_other", 1), format!("node.id=={}", node.id));
        let other = spec_with_label(reserving(on_node, &node, 50), STACK_LABEL, "s");
        world.create_service(other.clone());
        world.run_with_volumes_until_idle();
        assert_eq!(check(&world, &[reserving(db.clone(), &node, 40)]), "");
        let large = reserving(db, &node, 80);
        assert!(check(&world, std::slice::from_ref(&large)).contains("node of its data: insufficient resources"));
        assert!(check(&world, &[large.clone(), other.clone()]).starts_with("service s_other"));
        assert_eq!(check(&world, &[large.clone(), reserving(other, &node, 10)]), "");
        assert_eq!(check(&world, &[constrained(large, format!("node.id!={}", node.id))]), "", "the volume moves");
    }

    #[test]
    fn a_paused_node_takes_no_task_and_an_election_refuses_nothing() {
        for (state, availability, is_refused) in [
            (NodeState::Ready, Availability::Pause, true),
            (NodeState::Ready, Availability::Drain, false),
            (NodeState::Unknown, Availability::Active, false),
        ] {
            let (mut world, db, mut node) = swarm_with_database();
            node.status.state = state;
            node.spec.availability = availability;
            world.store.put_in_working_copy(Object::Node(Arc::new(node)));
            assert_eq!(!check(&world, &[db]).is_empty(), is_refused, "{state:?} {availability:?}");
        }
    }

    #[test]
    fn a_database_is_not_stopped_for_services_that_would_take_its_room() {
        let (world, db, node) = swarm_with_database();
        let db = [reserving(db, &node, 60)];
        let fits = |other| require_nodes_for_release(&world.store, "s", &db, &[other], &["s_db".into()]).is_ok();
        let web = |replicas| reserving(replicated_spec("s_web", replicas), &node, 30);
        let beside = |spec| constrained(spec, format!("node.id=={}", node.id));
        assert_eq!([beside(web(1)), beside(web(2)), web(2)].map(fits), [true, false, true]);
        let large = |mode| ServiceSpec { mode, ..reserving(web(1), &node, 55) };
        let nodes = world.store.nodes().count() as u64;
        let modes = [nodes - 1, nodes].map(|replicas| ServiceMode::Replicated { replicas });
        assert_eq!(modes.map(large).map(fits), [true, false]);
        assert!(!fits(large(ServiceMode::Global)));
        assert!(!fits(ServiceSpec { name: "s_sidecar".into(), ..db[0].clone() }), "it shares the volume");
        assert!(check(&world, &[beside(web(2)), db[0].clone()]).contains("insufficient resources"));
    }

    #[test]
    fn a_drained_node_keeps_a_database_and_takes_no_other() {
        let (mut world, db, own) = swarm_with_database();
        for mut node in Vec::from_iter(world.store.nodes().map(|node| Node::clone(node))) {
            node.spec.availability = Availability::Drain;
            world.store.put_in_working_copy(Object::Node(Arc::new(node)));
        }
        assert_eq!(check(&world, std::slice::from_ref(&db)), "");
        assert_ne!(check(&world, &[constrained(db, format!("node.id!={}", own.id))]), "");
    }

    #[test]
    fn only_a_global_service_may_be_constrained_to_no_node() {
        let (world, db, node) = swarm_with_database();
        let nowhere = constrained(db, "node.labels.disk==ssd".into());
        assert!(check(&world, std::slice::from_ref(&nowhere)).contains("constraints not satisfied"));
        assert_eq!(check(&world, &[ServiceSpec { mode: ServiceMode::Global, ..nowhere }]), "");
        let global = ServiceSpec { mode: ServiceMode::Global, ..replicated_spec("s_agent", 1) };
        assert!(check(&world, &[reserving(global, &node, 200)]).contains("insufficient resources"));
    }
}
