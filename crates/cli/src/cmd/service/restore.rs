//! `service restore`, which has the leader stop a service, restore all volumes of one backup, and start it again.

use super::api_requests::fetch_service;
use super::backup::short_id_and_time;
use crate::client::encode_path_segment;
use crate::cmd::operation::{self, unless_interrupted};
use crate::flags::service::RestoreFlags;
use crate::{Client, CommandResult};
use anyhow::anyhow;
use skep_api_types::node::Node;
use skep_rollout::driver::{Host, drive};
use skep_rollout::restore::{Plan, find_backup, prepare};

pub(super) async fn restore_service(client: &Client, flags: &RestoreFlags) -> CommandResult {
    let client = &client.quiet(true);
    let service = fetch_service(client, &flags.service).await?;
    let name = &service.spec.name;
    let node = match &flags.node {
        Some(node) => Some(client.get_decoded::<Node>(&format!("/nodes/{}", encode_path_segment(node))).await?),
        None => None,
    };
    let backup = find_backup(client, name, &flags.backup, node.as_ref()).await?;
    let (_, time) = short_id_and_time(&backup);
    let plan = prepare(client, &service, backup, time, node.as_ref(), flags.timeout.progress_timeout).await?;
    let path = format!("/services/{}/restore", service.id);
    let watch = format!("skep service wait {name}");
    let Some(number) = operation::submit(client, &path, &plan, &watch).await? else {
        return restore_for_older_managers(client, &plan).await;
    };
    let followed = unless_interrupted(Box::pin(operation::follow(client, &path, number, 0)), "detached".into()).await;
    let outcome =
        followed.map_err(|error| anyhow!("{error}\nThe swarm goes on restoring {name}: follow it with {watch}"))?;
    Ok(outcome.map_err(skep_rollout::Error::new)?)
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
