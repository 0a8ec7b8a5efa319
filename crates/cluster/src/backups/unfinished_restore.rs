//! Keeps a service stopped while a restore has replaced only some of its volumes.

use crate::labels::lookup::non_empty_label;
use crate::store::Store;
use skep_model::node::NodeState;
use skep_model::operation::Subject;
use skep_model::service::{Service, ServiceMode, ServiceSpec, UNFINISHED_RESTORE_LABEL};
use skep_model::volume::{Volume, VolumeMovePhase};
use skep_model::{Error, Result};

/// Returns why the service must not start, if a restore of it has not finished.
pub fn explain(spec: &ServiceSpec) -> Option<String> {
    let backup = non_empty_label(&spec.labels, UNFINISHED_RESTORE_LABEL)?;
    let name = &spec.name;
    Some(format!(
        "a restore has not finished, so its volumes may be from different times: unless it is still running, repeat it \
         with 'skep service restore {name} {backup}', or accept them with 'skep service update --label-add \
         {UNFINISHED_RESTORE_LABEL}= {name}'"
    ))
}

/// Checks an update against the label of an unfinished restore, and removes that label if its new value is empty.
///
/// Only the empty value ends a restore, because a deploy or a rollback drops every label that it does not know.
///
/// # Errors
/// The service has the label, and the update would start it or lacks the label.
pub(crate) fn apply_update(before: &ServiceSpec, after: &mut ServiceSpec) -> Result<()> {
    if let Some(reason) = explain(before) {
        let name = &before.name;
        let has_no_replicas = |spec: &ServiceSpec| spec.mode == ServiceMode::Replicated { replicas: 0 };
        if has_no_replicas(before) && !has_no_replicas(after) {
            return Err(Error::invalid(format!("service {name} cannot start: {reason}")));
        }
        if !after.labels.contains_key(UNFINISHED_RESTORE_LABEL) {
            return Err(Error::invalid(format!("service {name} cannot be updated: {reason}")));
        }
    }
    if explain(after).is_none() {
        after.labels.remove(UNFINISHED_RESTORE_LABEL);
    }
    Ok(())
}

/// A restore writes to the node that had the volume at its beginning, so a move would leave its result behind.
pub(crate) fn reason_against_move(store: &Store, record: &Volume) -> Option<String> {
    let mut users = record.users.keys().filter_map(|user| store.service_by_name(user));
    let restored = users.find(|user| !user.pending_delete && explain(&user.spec).is_some())?;
    Some(format!("a restore of service {} has not finished", restored.spec.name))
}

/// Refuses to begin a restore while a volume of `service` is being moved.
pub(crate) fn require_no_move(store: &Store, service: &Service) -> Result<()> {
    for node in store.nodes().filter(|node| node.status.state != NodeState::Down) {
        for record in
            store.volumes_of_node(node.id.as_str()).filter(|record| record.users.contains_key(&service.spec.name))
        {
            let mut moves = node.moves.iter().filter(|moving| moving.phase != VolumeMovePhase::Failed);
            if moves.any(|moving| moving.volumes.contains(&record.name)) {
                return Err(Error::conflict(format!(
                    "service {} is not restored, because volume {} is being moved: try again afterwards",
                    service.spec.name, record.name
                )));
            }
        }
    }
    Ok(())
}

/// Refuses to remove a service that the leader is restoring. Its successor would start on volumes from different times.
pub(crate) fn require_removable(store: &Store, service: &Service) -> Result<()> {
    let name = &service.spec.name;
    if explain(&service.spec).is_some() && store.operation(&Subject::Restore(service.id.as_str()).id()).is_some() {
        return Err(Error::conflict(format!(
            "service {name} is being restored: remove it after skep service wait {name}"
        )));
    }
    Ok(())
}

/// Whether an update is made during a restore, or marks its beginning or its end.
pub(crate) fn covers_update(before: &ServiceSpec, after: &ServiceSpec) -> bool {
    [before, after].iter().any(|spec| spec.labels.contains_key(UNFINISHED_RESTORE_LABEL))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::edit;
    use crate::testing::TestCluster;
    use crate::volume_test_helpers::cluster_with_database;
    use crate::volume_test_helpers::spec_with_volumes;
    use skep_model::id::ServiceId;
    use skep_model::node::Availability;

    #[test]
    fn a_drain_waits_for_a_restore_and_a_restore_for_a_drain() {
        let (mut world, id) = cluster_with_database();
        let set = |spec: &mut ServiceSpec, backup: &str, replicas| {
            spec.labels.insert(UNFINISHED_RESTORE_LABEL.into(), backup.into());
            spec.mode = ServiceMode::Replicated { replicas };
        };
        world.update_service(&id, |spec| set(spec, "1a2b", 0));
        world.run_with_volumes_until_idle();
        world.set_availability("n2", Availability::Drain);
        world.plan_until_idle();
        assert!(world.store.node("n2").unwrap().moves.is_empty());
        world.update_service(&id, |spec| set(spec, "", 0));
        world.update_service(&id, |spec| set(spec, "", 1));
        world.plan_until_idle();
        let Service { mut spec, meta, .. } = Service::clone(world.store.service(id.as_str()).unwrap());
        set(&mut spec, "1a2b", 0);
        let refused = edit::update_service(&world.store, &id, meta.version, spec, false, world.now).unwrap_err();
        assert!(refused.message.contains("is being moved"), "{refused}");
    }

    fn update(world: &mut TestCluster, id: &ServiceId, spec: ServiceSpec, rollback: bool) -> Result<ServiceSpec> {
        let version = world.store.service(id.as_str()).unwrap().meta.version;
        let writes = edit::update_service(&world.store, id, version, spec, rollback, world.now)?;
        world.apply_writes(writes).unwrap();
        Ok(world.store.service(id.as_str()).unwrap().spec.clone())
    }

    fn labelled(replicas: u64, value: &str) -> ServiceSpec {
        let mut spec = spec_with_volumes("db", replicas, &["data", "wal"]);
        spec.labels.insert(UNFINISHED_RESTORE_LABEL.into(), value.into());
        spec
    }

    #[test]
    fn only_an_empty_label_ends_a_restore() {
        let mut world = TestCluster::with_current_version_nodes(1);
        let deployed = spec_with_volumes("db", 0, &["data", "wal"]);
        let id = world.create_service(deployed.clone());
        update(&mut world, &id, labelled(0, "0a1b2c3d"), false).unwrap();
        for (spec, rollback) in [(deployed.clone(), false), (deployed, true), (labelled(1, "0a1b2c3d"), false)] {
            let error = update(&mut world, &id, spec, rollback).unwrap_err();
            assert!(error.message.contains("a restore has not finished"), "{error}");
        }
        assert!(update(&mut world, &id, labelled(0, ""), false).unwrap().labels.is_empty());
    }

    #[test]
    fn a_rollback_does_not_bring_the_label_back() {
        let mut world = TestCluster::with_current_version_nodes(1);
        let id = world.create_service(spec_with_volumes("db", 0, &["data", "wal"]));
        update(&mut world, &id, labelled(0, "0a1b2c3d"), false).unwrap();
        let restored = update(&mut world, &id, labelled(0, ""), false).unwrap();
        assert!(update(&mut world, &id, restored, true).unwrap().labels.is_empty());
    }
}
