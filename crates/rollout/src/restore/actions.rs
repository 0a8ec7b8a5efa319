//! Carries out the steps of a restore.

use super::planner::{STOPPED_BY_USER, Step};
use super::preparation::{layout_of, require_no_other_user, require_room, state_of};
use super::progress::{download_path, with_progress};
use super::targets::{Placement, RestoreTarget, is_chosen};
use super::{Plan, ServiceState};
use crate::requests::{Update, service_path, update_service};
use crate::specs::stopping::{scale_spec_to_saved_replicas, scale_spec_to_zero};
use crate::wait::convergence::wait_for_services;
use crate::{Error, Result, Session};
use skep_api_types::paths::{build_query_string, encode_path_segment};
use skep_api_types::service::{
    BackupRepository, BackupRestoreRequest, BackupRestoreResponse, DownloadProgress, Service, ServiceSpec,
};
use skep_api_types::volume::VolumeCopy;
use skep_model::service::UNFINISHED_RESTORE_LABEL;
use std::time::{Duration, Instant};

/// How long a volume may stay in use after its service has stopped, because its node is still removing the container.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long it may stay in use because its node still works on the request of the previous leader.
const EARLIER_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a restore waits for the next update of a standby.
const STANDBY_TIMEOUT: Duration = Duration::from_secs(60);
/// An update can hang on the very volume that is to be restored.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const CONFLICT: u16 = 409;
const NOT_IMPLEMENTED: u16 = 501;

pub(super) async fn execute(session: &dyn Session, plan: &Plan, step: &Step, is_repeat: bool) -> Result {
    let name = &plan.service_name;
    match step {
        Step::Download(target) => {
            let downloaded = download_volume(session, plan, target, is_repeat).await;
            downloaded.map_err(|error| error.context(format!("volume {} was not downloaded", target.volume)))
        }
        Step::ConfirmDownloads => confirm_downloads(session, plan, is_repeat).await,
        Step::RequireRunning => {
            let present: Box<Service> = session.get(&service_path(&plan.service_id)).await?;
            if state_of(&present.spec)? == ServiceState::Running { Ok(()) } else { Err(Error::new(STOPPED_BY_USER)) }
        }
        Step::DiscardDownloads => {
            discard_downloads(session, plan).await;
            Ok(())
        }
        Step::StopAndLock => {
            session.notify(format!("Stopping {name}."));
            let stop = |spec: &mut ServiceSpec| {
                spec.labels.insert(UNFINISHED_RESTORE_LABEL.into(), plan.backup.short_id().into());
                scale_spec_to_zero(name, spec)
            };
            edit_spec(session, plan, stop).await
        }
        Step::AwaitStop => {
            wait_for_service(session, plan).await?;
            require_switchable(session, plan).await
        }
        Step::RestoreVolume(target) => {
            let restored = restore_volume(session, plan, target, is_repeat).await;
            restored.map_err(|error| error.context(format!("volume {} was not restored", target.volume)))
        }
        Step::Unlock => {
            // Only the empty value removes this label.
            let unlock = |spec: &mut ServiceSpec| {
                spec.labels.entry(UNFINISHED_RESTORE_LABEL.into()).and_modify(String::clear);
                Ok(())
            };
            edit_spec(session, plan, unlock).await
        }
        Step::Start => {
            edit_spec(session, plan, |spec| scale_spec_to_saved_replicas(name, spec)).await?;
            session.announce(name.clone());
            Ok(())
        }
        Step::AwaitEffect => {
            let restored_at = Instant::now();
            let started =
                if plan.found == ServiceState::Running { wait_for_service(session, plan).await } else { Ok(()) };
            if !wait_for_standbys(session, &plan.targets, restored_at).await? {
                session.notify(
                    "WARNING: a failover undoes this restore until the standby is updated: see skep volume ls --swarm"
                        .into(),
                );
            }
            started
        }
        Step::Report(text) => {
            session.notify(text.clone());
            Ok(())
        }
    }
}

/// Updates the service, unless `edit` changes nothing.
async fn edit_spec(session: &dyn Session, plan: &Plan, edit: impl Fn(&mut ServiceSpec) -> Result) -> Result {
    let updated = update_service(session, &plan.service_id, |present| {
        let mut spec = present.editable_spec();
        edit(&mut spec)?;
        Ok((*spec != present.spec).then(|| Update { spec, ..Update::default() }))
    });
    updated.await
}

async fn wait_for_service(session: &dyn Session, plan: &Plan) -> Result {
    wait_for_services(session, None, std::slice::from_ref(&plan.service_name), &[], plan.progress_timeout).await
}

fn restore_request(plan: &Plan, RestoreTarget { volume, node_id, .. }: &RestoreTarget) -> BackupRestoreRequest {
    BackupRestoreRequest {
        repository: BackupRepository { source: plan.service_name.clone(), node: node_id.clone(), ..Default::default() },
        backup: plan.backup.id.clone(),
        replica: plan.backup.replica.clone(),
        source_volume: String::new(),
        volume: volume.clone(),
        force: true,
    }
}

