//! Tests whether a service's backup directory or bucket is usable, without writing a backup.

use crate::bucket::RetryBudget;
use crate::context::BackupContext;
use crate::destination::open_bucket;
use crate::known_destinations::ensure_not_paused;
use crate::older_nodes;
use crate::replica_volumes::list_replica_volumes;
use crate::repository_access::RepositoryAccess;
use futures_util::future::join_all;
use skep_manager::VolumeBackupPlan;
use skep_model::id::NodeId;
use skep_model::service::Service;
use skep_model::{Error, ErrorKind, Result};
use skep_node_client::{NodeClient, node_hostname};
use std::collections::BTreeSet;
use std::time::Duration;

/// Timeout for the check. It is short because a user's request waits for it.
const CHECK_TIMEOUT: Duration = Duration::from_secs(4);
const NODES_MAX: usize = 32;
const REASONS_MAX: usize = 3;

pub(crate) async fn check_destination(
    context: &BackupContext,
    service: &Service,
    plan: &VolumeBackupPlan,
) -> Result<()> {
    ensure_not_paused(&context.control)?;
    if plan.repository.is_some() {
        // Whether the password is right shows only at the first backup, since it is not sent to nodes for a test.
        RepositoryAccess::of_service(&context.control, service, plan)?;
    }
    if !plan.has_directory_destination() {
        let check =
            async { open_bucket(context, service, plan, RetryBudget::Check).await?.check_write_permission().await };
        return run_destination_check_with_timeout(&plan.to, Box::pin(check)).await;
    }
    let nodes = nodes_needing_backup_dir(context, service, plan);
    let outcomes = join_all(nodes.iter().map(|node| check_directory_on_node(context, node, &plan.to))).await;
    let reasons: Vec<String> =
        outcomes.into_iter().filter_map(Result::err).map(|error| error.message).take(REASONS_MAX).collect();
    if reasons.is_empty() { Ok(()) } else { Err(Error::unavailable(reasons.join("; "))) }
}

/// Lists the nodes on which to test a service's backup directory. These are the nodes that hold or are likely to hold
/// its volumes, except those whose skep version is too old for the test.
pub(crate) fn nodes_needing_backup_dir(
    context: &BackupContext,
    service: &Service,
    plan: &VolumeBackupPlan,
) -> BTreeSet<NodeId> {
    if !plan.has_directory_destination() {
        return BTreeSet::new();
    }
    let mut nodes: Vec<NodeId> = list_replica_volumes(context, service).into_iter().map(|unit| unit.node).collect();
    if nodes.is_empty() {
        nodes = context.control.candidate_nodes_for_backup(&service.spec);
    }
    nodes
        .into_iter()
        .filter(|node| older_nodes::supports_multi_volume_backups(&context.control, node))
        .take(NODES_MAX)
        .collect()
}

async fn check_directory_on_node(context: &BackupContext, node: &NodeId, directory: &str) -> Result<()> {
    let client = NodeClient::new(&context.control, node);
    let check = async {
        match client.post_query("/skep/backups/check", &[("directory", directory)]).await {
            Err(error) if error.kind != ErrorKind::Unavailable => Err(error),
            // An unreachable node does not mean that its directory is unusable.
            _ => Ok(()),
        }
    };
    run_destination_check_with_timeout(&format!("{directory} on node {}", node_hostname(&context.control, node)), check)
        .await
}

async fn run_destination_check_with_timeout(place: &str, check: impl Future<Output = Result<()>>) -> Result<()> {
    let late = |_| Error::unavailable(format!("{place} did not respond within {} s", CHECK_TIMEOUT.as_secs()));
    tokio::time::timeout(CHECK_TIMEOUT, check).await.map_err(late)?
}
