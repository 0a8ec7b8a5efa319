//! `service restore`, which stops a service, restores all volumes of one backup, and starts the service again.

use super::api_requests::{fetch_service, fetch_spec, post_service_spec};
use super::backup::short_id_and_time;
use super::restore_targets::{Placement, RestoreTarget, choose_targets};
use super::scale::{scale_spec_to_zero, start_services};
use super::wait_for_tasks::wait_until_converged;
use crate::client::{build_query_string, encode_path_segment};
use crate::cmd::conflict_retry::retry_on_conflict;
use crate::cmd::print_warnings;
use crate::flags::service::{RestoreFlags, ServiceNamesFlags};
use crate::flags::service_settings::WaitForTasksFlags;
use crate::{Client, CommandError, CommandResult};
use anyhow::anyhow;
use serde_json::json;
use skep_api_types::node::Node;
use skep_api_types::service::{
    BackupList, BackupListRequest, BackupRepository, BackupRestoreRequest, BackupRestoreResponse, RepositoryBackup,
};
use skep_api_types::volume::VolumeCopy;
use skep_model::service::{STOPPED_REPLICAS_LABEL, UNFINISHED_RESTORE_LABEL};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use tokio::signal::unix::{SignalKind, signal};

/// How long a volume may stay in use after its service has stopped, because its node is still removing the container.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a restore waits for the next update of a standby.
const STANDBY_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const CONFLICT: u16 = 409;
const UNAVAILABLE: u16 = 503;

pub(super) async fn restore_service(client: &Client, flags: &RestoreFlags) -> CommandResult {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        outcome = Box::pin(stop_restore_and_start(client, flags)) => return outcome,
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
    let name = &flags.service;
    Err(anyhow!("interrupted: {name} may be stopped, and not or only partly restored: see skep service why {name}")
        .into())
}

async fn stop_restore_and_start(client: &Client, flags: &RestoreFlags) -> CommandResult {
    let service = fetch_service(client, &flags.service).await?;
    let name = &service.spec.name;
    let node = match &flags.node {
        Some(node) => Some(client.get_decoded::<Node>(&format!("/nodes/{}", encode_path_segment(node))).await?),
        None => None,
    };
    let backup = &find_backup(client, name, &flags.backup, node.as_ref()).await?;
    let copies: Vec<VolumeCopy> = client.get_decoded("/skep/volumes?all=1").await?;
    let targets = choose_targets(name, backup, &copies, node.as_ref())?;
    check_targets(client, name, backup, &targets).await?;

    let has_replicas = service.spec.mode.replicated.as_ref().is_some_and(|mode| mode.replicas != Some(0));
    let was_stopped = !has_replicas && service.spec.labels.contains_key(STOPPED_REPLICAS_LABEL);
    let was_unfinished = service.spec.labels.contains_key(UNFINISHED_RESTORE_LABEL);
    let names = |detach| ServiceNamesFlags {
        convergence: WaitForTasksFlags { detach, quiet: true, timeout: flags.timeout },
        services: vec![name.clone()],
    };
    eprintln!("Stopping {name}.");
    let (id, time) = short_id_and_time(backup);
    set_unfinished_restore(client, name, Some(id)).await?;
    let stopped = wait_until_converged(client, &service.id, &names(false).convergence).await;
    if stopped.is_err() && !was_unfinished {
        set_unfinished_restore(client, name, None).await?;
    }
    stopped?;
    // A service that was scaled to zero gets no label, and has no count of replicas to return to.
    let is_stopped = fetch_service(client, name).await?.spec.labels.contains_key(STOPPED_REPLICAS_LABEL);
    let was_running = is_stopped && !was_stopped;
    for (index, target) in targets.iter().enumerate() {
        let Err(error) = restore_volume(client, name, backup, target).await else { continue };
        let cause = format!("volume {} was not restored: {error}", target.volume);
        // After a lost response the volume may have been replaced, and then would not match the others.
        let is_refusal = matches!(&error, CommandError::Api(error) if error.status < 500);
        if was_unfinished || index > 0 || (targets.len() > 1 && !is_refusal) {
            return Err(anyhow!(
                "{cause}\n{name} stays stopped, because its volumes may now be from different times. Remove the cause, \
                 and restore backup {id} again before you start it"
            )
            .into());
        }
        set_unfinished_restore(client, name, None).await?;
        if was_running {
            eprintln!("Starting {name} again.");
            start_services(client, &names(true)).await?;
        }
        return Err(anyhow!(cause).into());
    }
    set_unfinished_restore(client, name, None).await?;
    eprintln!("Restored backup {id} of {}, from {time}.", backup.replica);
    let restored_at = Instant::now();
    let mut started = Ok(());
    if was_running {
        started = start_services(client, &names(false)).await;
    } else if is_stopped {
        eprintln!("WARNING: {name} is still stopped: start it with skep service start {name}");
    } else {
        eprintln!("WARNING: {name} has no replicas: start it with skep service scale {name}=1");
    }
    if !wait_for_standbys(client, &targets, restored_at).await? {
        eprintln!("WARNING: a failover undoes this restore until the standby is updated: see skep volume ls --swarm");
    }
    started
}