async fn download_volume(session: &dyn Session, plan: &Plan, target: &RestoreTarget, is_repeat: bool) -> Result {
    let RestoreTarget { volume, node_id, hostname, .. } = target;
    session.notify(format!("Downloading volume {volume} to node {hostname}."));
    let deadline = Instant::now() + EARLIER_ATTEMPT_TIMEOUT;
    loop {
        let request = session.post("/skep/repository/download", restore_request(plan, target));
        let Err(error) = with_progress(session, node_id, volume, request).await else { return Ok(()) };
        if is_from_older_node(&error) {
            session
                .notify("A node has an older skep, so the download has to wait until the service has stopped.".into());
            // The node must not take the switch for a repeat of an earlier restore's.
            return discard_download(session, target).await;
        }
        let is_busy = error.status == Some(CONFLICT) && error.report.contains("is being restored");
        if !(is_repeat && is_busy && Instant::now() < deadline) {
            return Err(error);
        }
        tokio::time::sleep(RELEASE_TIMEOUT).await;
    }
}

fn is_from_older_node(error: &Error) -> bool {
    error.status == Some(NOT_IMPLEMENTED) || (error.is_not_found() && error.report.ends_with("page not found"))
}

async fn confirm_downloads(session: &dyn Session, plan: &Plan, is_repeat: bool) -> Result {
    wait_for_update(session, plan).await?;
    for target in &plan.targets {
        match session.get::<DownloadProgress>(&download_path(&target.node_id, &target.volume)).await {
            Err(error) if is_from_older_node(&error) => {}
            // The node has restarted during the download of a later volume.
            Err(error) if error.is_not_found() => download_volume(session, plan, target, is_repeat).await?,
            Err(error) => return Err(error),
            // The previous leader may have left one running.
            Ok(_) if is_repeat => download_volume(session, plan, target, is_repeat).await?,
            Ok(_) => {}
        }
    }
    let present: Box<Service> = session.get(&service_path(&plan.service_id)).await?;
    if layout_of(&present.spec) != plan.layout {
        return Err(Error::new("the service's volumes or constraints have changed during the download: restore again"));
    }
    require_room(session, plan).await?;
    require_switchable(session, plan).await
}

/// A switch that is refused after another has succeeded would leave the volumes from different times.
async fn require_switchable(session: &dyn Session, plan: &Plan) -> Result {
    let own_prefix = format!("{}.", plan.service_name);
    for RestoreTarget { volume, node_id, .. } in &plan.targets {
        let download: DownloadProgress = session.find(&download_path(node_id, volume)).await?.unwrap_or_default();
        if let Some(other) = download.containers.iter().find(|name| !name.starts_with(&own_prefix)) {
            return Err(Error::new(format!(
                "volume {volume} is in use by container {other}: stop it, and restore again"
            )));
        }
    }
    let copies: Vec<VolumeCopy> = session.get("/skep/volumes?all=1").await?;
    require_no_other_user(session, &plan.service_name, &plan.targets, &copies).await?;
    require_not_moved(session, plan).await
}

