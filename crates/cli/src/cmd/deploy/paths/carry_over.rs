//! Puts deployed services on volumes with a copy of their data: it stops them, copies, changes their mounts and starts
//! them. That happens before the release, so a release that fails returns to specs that use the volumes too.

use super::placement::has_several_replicas;
use super::project_path::{join_inside, strictly_inside};
use super::transfers::Transfer;
use super::{Deployed, mounted_volumes};
use crate::client::{build_query_string, encode_path_segment};
use crate::cmd::stack::list_objects::DeployedService;
use crate::cmd::stack::release::early_edits::{
    TRANSFERS_LABEL, edit_service, is_rerun_by_update, require_no_release_in_progress,
};
use crate::cmd::stack::started_tasks::fetch_tasks;
use crate::{Client, CommandError, CommandResult};
use anyhow::anyhow;
use serde_json::Value;
use skep_api_types::mount::Mount;
use skep_api_types::service::ServiceSpec;
use skep_model::project_paths::ALREADY_RECEIVING;
use skep_rollout::specs::data_protection::{host_path_of, put_mount};
use skep_rollout::specs::stopping::{is_autoscaled, scale_spec_to_saved_replicas, scale_spec_to_zero};
use std::path::Path;
use std::time::{Duration, Instant};

const STOP_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const HOW_TO_FINISH: &str = "finish with skep deploy --read-as compose";

pub(super) fn require_none_unfinished(deployed: &Deployed) -> CommandResult {
    match deployed.iter().find(|(_, service)| service.spec.labels.contains_key(TRANSFERS_LABEL)) {
        Some((name, _)) => Err(anyhow!("service {name} was stopped to carry its data over: {HOW_TO_FINISH}").into()),
        None => Ok(()),
    }
}

pub(super) async fn carry_over(
    client: &Client,
    stack: &str,
    transfers: &[Transfer],
    deployed: &Deployed,
) -> CommandResult {
    require_no_release_in_progress(client, stack).await?;
    let is_user = |service: &&DeployedService| {
        let is_stoppable = service.spec.mode.replicated.is_some() && !is_rerun_by_update(service);
        is_stoppable
            && (service.spec.labels.contains_key(TRANSFERS_LABEL) || !new_mounts(&service.spec, transfers).is_empty())
    };
    let users: Vec<&DeployedService> = deployed.values().filter(is_user).collect();
    // A service gets a volume only after all copies are complete, and may have written to it since.
    let in_use = mounted_volumes(deployed);
    let to_copy: Vec<&Transfer> =
        transfers.iter().filter(|transfer| !in_use.contains(&transfer.mount.source)).collect();
    for transfer in &to_copy {
        import(client, transfer, true).await?;
    }
    let stays =
        |user: &&DeployedService| user.spec.labels.get(skep_settings::BIND_MOUNTS).is_some_and(|it| it == "stay");
    let may_change_nodes = !users.iter().all(stays) && client.get_decoded::<Vec<Value>>("/nodes").await?.len() > 1;
    if !users.is_empty() {
        println!("Stopping the services that use this data. After an interruption, {HOW_TO_FINISH}");
    }
    if let Err(error) = stop_and_copy(client, &users, transfers, &to_copy).await {
        // A new task would not get the anonymous volume of the stopped one, and might start on another node's directory.
        if to_copy.len() < transfers.len()
            || may_change_nodes
            || transfers.iter().any(|transfer| transfer.anonymous_of.is_some())
        {
            return Err(
                anyhow!("{error}\nThe services stay stopped, and their data is unchanged: {HOW_TO_FINISH}").into()
            );
        }
        start(client, &users).await?;
        return Err(anyhow!("{error}\nThe services start again, with their data where it was").into());
    }
    for user in &users {
        edit_service(client, user, |spec| {
            use_volumes(spec, transfers);
            Ok(())
        })
        .await?;
    }
    start(client, &users).await?;
    println!(
        "The data is carried over. Its old places on the server are no longer used, and stay until you remove them"
    );
    Ok(())
}

async fn stop_and_copy(
    client: &Client,
    users: &[&DeployedService],
    transfers: &[Transfer],
    to_copy: &[&Transfer],
) -> CommandResult {
    let journal = serde_json::to_string(transfers)?;
    for user in users {
        edit_service(client, user, |spec| {
            if is_autoscaled(spec) || spec.mode.replicated.as_ref().is_some_and(|mode| mode.replicas != Some(0)) {
                spec.labels.insert(TRANSFERS_LABEL.into(), journal.clone());
            }
            scale_spec_to_zero(&user.spec.name, spec)
        })
        .await?;
    }
    for user in users {
        wait_until_stopped(client, user).await?;
    }
    for transfer in to_copy {
        if let Some(kept) = import(client, transfer, false).await?["ReplacedVolume"].as_str() {
            println!("The earlier content of volume {} is kept as volume {kept}", transfer.volume);
        }
        client.set_current_volume_copy(&transfer.volume, &transfer.node_id, None).await?;
    }
    Ok(())
}

