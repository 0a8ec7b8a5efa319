//! Keeps a service stopped while a restore has replaced only some of its volumes.

use crate::labels::lookup::non_empty_label;
use skep_model::service::{ServiceMode, ServiceSpec, UNFINISHED_RESTORE_LABEL};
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

/// Whether an update is made during a restore, or marks its beginning or its end.
pub(crate) fn covers_update(before: &ServiceSpec, after: &ServiceSpec) -> bool {
    [before, after].iter().any(|spec| spec.labels.contains_key(UNFINISHED_RESTORE_LABEL))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::edit;
    use crate::testing::TestCluster;
    use crate::volume_test_helpers::spec_with_volumes;
    use skep_model::id::ServiceId;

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
