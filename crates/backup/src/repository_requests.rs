//! Handles API requests to list, check and restore the backups in a restic repository. This runs on any manager.

use crate::CHECK_TOPIC;
use crate::context::BackupContext;
use crate::known_destinations::{destinations_of_service, knows_destinations, own_swarm_tag};
use crate::repository::{
    AbsentNode, BackupListing, OtherNode, RepositoryAction, RepositoryReference, RestoreReport, RestoreRequest,
    UnlistedBackups,
};
use crate::repository_access::{RepositoryAccess, repository_location, validate_location};
use crate::repository_check::nodes_that_read;
use skep_jobs::record_job_outcome;
use skep_manager::{ControlApi, backup_plan};
use skep_model::backup_status::KnownDestination;
use skep_model::id::NodeId;
use skep_model::job_schedule::BackupStatus;
use skep_model::node::{Node, NodeState};
use skep_model::service::{Service, ServiceMode};
use skep_model::task::TaskState;
use skep_model::volume::Volume;
use skep_model::{Error, ErrorKind, Result, Timestamp};
use skep_restic::{Backup, BackupList, BackupSelector};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub(crate) async fn list_backups(
    context: &BackupContext,
    reference: &RepositoryReference,
    verifies: bool,
) -> Result<BackupListing> {
    let control = &context.control;
    let (access, service) = resolve(control, reference)?;
    let nodes = match reference.node.as_str() {
        "" => nodes_that_read(context, &access, service.as_deref()),
        name => [control.node(name)?.id.clone()].into(),
    };
    let action = if verifies { RepositoryAction::Check } else { RepositoryAction::List };
    let mut backups = Vec::new();
    let mut warnings = Vec::new();
    let mut failures = Vec::new();
    let mut repository_ids = Vec::new();
    for node in &nodes {
        match access.run(control, node, action.clone()).await {
            Ok(report) => {
                backups.extend(report.backups);
                warnings.extend(report.warnings);
                repository_ids.push(report.repository_id);
            }
            Err(error) => failures.push(error),
        }
    }
    let has_failed = if verifies { !failures.is_empty() } else { failures.len() == nodes.len() };
    let outcome = failures.first().filter(|_| has_failed).cloned().map_or(Ok(()), Err);
    // Only a check with the service's own settings says something about its backups.
    let is_as_scheduled = [&reference.node, &reference.password_secret, &reference.bucket_secret].map(String::is_empty);
    if let Some(service) = service.as_ref().filter(|_| verifies && is_as_scheduled == [true; 3]) {
        record_job_outcome(&context.control, &service.id, CHECK_TOPIC, &outcome).await;
    }
    outcome?;
    // Nodes that mount the same directory list the same backups.
    backups.sort_by(|a, b| (a.time, &a.id).cmp(&(b.time, &b.id)));
    backups.dedup();
    warnings.dedup();
    warnings.extend(failures.into_iter().map(|error| error.message));
    let unlisted = match service {
        Some(service) => Box::pin(find_unlisted_backups(control, &service, &access, &nodes, &repository_ids)).await,
        None => UnlistedBackups::default(),
    };
    let is_readable = warnings.is_empty();
    let later = unlisted.describe_later_backups(&backups);
    let is_complete = is_readable && later.is_empty();
    warnings.extend(if later.is_empty() { unlisted.describe_all(&backups) } else { later });
    let own = own_swarm_tag(control)?;
    let foreign: Vec<_> = backups.iter().filter(|it| it.swarm.is_some() && !it.belongs_to_swarm(&own)).collect();
    if let Some(newest) = foreign.last() {
        let count = foreign.len();
        warnings.push(format!("{count} of these backups are of another swarm; the newest is {:.8}", newest.id));
    }
    Ok(BackupListing { backups, warnings, is_complete, is_readable, unlisted })
}

