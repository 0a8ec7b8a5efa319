//! Runs a job of the leader on this node.

use crate::messages::{Job, NewVolume, Reply, receive, send};
use skep_api_types::fork::BUILD_TAG;
use skep_engine::Engine;
use skep_model::fork::fork_in_name;
use skep_model::{Error, ErrorKind, Result};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};

/// How long the source's containers stay paused at most.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// How long a prepared snapshot waits for those of other nodes.
const PREPARED_WAIT_MAX: Duration = Duration::from_secs(3 * 3600);

/// Serves one job. It blocks while it discards a snapshot, so it needs a thread of its own.
///
/// # Errors
/// The connection has failed.
pub async fn serve_job(engine: &Engine, mut connection: impl AsyncRead + AsyncWrite + Unpin) -> Result<()> {
    let result = match receive(&mut connection).await? {
        Job::Snapshot { fork_id, volumes } => copy_volumes(engine, &fork_id, volumes, &mut connection).await,
        Job::CreateEmpty { fork_id, volumes, backup_bytes } => {
            create_empty_volumes(engine, &fork_id, volumes, backup_bytes).await
        }
        Job::Remove { fork_id, name, other_stacks } => remove(engine, &fork_id, &name, &other_stacks).await,
    };
    send(&mut connection, &result.map_err(|error| error.message)).await
}

async fn copy_volumes(
    engine: &Engine,
    fork_id: &str,
    volumes: Vec<NewVolume>,
    connection: &mut (impl AsyncRead + AsyncWrite + Unpin),
) -> Result<()> {
    let leader_gone = || Error::conflict("the leader has not continued the copy");
    let sources: Vec<_> = volumes.iter().map(|volume| (volume.source.clone(), volume.source_created)).collect();
    let copy = tokio::select! {
        prepared = engine.prepare_fork_copy(fork_id, &sources) => prepared?,
        _closed = receive::<()>(connection) => return Err(leader_gone()),
    };
    tokio::time::timeout(PREPARED_WAIT_MAX, wait_for_other_nodes(connection)).await.map_err(|_| leader_gone())??;
    let copy = copy.capture(PAUSE_MAX, wait_for_other_nodes(connection)).await?;
    copy.install(volumes.into_iter().map(|volume| (volume.name, volume.labels)).collect()).await
}

async fn wait_for_other_nodes(connection: &mut (impl AsyncRead + AsyncWrite + Unpin)) -> Result<()> {
    send(connection, &Reply::Ok(())).await?;
    receive(connection).await
}

async fn create_empty_volumes(
    engine: &Engine,
    fork_id: &str,
    volumes: Vec<NewVolume>,
    backup_bytes: u64,
) -> Result<()> {
    engine.remove_fork_volumes(fork_id).await?;
    engine.require_room_for_fork(backup_bytes)?;
    for volume in volumes {
        engine.create_fork_volume(&volume.name, volume.labels).await?;
    }
    Ok(())
}

async fn remove(engine: &Engine, fork_id: &str, name: &str, other_stacks: &BTreeSet<String>) -> Result<()> {
    engine.remove_fork_volumes(fork_id).await?;
    for image in engine.images().list() {
        for tag in image.repo_tags.iter().filter(|tag| is_build_of_fork(tag, &image.id, name, other_stacks)) {
            match engine.image_remove(tag, false).await {
                // Someone else's container uses it.
                Err(error) if matches!(error.kind, ErrorKind::Conflict | ErrorKind::NotFound) => {}
                removed => drop(removed?),
            }
        }
    }
    Ok(())
}

fn is_build_of_fork(tag: &str, image_id: &str, fork: &str, other_stacks: &BTreeSet<String>) -> bool {
    let suffix = tag.rsplit_once(':').map_or("", |(_, suffix)| suffix);
    let is_generated = suffix == BUILD_TAG || suffix == skep_units::text::short_id(image_id);
    let is_of_other = other_stacks.iter().any(|stack| tag.starts_with(&format!("{}_", stack.to_lowercase())));
    fork_in_name(tag) == Some(fork) && is_generated && !is_of_other
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_builds_of_a_stack_whose_name_begins_with_the_forks_stay() {
        let others = ["pr_Docs".to_owned()].into();
        let is_removed = |tag| is_build_of_fork(tag, "sha256:0123456789abcdef", "pr", &others);
        assert!(is_removed("pr_web:0123456789ab") && is_removed("pr_docs:fork-build"));
        assert!(!is_removed("pr_docs_web:0123456789ab") && !is_removed("pr_web:latest"));
    }
}
