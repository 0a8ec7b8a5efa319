//! Makes the plan of a restore. Changes nothing.

use super::targets::{Placement, RestoreTarget, choose_targets, volumes_not_in_backup};
use super::{Plan, ServiceState};
use crate::requests::service_path;
use crate::specs::stopping::scale_spec_to_zero;
use crate::wait::progress::fetch_tasks;
use crate::{Error, Result, Session};
use serde_json::json;
use skep_api_types::node::Node;
use skep_api_types::paths::build_query_string;
use skep_api_types::service::{
    BackupList, BackupListRequest, BackupRepository, RepositoryBackup, Service, ServiceSpec,
};
use skep_api_types::task::Task;
use skep_api_types::volume::VolumeCopy;
use skep_model::service::{STOPPED_REPLICAS_LABEL, UNFINISHED_RESTORE_LABEL};
use std::collections::BTreeSet;
use std::time::Duration;

/// Has the manager choose the backup, so that the rules of `volume restore --backup` apply.
pub async fn find_backup(
    session: &dyn Session,
    service: &str,
    wanted: &str,
    node: Option<&Node>,
) -> Result<RepositoryBackup> {
    let node_id = node.map(|node| node.id.clone()).unwrap_or_default();
    let repository = BackupRepository { source: service.to_owned(), node: node_id, ..BackupRepository::default() };
    let request = BackupListRequest { repository, backup: wanted.to_owned(), ..BackupListRequest::default() };
    let list: BackupList = match session.post_decoded("/skep/repository/backups", request).await {
        Err(error) if error.is_unavailable() && node.is_none() => {
            return Err(Error::new(format!(
                "{error}\nIf another node can read the repository, restore there with --node"
            )));
        }
        list => list?,
    };
    session.notify_all(list.warnings);
    match &list.backups[..] {
        [backup] if !wanted.is_empty() => Ok(backup.clone()),
        _ => {
            Err(Error::new(format!("{wanted:?} names no backup: give an ID that skep service backups {service} lists")))
        }
    }
}

/// Plans to restore `backup` on `node`, or else where the volumes are. `time` is the backup's time as the user reads it.
///
/// # Errors
/// The service cannot be stopped, or a volume cannot be restored.
pub async fn prepare(
    session: &dyn Session,
    service: &Service,
    backup: RepositoryBackup,
    time: String,
    node: Option<&Node>,
    progress_timeout: Duration,
) -> Result<Plan> {
    let name = &service.spec.name;
    if service.spec.mode.replicated.is_none() {
        return Err(Error::new(format!(
            "{name} is not restored, because a job or a global service cannot be stopped for it. While no task uses the \
             volumes ({}), run this for each: skep volume restore --force --backup {} VOLUME {name}",
            backup.volumes.join(", "),
            backup.short_id()
        )));
    }
    let copies: Vec<VolumeCopy> = session.get("/skep/volumes?all=1").await?;
    let unmounted = backup.volumes.iter().find(|volume| !may_mount(&service.spec, volume));
    let targets = choose_targets(name, &backup, &copies, node).map_err(|error| match unmounted {
        None => error,
        Some(volume) => Error::new(format!(
            "{name} is not restored, because it no longer mounts volume {volume}. The backup has {}. Stop the service, \
             and run this for each of those that it needs, with that volume's present name as VOLUME: skep volume restore \
             --force --backup {} --source-volume NAME_IN_BACKUP VOLUME {name}",
            backup.volumes.join(", "),
            backup.short_id()
        )),
    })?;
    require_no_other_user(session, name, &targets, &copies).await?;
    check_targets(session, name, &backup, &targets).await?;
    warn_of_unmounted_volumes(session, &service.spec, &targets);
    for volume in volumes_not_in_backup(&service.spec, &backup, &copies) {
        session.notify(format!(
            "WARNING: backup {} lacks volume {volume}, which keeps its present content. It may not match the restored \
             volumes",
            backup.short_id()
        ));
    }
    warn_of_absent_node(session, name, &targets, &copies);
    let plan = Plan {
        service_id: service.id.clone(),
        service_name: name.clone(),
        backup,
        time,
        targets,
        layout: layout_of(&service.spec),
        found: state_of(&service.spec)?,
        was_unfinished: service.spec.labels.contains_key(UNFINISHED_RESTORE_LABEL),
        progress_timeout,
    };
    require_room(session, &plan)
        .await
        .map_err(|error| Error::new(format!("{error}\n{name} is neither stopped nor restored")))?;
    Ok(plan)
}

