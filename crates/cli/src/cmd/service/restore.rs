//! `service restore`, which has the leader stop a service, restore all volumes of one backup, and start it again.

use super::api_requests::fetch_service;
use super::backup::short_id_and_time;
use crate::client::{build_query_string, encode_filters, encode_path_segment};
use crate::cmd::operation::{self, unless_interrupted};
use crate::flags::service::RestoreFlags;
use crate::{Client, CommandResult};
use anyhow::anyhow;
use skep_api_types::node::Node;
use skep_api_types::service::{RepositoryBackup, Service};
use skep_model::Timestamp;
use skep_rollout::driver::{Host, drive};
use skep_rollout::restore::{Plan, find_backup, prepare};
use skep_settings::STACK_LABEL;

pub(super) async fn restore_service(client: &Client, flags: &RestoreFlags) -> CommandResult {
    let client = &client.quiet(true);
    let service = fetch_service(client, &flags.service).await?;
    let name = &service.spec.name;
    let node = match &flags.node {
        Some(node) => Some(client.get_decoded::<Node>(&format!("/nodes/{}", encode_path_segment(node))).await?),
        None => None,
    };
    let planned = async {
        let backup = find_backup(client, name, &flags.backup, node.as_ref()).await?;
        let stack = fetch_services_of_stack(client, &service).await?;
        warn_of_later_jobs(&stack, &backup);
        warn_of_shared_volumes(&stack, &service);
        let (_, time) = short_id_and_time(&backup);
        Ok(prepare(client, &service, backup, time, node.as_ref(), flags.timeout.progress_timeout).await?)
    };
    let plan =
        unless_interrupted(Box::pin(planned), format!("interrupted: the restore of {name} has not begun")).await?;
    let path = format!("/services/{}/restore", service.id);
    let watch = format!("skep service wait {name}");
    let Some(number) = operation::submit(client, &path, &plan, &watch).await? else {
        return restore_for_older_managers(client, &plan).await;
    };
    let followed = unless_interrupted(Box::pin(operation::follow(client, &path, number, 0)), "detached".into()).await;
    let outcome = followed.map_err(|error| {
        if error.is_not_found() {
            anyhow!("the restore of {name} can no longer be followed: {error}")
        } else {
            anyhow!("{error}\nThe swarm goes on restoring {name}: follow it with {watch}")
        }
    })?;
    Ok(outcome.map_err(skep_rollout::Error::new)?)
}

async fn fetch_services_of_stack(client: &Client, service: &Service) -> CommandResult<Vec<Service>> {
    let Some(stack) = service.spec.labels.get(STACK_LABEL) else { return Ok(Vec::new()) };
    let filters = encode_filters(&[format!("label={STACK_LABEL}={stack}")])?;
    client.get_decoded(&format!("/services{}", build_query_string(&[("filters", &filters)]))).await
}

/// A volume is restored as a whole, also if the service mounts only one file of it.
fn warn_of_shared_volumes(all: &[Service], service: &Service) {
    let written = |service: &Service| {
        let mut mounts = service.spec.task_template.mounts().to_vec();
        mounts.retain(|mount| mount.kind == "volume" && !mount.read_only && !mount.source.is_empty());
        mounts
    };
    let own = written(service);
    for other in all.iter().filter(|other| other.id != service.id) {
        for mount in written(other).iter().filter(|mount| own.iter().any(|own| own.source == mount.source)) {
            eprintln!(
                "WARNING: restoring volume {} also takes back {} of service {}",
                mount.source, mount.target, other.spec.name
            );
        }
    }
}

/// The backup lacks what the stack's migrations have done since, and an unchanged deploy does not run them again.
fn warn_of_later_jobs(all: &[Service], backup: &RepositoryBackup) {
    for other in all.iter().filter(|other| other.schedule().is_none()) {
        let run_at = other.job_status.as_ref().and_then(|job| Timestamp::parse_rfc3339(&job.last_execution));
        if run_at > Timestamp::parse_rfc3339(&backup.time) {
            let job = &other.spec.name;
            eprintln!(
                "WARNING: {job} has run since this backup. If it is a migration, run it again afterwards with skep \
                 service run {job}, or roll the stack back"
            );
        }
    }
}

async fn restore_for_older_managers(client: &Client, plan: &Plan) -> CommandResult {
    let name = &plan.service_name;
    let message =
        format!("interrupted: {name} may be stopped, and not or only partly restored: see skep service why {name}");
    let restore = async { Ok(drive(plan, client, &ThisClient, "").await?.map_err(skep_rollout::Error::new)?) };
    unless_interrupted(Box::pin(restore), message).await
}

/// Saves no state, because nobody could continue from it.
struct ThisClient;

#[async_trait::async_trait]
impl Host for ThisClient {
    async fn checkpoint(&self, _: String) -> skep_rollout::Result {
        Ok(())
    }
}
