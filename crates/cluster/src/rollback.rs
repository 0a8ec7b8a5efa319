//! Decides which spec a rollback of a service restores.

use crate::backups::volume_plan::sync_backup_status;
use crate::bind_mount_moves::has_move_succeeded;
use crate::bind_mounts::{allows_last_node_before_restore, data_directories, is_way_back_closed};
use crate::standbys::validate_standby_settings;
use crate::store::Store;
use skep_model::Timestamp;
use skep_model::container::MountKind;
use skep_model::rollback::{CONSTRAINTS, keep_data_protection, returns_to_earlier_node};
use skep_model::service::{FailureAction, Service, ServiceSpec, UNFINISHED_RESTORE_LABEL, UpdateState};

/// Returns the service's previous spec with its present backups and standby, and the names of the settings that
/// therefore do not go back. Returns `None` if it has no previous spec.
pub fn spec_to_restore(store: &Store, service: &Service) -> Option<(ServiceSpec, Vec<&'static str>)> {
    let previous = service.previous_spec.as_deref()?;
    let mut spec = previous.clone();
    let mut kept = keep_data_protection(&mut spec.labels, &service.spec.labels, true);
    if validate_standby_settings(store, &spec).is_err() {
        spec.labels.clone_from(&previous.labels);
        kept = keep_data_protection(&mut spec.labels, &service.spec.labels, false);
    }
    // A move that has not succeeded is undone like any other change, unless it has led to newer data.
    let constraints = &service.spec.task.placement.constraints;
    let has_newer_data = (has_move_succeeded(store, service) || allows_last_node_before_restore(store, &service.spec))
        && returns_to_earlier_node(&spec.task.placement.constraints, &service.spec.labels, constraints);
    if has_newer_data || is_way_back_closed(store, &service.spec, &spec.task.placement) {
        spec.task.placement.constraints.clone_from(constraints);
        kept.push(CONSTRAINTS);
        if keep_present_paths(&mut spec, &service.spec) {
            kept.push("bind mounts");
        }
    }
    // The label describes the volumes, which a rollback leaves as they are.
    spec.labels.remove(UNFINISHED_RESTORE_LABEL);
    Some((spec, kept))
}

/// Gives a service that stays on its new node the directories to which it writes there. The earlier ones are those of the
/// node that it has left. Returns whether any differs.
fn keep_present_paths(restored: &mut ServiceSpec, present: &ServiceSpec) -> bool {
    let written = data_directories(&restored.task).written;
    let mut has_changed = false;
    let mounts = restored.task.container.mounts.iter_mut();
    for old in mounts.filter(|mount| mount.kind == MountKind::Bind && written.contains(&mount.source)) {
        let mut mounts = present.task.container.mounts.iter();
        if let Some(new) =
            mounts.find(|new| new.kind == old.kind && new.target == old.target && new.source != old.source)
        {
            old.source.clone_from(&new.source);
            has_changed = true;
        }
    }
    has_changed
}

/// Returns `service` as it is after the automatic rollback of a failed update, which cannot be rolled back itself.
pub(crate) fn roll_back_failed_update(store: &Store, service: &Service, now: Timestamp) -> Service {
    let mut restored = service.clone();
    if let Some((spec, _)) = spec_to_restore(store, service) {
        restored.spec = spec;
        restored.previous_spec = None;
        sync_backup_status(&mut restored, Some(&service.spec), now);
    }
    restored.restarts.clear();
    restored.keep_waiting_update(service);
    restored
}

/// Returns the spec to which the service returns by itself if its running update fails.
pub(crate) fn spec_of_automatic_rollback(service: &Service) -> Option<&ServiceSpec> {
    let is_updating = service.update_status.as_ref().is_some_and(|update| update.state == UpdateState::Updating);
    let rolls_back = service.spec.update.as_ref().is_some_and(|it| it.failure_action == FailureAction::Rollback);
    service.previous_spec.as_deref().filter(|_| is_updating && rolls_back)
}

#[cfg(test)]
mod tests {
    use crate::edit;
    use crate::testing::{TestCluster, replicated_spec};
    use crate::volume_test_helpers::{cluster_with_database, spec_with_volumes};
    use skep_model::id::ServiceId;
    use skep_model::network::NetworkSpec;
    use skep_model::service::{
        FailureAction, NetworkAttachmentConfig, STOPPED_REPLICAS_LABEL, Service, ServiceMode, ServiceSpec, UpdateConfig,
    };
    use skep_model::task::TaskState;
    use std::sync::Arc;

    fn protect(spec: &mut ServiceSpec) {
        let labels = [("skep.backup", "@daily"), ("skep.backup-to", "/mnt"), ("skep.standby", "1")];
        spec.labels.extend(labels.map(|(key, value)| (key.to_owned(), value.to_owned())));
    }

