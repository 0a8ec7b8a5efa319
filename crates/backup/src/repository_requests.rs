//! Handles API requests to list, check and restore the backups in a restic repository. This runs on any manager.

use crate::CHECK_TOPIC;
use crate::context::BackupContext;
use crate::known_destinations::{destinations_of_service, knows_destinations, own_swarm_tag};
use crate::repository::{Backup, BackupListing, RepositoryAction, RepositoryReference, RestoreReport, RestoreRequest};
use crate::repository_access::{RepositoryAccess, repository_location, validate_location};
use crate::repository_check::nodes_that_read;
use skep_jobs::record_job_outcome;
use skep_manager::{ControlApi, backup_plan};
use skep_model::id::NodeId;
use skep_model::node::{Node, NodeState};
use skep_model::service::Service;
use skep_model::task::TaskState;
use skep_model::{Error, Result, Timestamp};
use skep_restic::{BackupList, BackupSelector};
use std::collections::BTreeSet;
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
    for node in &nodes {
        match access.run(control, node, action.clone()).await {
            Ok(report) => {
                backups.extend(report.backups);
                warnings.extend(report.warnings);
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
    if let Some(service) = service {
        let mut others = other_nodes_with_backups(control, &service, &access, &nodes);
        others.retain(|_| reference.node.is_empty());
        let newest_at = backups.last().map(|newest| newest.time);
        let is_newer = |backup: &Backup| Some(backup.time) > newest_at;
        let elsewhere = Box::pin(search_other_nodes(control, &access, &others, is_newer)).await;
        let last = find_last_backup(control, &service, &access.location, &elsewhere.failed_nodes);
        warnings.extend(last.and_then(|last| last.describe_if_unlisted(&backups)));
        warnings.extend(elsewhere.newer_backups);
    }
    let is_complete = warnings.is_empty();
    let own = own_swarm_tag(control)?;
    let foreign: Vec<_> = backups.iter().filter(|it| it.swarm.is_some() && !it.belongs_to_swarm(&own)).collect();
    if let Some(newest) = foreign.last() {
        let count = foreign.len();
        warnings.push(format!("{count} of these backups are of another swarm; the newest is {:.8}", newest.id));
    }
    Ok(BackupListing { backups, warnings, is_complete })
}

/// A service's last backup, which a listing may lack. `latest` would then be an older backup.
struct LastBackup {
    at: Timestamp,
    /// The nodes with a directory of its backups that are down, removed or unreadable. Empty for a bucket, which may
    /// list a new object only after a while.
    absent_nodes: Vec<String>,
}

/// Returns `None` if every place at `location` that has got a backup of the service can be listed completely.
fn find_last_backup(
    control: &ControlApi,
    service: &Service,
    location: &str,
    failed_nodes: &BTreeSet<NodeId>,
) -> Option<LastBackup> {
    let at = Some(service.backup.as_ref()?.succeeded_at).filter(|at| at.is_set())?;
    let mut places = destinations_of_service(control, service).places;
    places.retain(|place| place.location == location);
    let is_bucket = places.iter().any(|place| place.node.is_empty());
    places.retain(|place| {
        let is_up = control.node(place.node.as_str()).is_ok_and(|node| node.status.state == NodeState::Ready);
        !place.node.is_empty() && (!is_up || failed_nodes.contains(&place.node))
    });
    let absent_nodes = Vec::from_iter(places.into_iter().map(|place| place.hostname));
    (is_bucket || !absent_nodes.is_empty()).then_some(LastBackup { at, absent_nodes })
}

impl LastBackup {
    /// Whether `selector` may mean a backup that `listed` lacks, if it lacks the last one.
    fn may_affect(&self, selector: &BackupSelector, listed: &[Backup]) -> bool {
        match selector {
            BackupSelector::Latest => true,
            BackupSelector::NotAfter(second) if self.absent_nodes.is_empty() => self.at.as_secs() <= *second,
            // An absent node may have any number of backups from after the listed ones.
            BackupSelector::NotAfter(second) => listed.iter().all(|backup| backup.time.as_secs() < *second),
            BackupSelector::IdPrefix(_) => false,
        }
    }

    fn describe_if_unlisted(&self, listed: &[Backup]) -> Option<String> {
        if listed.iter().any(|backup| backup.time.as_secs() >= self.at.as_secs()) {
            return None;
        }
        let time = self.at.to_chrono().format("%F %T UTC");
        Some(match self.absent_nodes.join(" or ").as_str() {
            "" => format!("the bucket does not list the backup of {time}, which was removed or may appear later"),
            hosts => {
                format!("the last backup, of {time}, may be on node {hosts}, which is down, removed or unreadable")
            }
        })
    }
}

/// Lists the nodes besides `listed` in whose directory a move may have left backups of the service.
fn other_nodes_with_backups(
    control: &ControlApi,
    service: &Service,
    access: &RepositoryAccess,
    listed: &BTreeSet<NodeId>,
) -> Vec<Arc<Node>> {
    let mut found = Vec::new();
    for place in destinations_of_service(control, service).places {
        if place.location != access.location || place.node.is_empty() || listed.contains(&place.node) {
            continue;
        }
        let Ok(node) = control.node(place.node.as_str()) else { continue };
        if node.status.state == NodeState::Ready {
            found.push(node);
        }
    }
    found
}

#[derive(Default)]
struct OtherNodes {
    /// A message for each node that has a newer backup.
    newer_backups: Vec<String>,
    /// The nodes that could not list their backups.
    failed_nodes: BTreeSet<NodeId>,
}

async fn search_other_nodes(
    control: &ControlApi,
    access: &RepositoryAccess,
    nodes: &[Arc<Node>],
    is_newer: impl Fn(&Backup) -> bool,
) -> OtherNodes {
    let mut found = OtherNodes::default();
    for node in nodes {
        let host = &node.description.hostname;
        match access.run(control, &node.id, RepositoryAction::List).await {
            Ok(report) if report.backups.iter().any(&is_newer) => {
                let message = format!("node {host} has a later backup: list or restore it with --node {host}");
                found.newer_backups.push(message);
            }
            Ok(_) => {}
            Err(error) => {
                tracing::debug!(%error, "cannot list the backups on a service's earlier node");
                found.failed_nodes.insert(node.id.clone());
            }
        }
    }
    found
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
    if let Some(service) = service {
        Box::pin(ensure_no_newer_backup(control, &service, &access, &node, &request, &selector)).await?;
    }
    let mut report = access.run(control, &node.id, RepositoryAction::Restore(request)).await?;
    let backup = report.backups.pop().ok_or_else(|| Error::internal("the node has not said what it has restored"))?;
    Ok(RestoreReport { backup, replaced_volume: report.replaced_volume })
}

/// Fails if `selector` would choose a later backup of the volume, were the directories of all nodes one repository, and
/// the listing of a bucket complete.
async fn ensure_no_newer_backup(
    control: &ControlApi,
    service: &Service,
    access: &RepositoryAccess,
    node: &Node,
    request: &RestoreRequest,
    selector: &BackupSelector,
) -> Result<()> {
    let others = other_nodes_with_backups(control, service, access, &[node.id.clone()].into());
    let is_all_here =
        others.is_empty() && find_last_backup(control, service, &access.location, &BTreeSet::new()).is_none();
    if is_all_here || matches!(selector, BackupSelector::IdPrefix(_)) {
        return Ok(());
    }
    let backups = access.run(control, &node.id, RepositoryAction::List).await?.backups;
    let list = BackupList { backups, ..BackupList::default() };
    // The restore itself says why it cannot choose a backup.
    let Ok(chosen) = list.select(selector, &request.source_volume, &request.replica) else { return Ok(()) };
    let is_newer = |other: &Backup| is_better_choice(other, chosen, &request.source_volume, selector);
    let OtherNodes { newer_backups: mut newer, failed_nodes } =
        search_other_nodes(control, access, &others, is_newer).await;
    let last = find_last_backup(control, service, &access.location, &failed_nodes);
    let last = last.filter(|last| last.may_affect(selector, &list.backups));
    newer.extend(last.and_then(|last| last.describe_if_unlisted(&list.backups)));
    if newer.is_empty() {
        return Ok(());
    }
    Err(Error::conflict(format!(
        "{}; for the older one on node {}, give its ID {:.8}",
        newer.join("; "),
        node.description.hostname,
        chosen.id
    )))
}

/// Whether `other` is a later backup than `chosen` of the same replica's `volume`, and `selector` allows it.
fn is_better_choice(other: &Backup, chosen: &Backup, volume: &str, selector: &BackupSelector) -> bool {
    let is_allowed = match selector {
        BackupSelector::Latest => true,
        BackupSelector::NotAfter(second) => other.time.as_secs() <= *second,
        BackupSelector::IdPrefix(_) => false,
    };
    let has_volume = other.replica == chosen.replica && other.volumes.iter().any(|name| name == volume);
    is_allowed && has_volume && other.time > chosen.time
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

    fn backup(replica: &str, volume: &str, day: u32) -> Backup {
        let time = Timestamp::parse_rfc3339(&format!("2027-01-{day:02}T03:00:00Z")).unwrap();
        Backup { time, replica: replica.into(), volumes: vec![volume.into()], ..Backup::default() }
    }

    fn stops_restore(other: &Backup, selector: &str) -> bool {
        is_better_choice(other, &backup("db.1", "data", 2), "data", &selector.parse().unwrap())
    }

    #[test]
    fn only_a_later_backup_that_the_user_may_mean_stops_a_restore() {
        let later = backup("db.1", "data", 4);
        assert!(stops_restore(&later, "latest"));
        assert!(stops_restore(&later, "2027-01-04"));
        assert!(!stops_restore(&later, "2027-01-03"));
        assert!(!stops_restore(&later, "0123abcd"));
        assert!(!stops_restore(&backup("db.1", "data", 2), "latest"), "nodes may mount the same directory");
        assert!(!stops_restore(&backup("db.2", "data", 4), "latest"));
        assert!(!stops_restore(&backup("db.1", "wal", 4), "latest"));
    }

    #[test]
    fn a_time_after_the_listed_backups_may_mean_one_of_an_absent_node() {
        let listed = [backup("db.1", "data", 2), backup("db.1", "data", 4)];
        let is_affected = |absent_nodes: &[String], selector: &str| {
            let last = LastBackup { at: backup("db.1", "data", 8).time, absent_nodes: absent_nodes.to_vec() };
            last.may_affect(&selector.parse().unwrap(), &listed)
        };
        let absent = ["h2".to_owned()];
        assert!(is_affected(&absent, "2027-01-06") && is_affected(&absent, "2027-01-09"));
        assert!(!is_affected(&absent, "2027-01-03") && !is_affected(&absent, "2027-01-04T03:00:00Z"));
        assert!(!is_affected(&[], "2027-01-06") && is_affected(&[], "2027-01-09"), "a bucket lacks only the last one");
    }

    #[test]
    fn a_listing_must_have_the_last_backup_that_was_written() {
        let backups = [backup("db.1", "data", 2), backup("db.1", "data", 4)];
        let last = |at| LastBackup { at, absent_nodes: Vec::new() };
        assert!(last(backups[1].time).describe_if_unlisted(&backups[..1]).is_some());
        assert_eq!(last(backups[1].time).describe_if_unlisted(&backups), None);
        assert_eq!(last(backups[0].time).describe_if_unlisted(&backups[1..]), None, "it may have expired since");
    }
}
