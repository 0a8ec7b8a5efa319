//! `service restore`, which stops a service, restores all volumes of one backup, and starts the service again.

use super::api_requests::fetch_service;
use super::backup::short_id_and_time;
use super::scale::{start_services, stop_services};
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
use std::time::{Duration, Instant};

/// How long a volume may stay in use after its service has stopped, because its node is still removing the container.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const CONFLICT: u16 = 409;

pub(super) async fn restore_service(client: &Client, flags: &RestoreFlags) -> CommandResult {
    let service = fetch_service(client, &flags.service).await?;
    let name = &service.spec.name;
    let backup = &find_backup(client, name, &flags.backup).await?;
    let copies: Vec<VolumeCopy> = client.get_decoded("/skep/volumes").await?;
    let targets = backup.volumes.iter().map(|volume| choose_copy(name, &copies, volume, &backup.replica));
    let targets = targets.collect::<Result<Vec<_>>>()?;

    let was_running = !service.spec.labels.contains_key(skep_model::service::STOPPED_REPLICAS_LABEL);
    let names = |detach| ServiceNamesFlags {
        convergence: WaitForTasksFlags { detach, quiet: true, timeout: flags.timeout },
        services: vec![name.clone()],
    };
    eprintln!("Stopping {name}.");
    stop_services(client, &names(false)).await?;
    for (index, target) in targets.iter().enumerate() {
        let Err(error) = restore_volume(client, name, backup, target).await else { continue };
        let cause = format!("volume {} was not restored: {error}", target.name);
        // After a lost response the volume may have been replaced, and then would not match the others.
        let is_refusal = matches!(&error, CommandError::Api(error) if error.status < 500);
        if index > 0 || (targets.len() > 1 && !is_refusal) {
            return Err(anyhow!(
                "{cause}\n{name} stays stopped, because its volumes may now be from different times. Remove the cause, \
                 and restore backup {} again before you start it",
                short_id_and_time(backup).0
            )
            .into());
        }
        if was_running {
            eprintln!("Starting {name} again.");
            start_services(client, &names(true)).await?;
        }
        return Err(anyhow!(cause).into());
    }
    let (id, time) = short_id_and_time(backup);
    eprintln!("Restored backup {id} of {}, from {time}.", backup.replica);
    if !was_running {
        eprintln!("WARNING: {name} is still stopped: start it with skep service start {name}");
        return Ok(());
    }
    start_services(client, &names(false)).await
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

/// Returns the copy of `volume` that `replica` uses.
fn choose_copy<'a>(service: &str, copies: &'a [VolumeCopy], volume: &str, replica: &str) -> Result<&'a VolumeCopy> {
    let is_used = |copy: &&VolumeCopy| {
        copy.name == volume && copy.state == "current" && copy.services.iter().any(|user| user == service)
    };
    let mut found: Vec<&VolumeCopy> = copies.iter().filter(is_used).collect();
    if found.len() > 1 {
        found.retain(|copy| copy.last_user == replica);
    }
    let advice = "restore it with skep volume restore --node";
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
