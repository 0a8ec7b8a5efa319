//! Validates the swarm's own backup plan, and pauses all plans after a restore. The swarm's plan has the labels of a
//! service's plan, set on the swarm by `swarm update`.

use crate::cluster_object::edit_cluster;
use crate::cron_schedule::CronSchedule;
use crate::labels::references::{find_referenced_secret, find_swarm_secret};
use crate::labels::service::{BACKUP, BACKUP_CHECK, non_empty_label, parse_backup_plan, referenced_secret_names};
use crate::store::Store;
use crate::store_command::Write;
use skep_model::backup_status::SwarmBackupStatus;
use skep_model::secret::Secret;
use skep_model::service::Service;
use std::collections::BTreeMap;

type Labels = BTreeMap<String, String>;

/// Validates the plan in the swarm's new `labels`, if it differs from the `present` one.
///
/// # Errors
/// A setting is malformed or missing, or a service has the same password.
pub(crate) fn validate_swarm_backup_plan(store: &Store, labels: &Labels, present: &Labels) -> Result<(), String> {
    let is_of_plan = |(key, _): &(&String, &String)| key.starts_with(BACKUP);
    if labels.iter().filter(is_of_plan).eq(present.iter().filter(is_of_plan)) {
        return Ok(());
    }
    let Some(plan) = parse_backup_plan(labels)? else { return Ok(()) };
    for key in [BACKUP, BACKUP_CHECK] {
        let Some(pattern) = non_empty_label(labels, key).filter(|pattern| *pattern != "off") else { continue };
        CronSchedule::validate_new_pattern(pattern, "").map_err(|reason| format!("label {key}: {reason}"))?;
    }
    if plan.repository.is_none() {
        return Err("the backup of the swarm needs a password: give --backup-password-secret".into());
    }
    for name in referenced_secret_names(labels) {
        let secret = find_swarm_secret(store, name).ok_or_else(|| format!("secret not found: {name}"))?;
        if !skep_settings::variables::names_in_secret(&secret.spec.labels).is_empty() {
            return Err(format!(
                "the variables of secret {name} are filled in only for tasks: make one with skep secret create"
            ));
        }
    }
    store.services().try_for_each(|service| require_own_password(store, labels, service))
}

/// Refuses a service that mounts, or whose backups have, the password of the plan in `swarm_labels`, since its node would learn it.
pub(crate) fn require_own_password(store: &Store, swarm_labels: &Labels, service: &Service) -> Result<(), String> {
    let is_used = |secret: &Secret| {
        password_name(&service.spec.labels)
            .and_then(|name| find_referenced_secret(store, service, &name))
            .is_some_and(|own| own.id == secret.id)
            || service.spec.task.container.secrets.iter().any(|mounted| mounted.secret_id == secret.id)
    };
    match password_name(swarm_labels).and_then(|name| find_swarm_secret(store, &name)) {
        Some(of_swarm) if is_used(of_swarm) => Err(format!(
            "service {} and the swarm cannot share the backup password in secret {}, which only managers may hold: \
             create another secret",
            service.spec.name, of_swarm.spec.name
        )),
        _ => Ok(()),
    }
}

fn password_name(labels: &Labels) -> Option<String> {
    parse_backup_plan(labels).ok()??.password_secret().map(str::to_owned)
}

/// Returns whether the swarm's plan names `secret`.
pub(crate) fn swarm_backup_uses_secret(store: &Store, secret: &Secret) -> bool {
    let Some(labels) = store.cluster().map(|cluster| &cluster.spec.labels) else { return false };
    referenced_secret_names(labels).filter_map(|name| find_swarm_secret(store, name)).any(|named| named.id == secret.id)
}

/// Returns the write that pauses the backups of a restored swarm, if it has any. It may be a copy for a test, and would
/// then write into the backups of the original, and remove them as expired.
pub fn pause_backups(store: &Store) -> Vec<Write> {
    let has_own_plan = store.cluster().is_some_and(|cluster| non_empty_label(&cluster.spec.labels, BACKUP).is_some());
    let has_plans = has_own_plan || store.services().any(|service| service.backup.is_some());
    update_swarm_backup_status(store, |status| status.is_paused |= has_plans)
}

/// Returns the write that applies `change`, unless that changes nothing.
pub fn update_swarm_backup_status(store: &Store, change: impl FnOnce(&mut SwarmBackupStatus)) -> Vec<Write> {
    edit_cluster(store, |cluster| change(&mut cluster.backups))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TestCluster;
    use crate::volume_test_helpers::{spec_with_label, spec_with_volumes};

    #[test]
    fn a_restored_swarm_is_paused_only_if_it_has_a_plan() {
        let mut world = TestCluster::with_current_version_nodes(1);
        assert!(pause_backups(&world.store).is_empty());
        let scheduled = spec_with_label(spec_with_volumes("db", 1, &["data"]), BACKUP, "@daily");
        world.create_service(spec_with_label(scheduled, "skep.backup-to", "/mnt"));
        world.apply_writes(pause_backups(&world.store)).unwrap();
        assert!(world.store.cluster().unwrap().backups.is_paused);
    }
}
