//! Backups on nodes of version 0.3, which archive one volume at a time.

use crate::bucket::MultipartUpload;
use crate::messages::NodeBackupRequest;
use crate::node_connection::backup_interrupted_error;
use crate::replica_volumes::ReplicaVolumes;
use futures_util::StreamExt;
use skep_manager::ControlApi;
use skep_model::Result;
use skep_model::feature_level::FeatureLevel;
use skep_model::id::NodeId;
use skep_node_client::{NodeClient, node_hostname};

pub(crate) fn supports_multi_volume_backups(control: &ControlApi, node: &NodeId) -> bool {
    NodeClient::new(control, node).has_level(FeatureLevel::VOLUME_COPIES)
}

/// Warns if the backups of a replica's volumes may not match each other, because its node is too old.
pub(crate) fn separate_instants_warning(control: &ControlApi, unit: &ReplicaVolumes) -> Option<String> {
    if supports_multi_volume_backups(control, &unit.node) || unit.volumes.len() <= 1 {
        return None;
    }
    let name = node_hostname(control, &unit.node);
    Some(format!("node {name} backs up volumes one after the other, not at one instant: upgrade it"))
}

/// Backs up volumes to a directory on a node that runs skep 0.3. If the backup succeeds but expired backups cannot be
/// removed, returns that error message as `Ok(Some(..))`.
pub(crate) async fn back_up_to_directory(
    control: &ControlApi,
    node: &NodeId,
    backup: &NodeBackupRequest,
) -> Result<Option<String>> {
    // Version 0.3 would rotate out the backups of an earlier volume too.
    let must_keep_all = backup.series.iter().any(|series| series.since.is_set());
    let keep = if must_keep_all { i32::MAX.to_string() } else { backup.keep.to_string() };
    let directory = backup.directory.to_string_lossy();
    for series in &backup.series {
        let query =
            [("command", backup.command.as_str()), ("folder", &*directory), ("series", &series.name), ("keep", &keep)];
        NodeClient::new(control, node).post_query(&format!("/skep/volumes/{}/store", series.volume), &query).await?;
    }
    let name = node_hostname(control, node);
    Ok(must_keep_all.then(|| format!("node {name} cannot tell them from those of an earlier volume: upgrade it")))
}

pub(crate) async fn upload_volumes(
    client: NodeClient<'_>,
    backup: &NodeBackupRequest,
    uploads: &mut [MultipartUpload],
) -> Result<()> {
    for (series, upload) in backup.series.iter().zip(uploads) {
        let path = format!("/skep/volumes/{}/backup", series.volume);
        let mut stream = client.get_stream(&path, &[("command", &backup.command)]).await?.into_data_stream();
        while let Some(chunk) = stream.next().await {
            let chunk = chunk.map_err(|error| client.name_in_error(backup_interrupted_error(&error)))?;
            upload.write(&chunk).await?;
        }
        upload.flush().await?;
    }
    Ok(())
}