    fn roll_back(world: &mut TestCluster, id: &ServiceId) -> Arc<Service> {
        let version = world.store.service(id.as_str()).unwrap().meta.version;
        let writes = edit::update_service(&world.store, id, version, ServiceSpec::default(), true, world.now);
        world.apply_writes(writes.unwrap()).unwrap();
        Arc::clone(world.store.service(id.as_str()).unwrap())
    }

    /// Makes an update whose first task fails, and returns the service after the automatic rollback.
    fn fail_update(world: &mut TestCluster, id: &ServiceId, change: fn(&mut ServiceSpec)) -> Arc<Service> {
        world.update_service(id, |spec| {
            change(spec);
            spec.task.container.image = "broken".into();
            spec.update = Some(UpdateConfig { failure_action: FailureAction::Rollback, ..UpdateConfig::default() });
        });
        world.run_with_volumes_until_idle();
        let task = world.running_tasks(id).pop().unwrap();
        world.report_task_state(&task, TaskState::Failed);
        world.run_with_volumes_until_idle();
        let service = Arc::clone(world.store.service(id.as_str()).unwrap());
        assert_ne!(service.spec.task.container.image, "broken");
        service
    }

    #[test]
    fn a_requested_rollback_keeps_backups_and_standby() {
        let (mut world, id) = cluster_with_database();
        world.update_service(&id, |spec| {
            protect(spec);
            spec.task.container.image = "new".into();
        });
        let service = roll_back(&mut world, &id);
        assert_ne!(service.spec.task.container.image, "new");
        assert!(service.backup.is_some() && service.spec.labels.contains_key("skep.standby"));
    }

    #[test]
    fn an_automatic_rollback_keeps_them_and_restarts_backups_that_the_update_removed() {
        let (mut world, id) = cluster_with_database();
        for change in [protect, |spec: &mut ServiceSpec| spec.labels.clear()] {
            let service = fail_update(&mut world, &id, change);
            assert!(service.backup.is_some() && service.spec.labels.len() == 3, "{service:?}");
        }
    }

    #[test]
    fn a_rollback_does_not_stop_a_service_that_was_updated_while_it_was_stopped() {
        let mut world = TestCluster::with_current_version_nodes(1);
        let id = world.create_service(replicated_spec("web", 2));
        let started = world.store.service(id.as_str()).unwrap().spec.clone();
        world.update_service(&id, |spec| {
            spec.mode = ServiceMode::Replicated { replicas: 0 };
            spec.labels.insert(STOPPED_REPLICAS_LABEL.into(), "2".into());
        });
        world.update_service(&id, |spec| spec.task.container.image = "missing".into());
        world.update_service(&id, |spec| (spec.mode, spec.labels) = (started.mode, started.labels.clone()));
        assert_eq!(roll_back(&mut world, &id).spec, started);
    }

    #[test]
    fn a_spec_without_volumes_gets_no_standby() {
        let mut world = TestCluster::with_current_version_nodes(2);
        let id = world.create_service(replicated_spec("db", 1));
        world.update_service(&id, |spec| {
            *spec = spec_with_volumes("db", 1, &["data"]);
            protect(spec);
        });
        assert!(!roll_back(&mut world, &id).spec.labels.contains_key("skep.standby"));
    }

    #[test]
    fn no_rollback_leads_to_a_network_that_is_gone() {
        let mut world = TestCluster::with_current_version_nodes(1);
        let overlay = NetworkSpec { name: "old".into(), driver: "overlay".into(), ..NetworkSpec::default() };
        let (network, writes) = edit::create_network(&world.store, overlay, world.now, &mut world.ids).unwrap();
        world.apply_writes(writes).unwrap();
        let mut spec = replicated_spec("web", 1);
        spec.update = Some(UpdateConfig { failure_action: FailureAction::Rollback, ..UpdateConfig::default() });
        spec.task.networks = vec![NetworkAttachmentConfig { target: "old".into(), ..Default::default() }];
        let id = world.create_service(spec);
        world.run_until_idle();
        world.update_service(&id, |spec| spec.task.networks.clear());
        world.run_until_idle();
        assert!(edit::remove_network(&world.store, &network).is_err(), "the update may still fail");
        world.advance_clock(60);
        world.run_until_idle();
        world.apply_writes(edit::remove_network(&world.store, &network).unwrap()).unwrap();
        let version = world.store.service(id.as_str()).unwrap().meta.version;
        let refusal = edit::update_service(&world.store, &id, version, ServiceSpec::default(), true, world.now);
        assert!(refusal.unwrap_err().message.contains("was removed"));
    }
}
