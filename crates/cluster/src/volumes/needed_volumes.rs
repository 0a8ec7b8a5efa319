//! The volumes that a node must keep although no container mounts them at the moment.

use super::{
    VolumeAvailability, has_volume_affinity, is_volume_used_by_slot, node_has_current_copy, volume_availability,
};
use crate::store::Store;
use skep_model::id::NodeId;
use skep_model::operation::Subject;
use skep_model::service::{Service, UpdateState};
use skep_model::task::Task;
use skep_model::volume::{Volume, VolumeMovePhase};
use skep_model::volume_mounts::SlotVolumeMounts;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Returns the names of the volumes that `node` must not remove, each with the reason and the next step.
pub fn volumes_needed_on_node(store: &Store, node: &NodeId) -> BTreeMap<String, String> {
    let mut needed = BTreeMap::new();
    for record in store.volumes_of_node(node.as_str()).filter(|record| is_usable(store, record)) {
        if let Some(reason) =
            find_user(store, record).or_else(|| find_update(store, record)).or_else(|| find_release(store, record))
        {
            needed.insert(record.name.clone(), reason);
        }
    }
    let mut add = |name: &String, work: &str| needed.insert(name.clone(), format!("{work}: try again afterwards"));
    for moving in store.nodes().flat_map(|source| &source.moves) {
        if moving.to == *node && moving.phase != VolumeMovePhase::Failed {
            moving.volumes.iter().for_each(|name| _ = add(name, "it is being moved to this node"));
        }
    }
    for standby in store.standbys().filter(|standby| standby.failover.is_some()) {
        standby.volumes.keys().for_each(|name| _ = add(name, "it is failing over to its standby"));
    }
    // A restore may write to any node.
    for service in services_being_restored(store) {
        let recorded = store.volumes().filter(|record| record.users.contains_key(&service.spec.name));
        let mut names = SlotVolumeMounts::for_service_slot(service, 1).volume_names();
        names.extend(recorded.map(|record| record.name.clone()));
        names.iter().for_each(|name| _ = add(name, &format!("service {} is being restored", service.spec.name)));
    }
    needed
}

pub(crate) fn services_being_restored(store: &Store) -> impl Iterator<Item = &Arc<Service>> {
    store.operations().filter_map(|operation| match Subject::parse(&operation.id)? {
        Subject::Restore(id) => store.service(id),
        Subject::Rollout(_) | Subject::Fork(_) => None,
    })
}

/// It is for a user to decide on a copy that may be outdated.
fn is_usable(store: &Store, record: &Volume) -> bool {
    store.node(record.node.as_str()).is_some_and(|node| node_has_current_copy(record, node))
        && volume_availability(store, record) != VolumeAvailability::Superseded
}

fn find_user(store: &Store, record: &Volume) -> Option<String> {
    // While an update waits, a task may mount other volumes than its service names.
    let mut users = record.users.keys().filter_map(|name| store.service_by_name(name));
    let user = users.find(|user| {
        let is_here =
            |task: &Task| task.node_id == record.node || (task.node_id.is_empty() && has_volume_affinity(user));
        let mounts_it = |task: &Task| {
            is_volume_used_by_slot(record, &user.spec.name, task.slot)
                && SlotVolumeMounts::for_task(task).volume_names().contains(&record.name)
        };
        let mut tasks = store.tasks_of_service(user.id.as_str());
        !user.pending_delete && tasks.any(|task| task.is_active() && is_here(task) && mounts_it(task))
    })?;
    Some(format!("service {} needs it: stop or remove that service first", user.spec.name))
}

/// An update that has not completed may be rolled back to a spec with other volumes.
fn find_update(store: &Store, record: &Volume) -> Option<String> {
    record.users.iter().find_map(|(name, slots)| {
        let service = store.service_by_name(name).filter(|service| !service.pending_delete)?;
        let state = service.update_status.as_ref()?.state;
        let previous = service
            .previous_spec
            .as_deref()
            .filter(|_| matches!(state, UpdateState::Updating | UpdateState::Paused))?;
        let previous = Service { spec: previous.clone(), ..Service::clone(service) };
        let mounts = |service: &Service, slot| {
            SlotVolumeMounts::for_service_slot(service, slot).volume_names().contains(&record.name)
        };
        let is_left = slots.iter().any(|slot| mounts(&previous, *slot) && !mounts(service, *slot));
        is_left.then(|| format!("a rollback of service {name} would need it: try again when its update has completed"))
    })
}

/// A release hands the volume of a renamed service to its successor, and gives it back after a failure.
fn find_release(store: &Store, record: &Volume) -> Option<String> {
    store.operations().find_map(|operation| {
        let Subject::Rollout(stack) = Subject::parse(&operation.id)? else { return None };
        let was_in_use = !record.idle_since.is_set() || record.idle_since >= operation.meta.created_at;
        let is_of_stack = record.users.keys().any(|user| user.starts_with(&format!("{stack}_")));
        (was_in_use && is_of_stack).then(|| format!("stack {stack} is being deployed: try again afterwards"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store_command::{Object, Write};
    use crate::testing::TestCluster;
    use crate::volume_test_helpers::cluster_with_database;
    use skep_model::node::Availability;
    use skep_model::operation::Operation;

    fn is_needed(world: &TestCluster, node: &str) -> bool {
        volumes_needed_on_node(&world.store, &node.into()).contains_key("data")
    }

    #[test]
    fn the_copy_that_a_task_will_use_is_needed_in_each_phase_of_a_move() {
        let (mut world, id) = cluster_with_database();
        world.set_availability("n2", Availability::Drain);
        world.run_with_volumes_until_idle();
        let to = world.advance_volume_move("n2", VolumeMovePhase::Stopping).to.0;
        assert!(world.running_tasks(&id).is_empty());
        assert!(is_needed(&world, "n2") && is_needed(&world, &to));
        world.create_volumes(&to, &["data", "wal"]);
        world.advance_volume_move("n2", VolumeMovePhase::Removing);
        assert!(!is_needed(&world, "n2") && is_needed(&world, &to));
        world.remove_volumes("n2", &["data", "wal"]);
        assert!(is_needed(&world, &to));
    }

    #[test]
    fn a_volume_that_an_update_has_replaced_is_needed_until_that_has_completed() {
        let (mut world, id) = cluster_with_database();
        world.update_service(&id, |spec| spec.task.container.mounts[0].source = "next".into());
        world.run_with_volumes_until_idle();
        assert!(is_needed(&world, "n2"));
        world.advance_clock(60);
        world.run_with_volumes_until_idle();
        assert!(!is_needed(&world, "n2"));
    }

    #[test]
    fn the_volume_of_a_stopped_service_is_needed_only_during_its_restore() {
        let (mut world, id) = cluster_with_database();
        world.scale_service(&id, 0);
        assert!(!is_needed(&world, "n2"));
        let restore = Operation { id: Subject::Restore(id.as_str()).id(), ..Operation::default() };
        world.apply_writes(vec![Write::put(Object::Operation(restore.into()))]).unwrap();
        assert!(is_needed(&world, "n2") && is_needed(&world, "n3"));
    }
}