/// Stopping the service ends its update, which could then no longer roll back by itself.
async fn wait_for_update(session: &dyn Session, plan: &Plan) -> Result {
    let name = &plan.service_name;
    let fetch_update = || async {
        let present: Box<Service> = session.get(&service_path(&plan.service_id)).await?;
        Ok::<_, Error>(present.update_status.filter(|status| status.state == "updating"))
    };
    if fetch_update().await?.is_some() {
        session.notify(format!("Waiting for the update of {name}."));
    }
    let mut deadline = Instant::now() + UPDATE_TIMEOUT;
    while let Some(update) = fetch_update().await? {
        // The managers refuse a restore during the download, which has its own timeouts.
        if update.message.contains(skep_model::service::PendingUpdate::DOWNLOAD_MARKER) {
            deadline = Instant::now() + UPDATE_TIMEOUT;
        }
        if Instant::now() >= deadline {
            session.notify(format!(
                "WARNING: the restore ends that update: if it fails, run skep service rollback {name}"
            ));
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

async fn discard_download(session: &dyn Session, target: &RestoreTarget) -> Result {
    match session.delete(&download_path(&target.node_id, &target.volume)).await {
        Err(too_old) if too_old.is_not_found() => Ok(()),
        discarded => discarded,
    }
}

async fn discard_downloads(session: &dyn Session, plan: &Plan) {
    for target @ RestoreTarget { volume, hostname, .. } in &plan.targets {
        if let Err(error) = discard_download(session, target).await {
            session.notify(format!("WARNING: a download of {volume} may stay on {hostname} for twelve hours: {error}"));
        }
    }
}

async fn replace_content(session: &dyn Session, plan: &Plan, target: &RestoreTarget) -> Result<BackupRestoreResponse> {
    let RestoreTarget { volume, node_id, .. } = target;
    let query = build_query_string(&[("backup", &plan.backup.id)]);
    match session.post_decoded(&format!("{}{query}", download_path(node_id, volume)), ()).await {
        // The node is too old for a download, or has lost it in a restart.
        Err(error) if error.is_not_found() => {
            let request = session.post_decoded("/skep/repository/restore", restore_request(plan, target));
            with_progress(session, node_id, volume, request).await
        }
        switched => switched,
    }
}

async fn restore_volume(session: &dyn Session, plan: &Plan, target: &RestoreTarget, is_repeat: bool) -> Result {
    let RestoreTarget { volume, hostname, placement, .. } = target;
    session.notify(format!("Restoring volume {volume} on node {hostname}."));
    let deadline = Instant::now() + if is_repeat { EARLIER_ATTEMPT_TIMEOUT } else { RELEASE_TIMEOUT };
    let response: BackupRestoreResponse = loop {
        require_locked(session, plan).await?;
        match replace_content(session, plan, target).await {
            Err(error) if error.status == Some(CONFLICT) && Instant::now() < deadline => {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            response => break response?,
        }
    };
    if !response.replaced_volume.is_empty() {
        session.notify(format!("The previous content of {volume} is kept as volume {}.", response.replaced_volume));
        if is_repeat {
            session.notify(format!(
                "WARNING: the restore of {volume} was repeated, so the content from before it may be in an earlier \
                 volume: see skep volume ls on node {hostname}"
            ));
        }
    }
    match placement {
        // Managers of 0.4 move a volume even during its restore.
        Placement::InPlace => require_not_moved(session, plan).await,
        Placement::NewCopy { replaces } => switch_to_copy(session, target, replaces.as_deref(), is_repeat).await,
    }
}

/// Fails if the service no longer uses a copy that is restored in place.
async fn require_not_moved(session: &dyn Session, plan: &Plan) -> Result {
    let copies: Vec<VolumeCopy> = session.get("/skep/volumes").await?;
    for RestoreTarget { volume, node_id, hostname, placement } in &plan.targets {
        let is_used = |copy: &VolumeCopy| copy.name == *volume && copy.node_id == *node_id && is_chosen(copy);
        if *placement == Placement::InPlace && !copies.iter().any(is_used) {
            return Err(Error::new(format!("volume {volume} has left node {hostname} meanwhile: restore again")));
        }
    }
    Ok(())
}

/// Without the label, the service may have run since, and a restore would take its new data.
async fn require_locked(session: &dyn Session, plan: &Plan) -> Result {
    let present: Box<Service> = session.get(&service_path(&plan.service_id)).await?;
    if present.spec.labels.get(UNFINISHED_RESTORE_LABEL).is_some_and(|backup| backup == plan.backup.short_id()) {
        return Ok(());
    }
    Err(Error::new(format!("someone has changed the label {UNFINISHED_RESTORE_LABEL} of {}", plan.service_name)))
}

async fn switch_to_copy(session: &dyn Session, target: &RestoreTarget, from: Option<&str>, is_repeat: bool) -> Result {
    if is_repeat {
        let copies: Vec<VolumeCopy> = session.get("/skep/volumes").await?;
        if copies
            .iter()
            .any(|copy| copy.name == target.volume && copy.node_id == target.node_id && copy.state == "current")
        {
            return Ok(());
        }
    }
    let query = build_query_string(&[("node", &target.node_id), ("from", from.unwrap_or_default())]);
    session.post(&format!("/skep/volumes/{}/use{query}", encode_path_segment(&target.volume)), ()).await.map(drop)
}

/// Waits until no standby of the `restored` copies has their previous content. Returns `false` if that takes too long.
async fn wait_for_standbys(session: &dyn Session, restored: &[RestoreTarget], restored_at: Instant) -> Result<bool> {
    let is_restored =
        |copy: &&VolumeCopy| restored.iter().any(|one| one.volume == copy.name && one.node_id == copy.node_id);
    let began = Instant::now();
    let mut is_announced = false;
    loop {
        // Ages are compared, because this host's clock may differ from the manager's.
        let age_max = restored_at.elapsed().as_secs_f64();
        let copies: Vec<VolumeCopy> = session.get("/skep/volumes").await?;
        let mut snapshots =
            copies.iter().filter(is_restored).filter_map(|copy| copy.standby.as_ref()?.snapshot.as_ref());
        let Some(outdated) = snapshots.find(|snapshot| snapshot.age_seconds >= age_max) else { return Ok(true) };
        let due_in_seconds = (outdated.interval_seconds - outdated.age_seconds).max(0.0);
        if began.elapsed().as_secs_f64() + due_in_seconds >= STANDBY_TIMEOUT.as_secs_f64() {
            return Ok(false);
        }
        if !std::mem::replace(&mut is_announced, true) {
            session.notify("Waiting until the standby has the restored content.".into());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