/// Asks the nodes besides `listed` in whose directory a move may have left backups of the service.
/// `repository_ids` are those of the repositories that `listed` have read.
async fn find_unlisted_backups(
    control: &ControlApi,
    service: &Service,
    access: &RepositoryAccess,
    listed: &BTreeSet<NodeId>,
    repository_ids: &[String],
) -> UnlistedBackups {
    let mut places = destinations_of_service(control, service).places;
    places.retain(|place| place.location == access.location);
    let forgotten = if access.is_directory() { find_forgotten_places(control, service, &places) } else { Vec::new() };
    let mut unlisted = UnlistedBackups {
        is_bucket: places.iter().any(|place| place.node.is_empty()),
        is_known_repository: places.iter().any(|place| repository_ids.contains(&place.id)),
        is_replicated_job: matches!(service.spec.mode, ServiceMode::ReplicatedJob { .. }),
        last_backup_at: service.backup.as_ref().map(time_of_last_backup).unwrap_or_default(),
        ..UnlistedBackups::default()
    };
    if access.is_directory() && (places.is_empty() || unlisted.is_known_repository) {
        unlisted.last_backups_by_replica = find_last_backups_by_replica(control, service);
    }
    let is_up = |node: &NodeId| control.node(node.as_str()).is_ok_and(|node| node.status.state == NodeState::Ready);
    let is_listed = |node: &NodeId| listed.contains(node) && is_up(node);
    for place in places.iter().chain(&forgotten).filter(|place| !place.node.is_empty() && !is_listed(&place.node)) {
        let hostname = place.hostname.clone();
        if is_up(&place.node) {
            match access.run(control, &place.node, RepositoryAction::List).await {
                Ok(report) => {
                    unlisted.other_nodes.push(OtherNode { hostname, backups: report.backups });
                    continue;
                }
                Err(error) if error.kind == ErrorKind::NotFound && forgotten.contains(place) => continue,
                Err(error) => tracing::debug!(%error, "cannot list the backups on a service's earlier node"),
            }
        }
        let has_own_repository = !repository_ids.contains(&place.id);
        unlisted.absent_nodes.push(AbsentNode { hostname, has_own_repository });
    }
    unlisted
}

/// A service forgets its places when its destination is changed or removed, even for one deploy. Its volumes still know
/// the node of their last backup, but not the directory.
fn find_forgotten_places(control: &ControlApi, service: &Service, known: &[KnownDestination]) -> Vec<KnownDestination> {
    let mut places: Vec<KnownDestination> = Vec::new();
    for record in control.backup_volumes_grouped_by_slot(service).iter().flat_map(|slot| &slot.volumes) {
        // A machine keeps its name when it joins again.
        let is_same =
            |place: &KnownDestination| place.node == record.backup_node || place.hostname == record.backup_hostname;
        if !record.backup_node.is_empty() && !known.iter().chain(&places).any(is_same) {
            let (node, hostname) = (record.backup_node.clone(), record.backup_hostname.clone());
            places.push(KnownDestination { node, hostname, ..KnownDestination::default() });
        }
    }
    places
}

fn find_last_backups_by_replica(control: &ControlApi, service: &Service) -> BTreeMap<String, Timestamp> {
    // A backup by hand has no node, and another service that uses the volume may have its own repository.
    let is_own = |record: &&Arc<Volume>| !record.backup_node.is_empty() && record.users.len() == 1;
    let slots = control.backup_volumes_grouped_by_slot(service).into_iter();
    slots
        .filter_map(|slot| {
            let at = slot.volumes.iter().filter(is_own).map(|record| record.backed_up_at).max()?;
            Some((slot.slot_name, at))
        })
        .collect()
}

/// `latest` also selects a backup that an identity has requested.
fn time_of_last_backup(status: &BackupStatus) -> Timestamp {
    let requested = &status.of_identities;
    if requested.error.is_empty() { status.succeeded_at.max(requested.began_at) } else { status.succeeded_at }
}

