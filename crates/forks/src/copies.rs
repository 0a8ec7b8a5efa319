//! Gives a new fork its volumes, secrets and configs. It can be repeated until a task has used them.

use crate::from_backups::restore_volumes;
use crate::messages::{Job, NewVolume, NodeJob};
use crate::removal::removal_job;
use futures_util::future::try_join_all;
use skep_backup::ServiceBackupOperations;
use skep_manager::ControlApi;
use skep_model::fork::{ForkPhase, password_secret_name};
use skep_model::id::NodeId;
use skep_model::secret::SecretSpec;
use skep_model::{Error, Result, Timestamp};
use skep_rollout::fork::{Copies, VolumeCopy};
use skep_settings::STACK_LABEL;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long a node may take to report its new volumes.
const REPORT_TIMEOUT: Duration = Duration::from_secs(60);

type VolumesByNode = BTreeMap<NodeId, Vec<NewVolume>>;

/// # Errors
/// A node or a backup is out of reach, a disk has no room, or the pause would have been too long.
pub async fn copy_data(
    control: &ControlApi,
    backups: &dyn ServiceBackupOperations,
    name: &str,
    copies: &Copies,
) -> Result<()> {
    let fork = control.fork(name).filter(|fork| fork.phase == ForkPhase::Preparing);
    let fork = fork.ok_or_else(|| Error::conflict(format!("stack {name} is no fork that is being prepared")))?;
    if fork.data_at.is_set() {
        return Ok(());
    }
    copy_files(control, name, copies).await?;
    let by_node = find_volumes(control, &copies.volumes)?;
    control.update_fork(name, &|fork| fork.nodes.extend(by_node.keys().cloned())).await?;
    // An earlier attempt may have used a node from which the source has moved since.
    for node in fork.nodes.iter().filter(|node| !by_node.contains_key(*node)) {
        NodeJob::begin(control, node, &removal_job(control, name, &fork)).await?;
    }
    let data_at = match fork.is_from_backup {
        true => restore_volumes(control, backups, &fork.id, &by_node).await?,
        false => snapshot_volumes(control, &fork.id, &by_node).await?,
    };
    wait_until_reported(control, &by_node).await?;
    control.update_fork(name, &|fork| fork.data_at = data_at).await
}

async fn copy_files(control: &ControlApi, name: &str, copies: &Copies) -> Result<()> {
    for (name, secret) in &copies.secrets {
        control.copy_secret_to_fork(&secret.source_id, name, &secret.labels).await?;
    }
    for (name, config) in &copies.configs {
        control.copy_config_to_fork(&config.source_id, name, &config.labels).await?;
    }
    let users = SecretSpec {
        name: password_secret_name(name),
        labels: [(STACK_LABEL.to_owned(), name.to_owned())].into(),
        data: copies.users.clone().into(),
        ..SecretSpec::default()
    };
    if !users.data.is_empty() && control.secrets().iter().all(|secret| secret.spec.name != users.name) {
        control.create_secret(users).await?;
    }
    Ok(())
}

fn find_volumes(control: &ControlApi, mounts: &[VolumeCopy]) -> Result<VolumesByNode> {
    let mut by_node = VolumesByNode::new();
    for VolumeCopy { source_service, source_volume, target, service, volume, labels } in mounts {
        let Some(found) = control.find_source_volume((source_service, source_volume), (service, volume))? else {
            continue;
        };
        let volumes = by_node.entry(found.node).or_default();
        match volumes.iter_mut().find(|known| known.name == found.name_in_fork || known.source == found.name) {
            Some(known) if known.name == found.name_in_fork && known.source == found.name => {
                known.source_services.push(source_service.clone());
            }
            Some(known) => {
                return Err(Error::conflict(format!(
                    "the volumes {} and {source_volume} cannot be told apart in a fork: give them plain names",
                    known.source
                )));
            }
            None => volumes.push(NewVolume {
                source: found.name,
                source_created: found.created,
                source_services: vec![source_service.clone()],
                target: target.clone(),
                name: found.name_in_fork,
                labels: labels.clone(),
            }),
        }
    }
    Ok(by_node)
}

/// Returns the instant of the snapshots.
async fn snapshot_volumes(control: &ControlApi, fork_id: &str, by_node: &VolumesByNode) -> Result<Timestamp> {
    let mut preparations = Vec::new();
    for (node, volumes) in by_node {
        let job = Job::Snapshot { fork_id: fork_id.into(), volumes: volumes.clone() };
        preparations.push(async move { NodeJob::begin(control, node, &job).await });
    }
    let mut jobs = try_join_all(preparations).await?;
    // An error that says "unavailable" would be retried, and each attempt would pause the source again.
    let without_retry = |error: Error| Error::conflict(error.message);
    try_join_all(jobs.iter_mut().map(NodeJob::proceed)).await.map_err(without_retry)?;
    let paused_at = skep_os::now();
    try_join_all(jobs.iter_mut().map(NodeJob::proceed)).await.map_err(without_retry)?;
    Ok(paused_at)
}

/// The scheduler would otherwise start a task on an empty volume of another node.
async fn wait_until_reported(control: &ControlApi, by_node: &VolumesByNode) -> Result<()> {
    let is_reported = |(node, volumes): (&NodeId, &Vec<NewVolume>)| {
        control.node(node.as_str()).is_ok_and(|node| volumes.iter().all(|volume| node.volumes.contains(&volume.name)))
    };
    let mut version = control.watch_store_version();
    let reported = version.wait_for(|_| by_node.iter().all(is_reported));
    match tokio::time::timeout(REPORT_TIMEOUT, reported).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(_)) | Err(_) => Err(Error::conflict("a node has not reported the fork's volumes: see skep node ls")),
    }
}