/// Fails if a running task could not start again after the restore.
pub(super) async fn require_room(session: &dyn Session, plan: &Plan) -> Result {
    let Some(target) = plan.targets.first() else { return Ok(()) };
    let query = build_query_string(&[("replica", &plan.backup.replica), ("node", &target.node_id)]);
    match session.get_bytes(&format!("{}/restore/room{query}", service_path(&plan.service_id))).await {
        // A manager before 0.5 lacks the route.
        Err(error) if error.is_not_found() => Ok(()),
        response => response.map(drop),
    }
}

/// The swarm does not switch a running task to another copy, so the restore would stop halfway.
pub(super) async fn require_no_other_user(
    session: &dyn Session,
    service: &str,
    targets: &[RestoreTarget],
    copies: &[VolumeCopy],
) -> Result {
    for RestoreTarget { volume, placement, .. } in targets {
        let Placement::NewCopy { replaces: Some(node) } = placement else { continue };
        let is_replaced = |copy: &&VolumeCopy| copy.name == *volume && copy.node_id == *node;
        let may_be_up = |copy: &&VolumeCopy| copy.node_state.as_ref().is_some_and(|state| state != "down");
        let Some(copy) = copies.iter().find(is_replaced).filter(may_be_up) else {
            continue;
        };
        for other in copy.services.iter().filter(|user| *user != service) {
            let tasks: Vec<Task> = fetch_tasks(session, json!({"service": [other], "node": [node]})).await?;
            if tasks.iter().any(|task| task.status.state == "running") {
                return Err(Error::new(format!(
                    "{service} is neither stopped nor restored, because service {other} uses volume {volume} too: first \
                     run skep service stop {other}"
                )));
            }
        }
    }
    Ok(())
}

/// Asks each node whether it could restore the backup, so that the service is not stopped in vain.
async fn check_targets(
    session: &dyn Session,
    service: &str,
    backup: &RepositoryBackup,
    targets: &[RestoreTarget],
) -> Result {
    let nodes: BTreeSet<String> = targets.iter().map(|target| target.node_id.clone()).collect();
    for node in nodes {
        let repository = BackupRepository { source: service.to_owned(), node, ..BackupRepository::default() };
        let request = BackupListRequest { repository, check: false, backup: backup.id.clone(), prepare_restore: true };
        let checked = session.post_decoded::<BackupList>("/skep/repository/backups", request).await;
        let list =
            checked.map_err(|error| Error::new(format!("{error}\n{service} is neither stopped nor restored")))?;
        session.notify_all(list.warnings);
    }
    Ok(())
}

/// A node is also down when only its daemon has stopped, and a removed one may be up. Nothing can then stop its task.
fn warn_of_absent_node(session: &dyn Session, service: &str, targets: &[RestoreTarget], copies: &[VolumeCopy]) {
    let is_left = |copy: &&VolumeCopy| {
        let replaced = Placement::NewCopy { replaces: Some(copy.node_id.clone()) };
        targets.iter().any(|target| target.volume == copy.name && target.placement == replaced)
    };
    let state = copies.iter().filter(is_left).find_map(|copy| match copy.node_state.as_deref() {
        None => Some((&copy.node, "was removed")),
        Some("down") => Some((&copy.node, "is down")),
        Some(_) => None,
    });
    if let Some((node, state)) = state {
        session.notify(format!(
            "WARNING: node {node} {state}, so nothing stops {service} there. Switch that machine off: what it still \
             writes stays in a stale copy"
        ));
    }
}

fn warn_of_unmounted_volumes(session: &dyn Session, spec: &ServiceSpec, targets: &[RestoreTarget]) {
    for RestoreTarget { volume, .. } in targets {
        if !may_mount(spec, volume) {
            session.notify(format!(
                "WARNING: {} no longer mounts volume {volume}, so it will not see that restored data",
                spec.name
            ));
        }
    }
}

fn may_mount(spec: &ServiceSpec, volume: &str) -> bool {
    spec.task_template.mounts().iter().any(|mount| mount.source == volume || mount.source.contains("{{"))
}

pub(super) fn layout_of(spec: &ServiceSpec) -> Vec<String> {
    let volumes = spec.task_template.mounts().iter().filter(|mount| mount.kind != "bind" && mount.kind != "tmpfs");
    let mut layout: Vec<_> = volumes.map(|mount| format!("{}:{}", mount.source, mount.target)).collect();
    layout.extend_from_slice(spec.task_template.constraints());
    layout.sort();
    layout
}

pub(super) fn state_of(spec: &ServiceSpec) -> Result<ServiceState> {
    let mut stopped = spec.clone();
    scale_spec_to_zero(&spec.name, &mut stopped)?;
    Ok(if stopped != *spec {
        ServiceState::Running
    } else if spec.labels.contains_key(STOPPED_REPLICAS_LABEL) {
        ServiceState::Stopped
    } else {
        ServiceState::ScaledToZero
    })
}