pub(crate) async fn prepare_restore(
    control: &ControlApi,
    reference: &RepositoryReference,
    backup: &str,
) -> Result<Vec<String>> {
    let (access, Some(service)) = resolve(control, reference)? else {
        return Err(Error::invalid(
            "only the restore of a service can be prepared: give its name as Repository.Source",
        ));
    };
    let node = control.node(&reference.node)?;
    let excluded = check_constraints(control, &service, &node)?;
    let action = match knows_destinations(control, &node.id) {
        true => RepositoryAction::PrepareRestore {
            backup: backup.to_owned(),
            container_prefix: format!("{}.", service.spec.name),
        },
        false => RepositoryAction::List,
    };
    Ok(access.run(control, &node.id, action).await?.warnings.into_iter().chain(excluded).collect())
}

/// Fails if a running service could not start again on `node`. One that is down anyway only gets a warning.
fn check_constraints(control: &ControlApi, service: &Service, node: &Node) -> Result<Option<String>> {
    if control.meets_constraints(&service.spec.task.placement, &node.id) {
        return Ok(None);
    }
    let problem = format!(
        "the constraints of service {} exclude node {}: change them with skep service update --constraint-rm",
        service.spec.name, node.description.hostname
    );
    let tasks = control.tasks_of_service(&service.id);
    if tasks.iter().any(|task| task.is_active() && task.status.state == TaskState::Running) {
        return Err(Error::conflict(problem));
    }
    Ok(Some(problem))
}

pub(crate) async fn download_backup(
    control: &ControlApi,
    reference: &RepositoryReference,
    request: RestoreRequest,
) -> Result<()> {
    let (access, _) = resolve(control, reference)?;
    let node = control.node(&reference.node)?;
    if !knows_destinations(control, &node.id) {
        let host = &node.description.hostname;
        return Err(Error::not_implemented(format!("node {host} is too old to download a backup ahead: upgrade it")));
    }
    access.run(control, &node.id, RepositoryAction::Download(request)).await.map(drop)
}

pub(crate) async fn restore_backup(
    control: &ControlApi,
    reference: &RepositoryReference,
    request: RestoreRequest,
) -> Result<RestoreReport> {
    let selector = request.backup.parse::<BackupSelector>().map_err(|error| Error::invalid(error.to_string()))?;
    if reference.node.is_empty() {
        return Err(Error::invalid("a restore needs the node on which to write the volume: give Repository.Node"));
    }
    let (access, service) = resolve(control, reference)?;
    let node = control.node(&reference.node)?;
    let request = RestoreRequest { replica: with_node_id(control, &request.replica), ..request };
    if let Some(service) = service {
        Box::pin(check_choice_of_backup(control, &service, &access, &node, &request, &selector)).await?;
    }
    let mut report = access.run(control, &node.id, RepositoryAction::Restore(request)).await?;
    let backup = report.backups.pop().ok_or_else(|| Error::internal("the node has not said what it has restored"))?;
    Ok(RestoreReport { backup, replaced_volume: report.replaced_volume })
}

/// A replica without a number is named after its node's ID. Messages show the node's name instead, so users give that.
fn with_node_id(control: &ControlApi, replica: &str) -> String {
    let by_name = replica.split_once('.').and_then(|(service, host)| {
        let node = control.node(host).ok().filter(|node| node.description.hostname == host)?;
        host.parse::<u64>().is_err().then(|| format!("{service}.{}", node.id))
    });
    by_name.unwrap_or_else(|| replica.to_owned())
}

