//! `service restore`, which stops a service, restores all volumes of one backup, and starts the service again.

use super::api_requests::{fetch_service, fetch_spec, post_service_spec};
use super::backup::short_id_and_time;
use super::scale::{start_services, stop_services};
use crate::client::build_query_string;
use crate::cmd::conflict_retry::retry_on_conflict;
use crate::cmd::print_warnings;
use crate::flags::service::{RestoreFlags, ServiceNamesFlags};
use crate::flags::service_settings::WaitForTasksFlags;
use crate::{Client, CommandError, CommandResult};
use anyhow::{Result, anyhow, bail, ensure};
use serde_json::json;
use skep_api_types::service::{
    BackupList, BackupListRequest, BackupRepository, BackupRestoreRequest, BackupRestoreResponse, RepositoryBackup,
};
use skep_api_types::volume::VolumeCopy;
use skep_model::service::{STOPPED_REPLICAS_LABEL, UNFINISHED_RESTORE_LABEL};
use std::time::{Duration, Instant};
use tokio::signal::unix::{SignalKind, signal};

/// How long a volume may stay in use after its service has stopped, because its node is still removing the container.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a restore waits for the next update of a standby.
const STANDBY_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const CONFLICT: u16 = 409;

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
    let backup = &find_backup(client, name, &flags.backup).await?;
    let copies: Vec<VolumeCopy> = client.get_decoded("/skep/volumes").await?;
    let targets = backup.volumes.iter().map(|volume| choose_copy(name, &copies, volume, &backup.replica));
    let targets = targets.collect::<Result<Vec<_>>>()?;

    let has_replicas = service.spec.mode.replicated.as_ref().is_some_and(|mode| mode.replicas != Some(0));
    let was_stopped = !has_replicas && service.spec.labels.contains_key(STOPPED_REPLICAS_LABEL);
    let was_unfinished = service.spec.labels.contains_key(UNFINISHED_RESTORE_LABEL);
    let names = |detach| ServiceNamesFlags {
        convergence: WaitForTasksFlags { detach, quiet: true, timeout: flags.timeout },
        services: vec![name.clone()],
    };
    eprintln!("Stopping {name}.");
    stop_services(client, &names(false)).await?;
    // A service that was scaled to zero gets no label, and has no count of replicas to return to.
    let is_stopped = fetch_service(client, name).await?.spec.labels.contains_key(STOPPED_REPLICAS_LABEL);
    let was_running = is_stopped && !was_stopped;
    let (id, time) = short_id_and_time(backup);
    set_unfinished_restore(client, name, Some(id)).await?;
    for (index, target) in targets.iter().enumerate() {
        let Err(error) = restore_volume(client, name, backup, target).await else { continue };
        let cause = format!("volume {} was not restored: {error}", target.name);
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
    if was_running {
        start_services(client, &names(false)).await?;
    } else if is_stopped {
        eprintln!("WARNING: {name} is still stopped: start it with skep service start {name}");
    } else {
        eprintln!("WARNING: {name} has no replicas: start it with skep service scale {name}=1");
    }
    if !wait_for_standbys(client, &targets, restored_at).await? {
        eprintln!("WARNING: a failover undoes this restore until the standby is updated: see skep volume ls --swarm");
    }
    Ok(())
}

/// Waits until no standby of the `restored` copies has their previous content. Returns `false` if that takes too long.
async fn wait_for_standbys(client: &Client, restored: &[&VolumeCopy], restored_at: Instant) -> CommandResult<bool> {
    let is_restored =
        |copy: &&VolumeCopy| restored.iter().any(|one| one.name == copy.name && one.node_id == copy.node_id);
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
async fn find_backup(client: &Client, service: &str, wanted: &str) -> Result<RepositoryBackup, CommandError> {
    let repository = BackupRepository { source: service.to_owned(), ..BackupRepository::default() };
    let request = json!(BackupListRequest { repository, check: false, backup: wanted.to_owned() });
    let list: BackupList = client.post_decoded("/skep/repository/backups", request).await?;
    print_warnings(&list.warnings);
    match &list.backups[..] {
        [backup] if !wanted.is_empty() => Ok(backup.clone()),
        _ => Err(anyhow!("{wanted:?} names no backup: give an ID that skep service backups {service} lists").into()),
    }
}

/// Records the backup that is being restored into a stopped service, or with `None` that the restore has ended.
async fn set_unfinished_restore(client: &Client, service: &str, backup: Option<&str>) -> CommandResult {
    retry_on_conflict(|| async move {
        let (id, version, mut spec) = fetch_spec(client, service).await?;
        if let Some(backup) = backup {
            spec["Labels"][UNFINISHED_RESTORE_LABEL] = backup.into();
        } else if let Some(labels) = spec["Labels"].as_object_mut() {
            labels.remove(UNFINISHED_RESTORE_LABEL);
        }
        let path = format!("/services/{id}/update{}", build_query_string(&[("version", &version)]));
        post_service_spec(client, &path, &[], spec).await?;
        Ok(())
    })
    .await
}

/// Returns the copy of `volume` that `replica` uses.
fn choose_copy<'a>(service: &str, copies: &'a [VolumeCopy], volume: &str, replica: &str) -> Result<&'a VolumeCopy> {
    let is_used = |copy: &&VolumeCopy| {
        copy.name == volume && copy.state == "current" && copy.services.iter().any(|user| user == service)
    };
    let mut found: Vec<&VolumeCopy> = copies.iter().filter(is_used).collect();
    if found.len() > 1 {
        found.retain(|copy| copy.last_user == replica);
    }
    let advice =
        format!("restore it with skep volume restore --node NODE --backup ID --replica {replica} {volume} {service}");
    let [copy] = found[..] else { bail!("{replica} has no current copy of volume {volume}: {advice}") };
    let is_reachable = copy.node_state.as_ref().is_some_and(|state| state != "down");
    ensure!(is_reachable, "volume {volume} is on node {}, which is down: {advice}", copy.node);
    Ok(copy)
}

async fn restore_volume(client: &Client, service: &str, backup: &RepositoryBackup, copy: &VolumeCopy) -> CommandResult {
    let request = json!(BackupRestoreRequest {
        repository: BackupRepository { source: service.to_owned(), node: copy.node_id.clone(), ..Default::default() },
        backup: backup.id.clone(),
        replica: backup.replica.clone(),
        source_volume: String::new(),
        volume: copy.name.clone(),
        force: true,
    });
    eprintln!("Restoring volume {} on node {}.", copy.name, copy.node);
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
        eprintln!("The previous content of {} is kept as volume {}.", copy.name, response.replaced_volume);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_gets_its_own_copy_on_a_node_that_is_up() {
        let copy = |node: &str, user: &str, node_state: &str| VolumeCopy {
            name: "data".into(),
            state: "current".into(),
            services: vec!["db".into()],
            node: node.into(),
            node_state: Some(node_state.into()),
            last_user: user.into(),
            ..VolumeCopy::default()
        };
        let copies = [copy("one", "db.1", "down"), copy("two", "db.2", "ready")];
        let choose = |replica| choose_copy("db", &copies, "data", replica).ok().map(|copy| copy.node.as_str());
        assert_eq!([choose("db.1"), choose("db.2"), choose("db.3")], [None, Some("two"), None]);
    }
}