/// Waits until no standby of the `restored` copies has their previous content. Returns `false` if that takes too long.
async fn wait_for_standbys(client: &Client, restored: &[RestoreTarget], restored_at: Instant) -> CommandResult<bool> {
    let is_restored =
        |copy: &&VolumeCopy| restored.iter().any(|one| one.volume == copy.name && one.node_id == copy.node_id);
    let began = Instant::now();
    let mut is_announced = false;
    loop {
        // Ages are compared, because this host's clock may differ from the manager's.
        let age_max = restored_at.elapsed().as_secs_f64();
        let copies: Vec<VolumeCopy> = client.get_decoded("/skep/volumes").await?;
        let mut snapshots =
            copies.iter().filter(is_restored).filter_map(|copy| copy.standby.as_ref()?.snapshot.as_ref());
        let Some(outdated) = snapshots.find(|snapshot| snapshot.age_seconds >= age_max) else { return Ok(true) };
        let due_in_seconds = (outdated.interval_seconds - outdated.age_seconds).max(0.0);
        if began.elapsed().as_secs_f64() + due_in_seconds >= STANDBY_TIMEOUT.as_secs_f64() {
            return Ok(false);
        }
        if !std::mem::replace(&mut is_announced, true) {
            eprintln!("Waiting until the standby has the restored content.");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Has the manager choose the backup, so that the rules of `volume restore --backup` apply.
async fn find_backup(
    client: &Client,
    service: &str,
    wanted: &str,
    node: Option<&Node>,
) -> CommandResult<RepositoryBackup> {
    let node_id = node.map(|node| node.id.clone()).unwrap_or_default();
    let repository = BackupRepository { source: service.to_owned(), node: node_id, ..BackupRepository::default() };
    let request = json!(BackupListRequest { repository, backup: wanted.to_owned(), ..BackupListRequest::default() });
    let list: BackupList = match client.post_decoded("/skep/repository/backups", request).await {
        Err(CommandError::Api(error)) if error.status == UNAVAILABLE && node.is_none() => {
            return Err(anyhow!("{error}\nIf another node can read the repository, restore there with --node").into());
        }
        list => list?,
    };
    print_warnings(&list.warnings);
    match &list.backups[..] {
        [backup] if !wanted.is_empty() => Ok(backup.clone()),
        _ => Err(anyhow!("{wanted:?} names no backup: give an ID that skep service backups {service} lists").into()),
    }
}

/// Asks each node whether it could restore the backup, so that the service is not stopped in vain.
async fn check_targets(
    client: &Client,
    service: &str,
    backup: &RepositoryBackup,
    targets: &[RestoreTarget],
) -> CommandResult {
    for node in targets.iter().map(|target| target.node_id.clone()).collect::<BTreeSet<_>>() {
        let repository = BackupRepository { source: service.to_owned(), node, ..BackupRepository::default() };
        let request = BackupListRequest { repository, check: false, backup: backup.id.clone(), prepare_restore: true };
        let checked = client.post_decoded::<BackupList>("/skep/repository/backups", json!(request)).await;
        let list = checked.map_err(|error| anyhow!("{error}\n{service} is neither stopped nor restored"))?;
        print_warnings(&list.warnings);
    }
    Ok(())
}

/// Records the backup that is being restored, or with `None` that the restore has ended. The same update stops the
/// service, so that it cannot be started in between.
async fn set_unfinished_restore(client: &Client, service: &str, backup: Option<&str>) -> CommandResult {
    retry_on_conflict(|| async move {
        let (id, version, mut spec) = fetch_spec(client, service).await?;
        if backup.is_some() {
            scale_spec_to_zero(service, &mut spec)?;
        }
        spec.labels.insert(UNFINISHED_RESTORE_LABEL.into(), backup.unwrap_or_default().into());
        let path = format!("/services/{id}/update{}", build_query_string(&[("version", &version)]));
        post_service_spec(client, &path, &[], spec).await?;
        Ok(())
    })
    .await
}

async fn restore_volume(
    client: &Client,
    service: &str,
    backup: &RepositoryBackup,
    target: &RestoreTarget,
) -> CommandResult {
    let RestoreTarget { volume, node_id, hostname, placement } = target;
    let request = json!(BackupRestoreRequest {
        repository: BackupRepository { source: service.to_owned(), node: node_id.clone(), ..Default::default() },
        backup: backup.id.clone(),
        replica: backup.replica.clone(),
        source_volume: String::new(),
        volume: volume.clone(),
        force: true,
    });
    eprintln!("Restoring volume {volume} on node {hostname}.");
    let began = Instant::now();
    let response: BackupRestoreResponse = loop {
        match client.post_decoded("/skep/repository/restore", request.clone()).await {
            Err(CommandError::Api(error)) if error.status == CONFLICT && began.elapsed() < RELEASE_TIMEOUT => {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            response => break response?,
        }
    };
    if !response.replaced_volume.is_empty() {
        eprintln!("The previous content of {volume} is kept as volume {}.", response.replaced_volume);
    }
    match placement {
        Placement::InPlace => Ok(()),
        Placement::NewCopy { replaces } => client.set_current_volume_copy(volume, node_id, replaces.as_deref()).await,
    }
}