async fn wait_until_stopped(client: &Client, service: &DeployedService) -> CommandResult {
    let began = Instant::now();
    let has_ended =
        |state: &str| matches!(state, "complete" | "shutdown" | "failed" | "rejected" | "remove" | "orphaned");
    while !fetch_tasks(client, &service.id).await?.iter().all(|task| has_ended(&task.status.state)) {
        if began.elapsed() > STOP_TIMEOUT {
            let name = &service.spec.name;
            return Err(anyhow!("service {name} has not stopped: see skep service ps {name}").into());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

fn import_path(transfer: &Transfer, only_prepares: bool) -> String {
    let Transfer { node_id, source, volume, .. } = transfer;
    let flag = |is_set: bool| if is_set { "1" } else { "" };
    let query = build_query_string(&[
        ("source", source),
        ("subpath", flag(transfer.is_subpath)),
        ("prepare", flag(only_prepares)),
    ]);
    format!("/skep/nodes/{}/skep/volumes/{}/import{query}", encode_path_segment(node_id), encode_path_segment(volume))
}

async fn import(client: &Client, transfer: &Transfer, only_prepares: bool) -> CommandResult<Value> {
    let Transfer { source, volume, .. } = transfer;
    let began = Instant::now();
    let response = loop {
        match client.post(&import_path(transfer, only_prepares), Value::Null).await {
            Err(CommandError::Api(error))
                if error.message.contains(ALREADY_RECEIVING) && began.elapsed() < STOP_TIMEOUT =>
            {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            response => break response,
        }
    };
    response.map_err(|error| {
        let reason = match error {
            CommandError::Api(error) if error.status == 403 => "leave this deploy to an administrator".to_owned(),
            error => error.to_string(),
        };
        anyhow!("cannot carry {source} over to volume {volume}: {reason}").into()
    })
}

async fn start(client: &Client, users: &[&DeployedService]) -> CommandResult {
    for user in users {
        edit_service(client, user, |spec| {
            if spec.labels.remove(TRANSFERS_LABEL).is_some() {
                scale_spec_to_saved_replicas(&user.spec.name, spec)?;
            }
            Ok(())
        })
        .await?;
    }
    Ok(())
}

fn use_volumes(spec: &mut ServiceSpec, transfers: &[Transfer]) {
    let mut started = spec.clone();
    let has_several = scale_spec_to_saved_replicas(&spec.name, &mut started).is_ok() && has_several_replicas(&started);
    for mount in new_mounts(spec, transfers) {
        // The replicas have shared the directory.
        if has_several && transfers.iter().any(|it| it.volume == mount.source && it.anonymous_of.is_none()) {
            spec.labels.insert(skep_settings::VOLUMES.into(), "shared".into());
        }
        put_mount(spec, mount);
    }
}

/// Returns the mounts with which a deployed `spec` sees the copies wherever it sees their sources now.
fn new_mounts(spec: &ServiceSpec, transfers: &[Transfer]) -> Vec<Mount> {
    let anonymous = transfers.iter().filter(|transfer| transfer.anonymous_of.as_ref() == Some(&spec.name));
    let mut mounts: Vec<Mount> = anonymous.map(|transfer| transfer.mount.clone()).collect();
    let of_paths = || transfers.iter().filter(|transfer| transfer.anonymous_of.is_none());
    let old_mounts = spec.task_template.mounts();
    for old in old_mounts {
        let Some(path) = host_path_of(old).map(Path::new).filter(|path| path.parent().is_some()) else { continue };
        let around = of_paths().filter_map(|transfer| Some((transfer, path.strip_prefix(&transfer.source).ok()?)));
        if let Some((transfer, inside)) = around.max_by_key(|(transfer, _)| transfer.source.len()) {
            let mut mount = Mount { target: old.target.clone(), read_only: old.read_only, ..transfer.mount.clone() };
            let options = mount.volume_options.get_or_insert_default();
            options.subpath = join_inside(options.subpath.as_ref(), inside).to_string_lossy().into_owned();
            mounts.push(mount);
        }
        for transfer in of_paths() {
            let Some(inside) = strictly_inside(transfer.source.as_ref(), path) else { continue };
            let target = Path::new(&old.target).join(inside);
            if old_mounts.iter().all(|other| Path::new(&other.target) != target) {
                let target = target.to_string_lossy().into_owned();
                mounts.push(Mount { target, read_only: old.read_only, ..transfer.mount.clone() });
            }
        }
    }
    mounts
}