/// Fails if `selector` chooses the backup of another replica, or would choose a later one, were the directories of all
/// nodes one complete repository.
async fn check_choice_of_backup(
    control: &ControlApi,
    service: &Service,
    access: &RepositoryAccess,
    node: &Node,
    request: &RestoreRequest,
    selector: &BackupSelector,
) -> Result<()> {
    let is_id = matches!(selector, BackupSelector::IdPrefix(_));
    if is_id && !request.replica.is_empty() {
        return Ok(());
    }
    let report = access.run(control, &node.id, RepositoryAction::List).await?;
    let list = BackupList { backups: report.backups, ..BackupList::default() };
    // The restore itself says why it cannot choose a backup.
    let Ok(chosen) = list.select(selector, &request.source_volume, &request.replica) else { return Ok(()) };
    if request.replica.is_empty() {
        require_own_replica(control, service, node, &request.volume, chosen)?;
    }
    if is_id {
        return Ok(());
    }
    let listed = [node.id.clone()].into();
    let unlisted = find_unlisted_backups(control, service, access, &listed, &[report.repository_id]).await;
    unlisted.require_best_choice(&list.backups, chosen, selector, Some(&request.source_volume))
}

/// Backups stay on a node when their volume moves, so its directory may hold only those of the replica that was there
/// before. Restoring one would leave two replicas with the same data.
fn require_own_replica(
    control: &ControlApi,
    service: &Service,
    node: &Node,
    volume: &str,
    chosen: &Backup,
) -> Result<()> {
    let slots = control.backup_volumes_grouped_by_slot(service);
    let is_target = |record: &Arc<Volume>| record.name == volume && record.node == node.id;
    let users =
        Vec::from_iter(slots.iter().filter(|slot| slot.volumes.iter().any(is_target)).map(|slot| &slot.slot_name));
    let replica = &chosen.replica;
    let is_elsewhere = !users.contains(&replica) && slots.iter().any(|slot| slot.slot_name == *replica);
    match users.first().filter(|_| is_elsewhere) {
        None => Ok(()),
        Some(user) => Err(Error::conflict(format!(
            "volume {volume} on node {} belongs to {user}, and backup {:.8} to {replica}: if the volume has moved, copy \
             the repository from its earlier node. To give it that replica's data, add --replica {replica}",
            node.description.hostname, chosen.id
        ))),
    }
}

/// Also returns the service, if `reference` names one.
fn resolve(control: &ControlApi, reference: &RepositoryReference) -> Result<(RepositoryAccess, Option<Arc<Service>>)> {
    let RepositoryReference { source, password_secret, bucket_secret, .. } = reference;
    if !source.contains('/') {
        let service = control.service(source)?;
        let plan = backup_plan(&service.spec.labels).map_err(Error::invalid)?;
        let Some((own_password, plan)) = plan.as_ref().and_then(|plan| Some((plan.password_secret()?, plan))) else {
            return Err(Error::invalid(format!(
                "service {source} has no backup repository: restore a tar with skep volume restore VOLUME FILE, give \
                 the directory or URL of a repository, or set --backup-password-secret for future backups"
            )));
        };
        let password_secret = if password_secret.is_empty() { own_password } else { password_secret };
        let bucket_secret = if bucket_secret.is_empty() { &plan.secret } else { bucket_secret };
        let location = repository_location(&service, plan);
        let access = RepositoryAccess::new(control, location, password_secret, bucket_secret, Some(&service))?;
        return Ok((access, Some(service)));
    }
    validate_location(source)?;
    if password_secret.is_empty() {
        return Err(Error::invalid(format!("repository {source} needs its password: give --backup-password-secret")));
    }
    if !source.starts_with('/') && bucket_secret.is_empty() {
        return Err(Error::invalid(format!("repository {source} needs the keys of its bucket: give --backup-secret")));
    }
    Ok((RepositoryAccess::new(control, source.clone(), password_secret, bucket_secret, None)?, None))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_backup_may_be_one_that_an_identity_has_made() {
        let mut status = BackupStatus { succeeded_at: Timestamp(1), ..BackupStatus::default() };
        assert_eq!(time_of_last_backup(&status), Timestamp(1));
        status.of_identities.began_at = Timestamp(2);
        assert_eq!(time_of_last_backup(&status), Timestamp(2));
        status.of_identities.error = "the disk is full".into();
        assert_eq!(time_of_last_backup(&status), Timestamp(1));
    }
}
