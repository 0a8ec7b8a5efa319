//! Finds commits of SQLite that are only in a container, because the database is mounted without its directory.

use super::layout::{Form, Placed};
use super::{Deployed, is_confirmed};
use crate::cmd::container::copy::fetch_file_size;
use crate::cmd::stack::list_objects::DeployedService;
use crate::cmd::stack::started_tasks::{container_of, fetch_tasks, last_started_tasks};
use crate::flags::stack::ProjectDeployFlags;
use crate::{Client, CommandError, CommandResult};
use anyhow::anyhow;
use std::path::Path;

/// An app may switch to WAL mode on the server, which the file on this machine does not show.
pub(super) async fn confirm_loss_of_journals(
    client: &Client,
    placed: &[Placed],
    deployed: &Deployed,
    flags: &ProjectDeployFlags,
) -> CommandResult {
    if flags.yes || flags.rollout.diff {
        return Ok(());
    }
    let unchosen = placed.iter().filter(|one| one.path.chosen.is_none());
    for volume in unchosen.filter_map(Placed::own_volume).filter(|volume| volume.form == Form::File) {
        for (name, service) in deployed {
            let Some(journal) = find_journal(client, service, &volume.name).await? else { continue };
            let question = format!(
                "Service {name} has commits of {} in {journal}, which is not mounted. They are lost with its task, unless \
                 it closes the database when it stops. To save them, run PRAGMA wal_checkpoint(TRUNCATE) in the task.",
                volume.key
            );
            if !is_confirmed(&question) {
                return Err(anyhow!("nothing is deployed. {question} To deploy without that, add --yes").into());
            }
        }
    }
    Ok(())
}

async fn find_journal(client: &Client, service: &DeployedService, volume: &str) -> CommandResult<Option<String>> {
    let mounts = service.spec.task_template.mounts();
    let Some(mount) = mounts.iter().find(|mount| mount.source == volume && !mount.read_only) else { return Ok(None) };
    let journal = format!("{}-wal", mount.target);
    if mounts.iter().any(|other| other.kind != "tmpfs" && Path::new(&journal).starts_with(&other.target)) {
        return Ok(None);
    }
    let tasks = last_started_tasks(fetch_tasks(client, &service.id).await?);
    for container in tasks.values().filter(|task| task.status.state == "running").filter_map(container_of) {
        match fetch_file_size(client, container, &journal).await {
            Ok(1..) => return Ok(Some(journal)),
            // There is no journal, or the node is out of reach, which must not hold up a repair.
            Ok(0) | Err(CommandError::Api(_)) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}
