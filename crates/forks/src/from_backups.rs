//! Fills the volumes of a fork from the latest backups of its source.

use crate::messages::{Job, NewVolume, NodeJob};
use skep_backup::ServiceBackupOperations;
use skep_backup::repository::{Backup, RepositoryReference, RestoreRequest};
use skep_manager::{ControlApi, backup_plan};
use skep_model::id::NodeId;
use skep_model::{Error, Result, Timestamp};
use std::collections::BTreeMap;

/// Returns the time of the oldest backup that it has used.
pub(crate) async fn restore_volumes(
    control: &ControlApi,
    backups: &dyn ServiceBackupOperations,
    fork_id: &str,
    by_node: &BTreeMap<NodeId, Vec<NewVolume>>,
) -> Result<Timestamp> {
    let volumes = by_node.values().flatten();
    let unplanned = volumes.filter(|it| !it.source_services.iter().any(|service| has_repository(control, service)));
    let problems: Vec<String> = unplanned.map(|volume| no_backup(volume).message).collect();
    if !problems.is_empty() {
        return Err(Error::conflict(problems.join("\n")));
    }
    // Each repository is listed once, so that a service's volumes come from the same backup.
    let mut latest = BTreeMap::<&str, Option<Backup>>::new();
    let mut restores = Vec::new();
    for (node, volumes) in by_node {
        for volume in volumes {
            let service = volume.source_services.iter().find(|service| has_repository(control, service));
            let service = service.ok_or_else(|| no_backup(volume))?;
            let repository = RepositoryReference {
                source: service.clone(),
                node: node.to_string(),
                ..RepositoryReference::default()
            };
            if !latest.contains_key(service.as_str()) {
                latest.insert(service, find_latest(backups, &repository, &volume.source).await?);
            }
            let backup = latest[service.as_str()].as_ref().filter(|backup| backup.volumes.contains(&volume.source));
            let backup = backup.ok_or_else(|| no_backup(volume))?;
            let request = RestoreRequest {
                backup: backup.id.clone(),
                replica: backup.replica.clone(),
                source_volume: volume.source.clone(),
                volume: volume.name.clone(),
                force: false,
            };
            restores.push((repository, request));
        }
    }
    let oldest = latest.values().flatten().map(|backup| backup.time).min();
    let oldest = oldest.ok_or_else(|| Error::conflict("the stack has no volume to restore"))?;
    for (node, volumes) in by_node {
        let backup_bytes = size_of_whole_backups(latest.values().flatten(), volumes);
        let job = Job::CreateEmpty { fork_id: fork_id.into(), volumes: volumes.clone(), backup_bytes };
        NodeJob::begin(control, node, &job).await?;
    }
    for (repository, request) in restores {
        let what = format!("backup {:.8} of volume {}", request.backup, request.source_volume);
        let Err(error) = backups.restore_backup(&repository, request.clone()).await else { continue };
        // A backup that is due at the same time can make the chosen one expire. The copy is then repeated.
        let listing = backups.list_backups(&repository, false).await;
        let has_expired = listing.is_ok_and(|it| it.is_complete && it.backups.iter().all(|it| it.id != request.backup));
        return Err(if has_expired {
            Error::unavailable(format!("{what} has just expired"))
        } else {
            error.context(what)
        });
    }
    Ok(oldest)
}

/// A backup has only the sum of its volumes' sizes. A restore of some of them stops when it reaches the disk's reserve.
fn size_of_whole_backups<'a>(backups: impl Iterator<Item = &'a Backup>, volumes: &[NewVolume]) -> u64 {
    let is_restored = |name: &String| volumes.iter().any(|volume| volume.source == *name);
    backups.filter(|backup| backup.volumes.iter().all(is_restored)).map(|backup| backup.size_bytes).sum()
}

fn has_repository(control: &ControlApi, service: &str) -> bool {
    let plan = control.service(service).ok().and_then(|service| backup_plan(&service.spec.labels).ok()?);
    plan.is_some_and(|plan| plan.password_secret().is_some())
}

/// Finds the last backup of `volume`, from the first replica if that has one.
async fn find_latest(
    backups: &dyn ServiceBackupOperations,
    repository: &RepositoryReference,
    volume: &String,
) -> Result<Option<Backup>> {
    let listing = backups.list_backups(repository, false).await.map_err(|error| {
        // A fork cannot choose its node, as a restore can.
        match error.message.strip_suffix("give --node") {
            Some(reason) => Error::conflict(format!("{reason}make one with skep service backup {}", repository.source)),
            None => error,
        }
    })?;
    if !listing.is_complete {
        let reasons = listing.warnings.join("; ");
        return Err(Error::conflict(format!(
            "the latest backup of service {0} may be out of reach: {reasons}. skep service backup {0} makes a new one",
            repository.source
        )));
    }
    let first_replica = format!("{}.1", repository.source);
    let with_volume = listing.backups.into_iter().filter(|backup| backup.volumes.contains(volume));
    Ok(with_volume.max_by_key(|backup| (backup.replica == first_replica, backup.time)))
}

/// An empty database would be healthy too.
fn no_backup(volume: &NewVolume) -> Error {
    Error::conflict(format!(
        "volume {} has no backup in a repository: back up service {} with backup-password-secret, or give it the setting \
         fork-replace: {}=empty",
        volume.source,
        volume.source_services.join(" or "),
        volume.target
    ))
}
