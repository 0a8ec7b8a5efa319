//! Calls about a node's volumes and their moves.

use crate::{NodeClient, with_query};
use axum::body::Body;
use http::Method;
use serde::Deserialize;
use skep_model::feature_level::FeatureLevel;
use skep_model::volume::VolumeMove;
use skep_model::{Error, Result, Timestamp};

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct FreeSpace {
    pub free_bytes: u64,
    /// The part of `free_bytes` that must stay free.
    pub reserve_bytes: u64,
}

/// One of the passes in which a move sends a volume's changed files.
pub struct FilePass<'a> {
    pub volume: &'a str,
    /// When the source's copy was created, if that node reports it.
    pub created: Option<Timestamp>,
    pub move_id: &'a str,
    pub is_last: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct VolumeSize {
    bytes: u64,
}

impl NodeClient<'_> {
    pub async fn volume_size_bytes(self, volume: &str) -> Result<u64> {
        Ok(self.get::<VolumeSize>(&path(volume, "size"), &[]).await?.bytes)
    }

    pub async fn space_for_move(self, moving: &VolumeMove) -> Result<FreeSpace> {
        let first = moving.volumes.first().ok_or_else(|| Error::internal("a move needs a volume"))?;
        let mut query: Vec<_> = moving.volumes.iter().skip(1).map(|volume| ("with", volume.as_str())).collect();
        query.push(("move", &moving.id));
        self.get(&path(first, "space"), &query).await
    }

    /// Streams files to `target` through this manager.
    pub async fn send_files(self, pass: &FilePass<'_>, target: NodeClient<'_>) -> Result<()> {
        let created = pass.created.map(|created| created.0.to_string()).unwrap_or_default();
        let query = [
            ("move", pass.move_id),
            ("last", flag(pass.is_last)),
            ("sparse", flag(target.has_level(FeatureLevel::VOLUME_COPIES))),
            ("created", &created),
        ];
        let path = with_query(&path(pass.volume, "pass"), &query);
        let content = self.send(Method::GET, &path, Body::empty()).await?;
        target.send(Method::PUT, &path, content).await.map(drop)
    }

    /// Discards what the node has received of `volume`. A complete volume goes only if this move has created it.
    pub async fn discard_received_volume(self, volume: &str, move_id: &str) -> Result<()> {
        let path = with_query(&path(volume, "pass"), &[("move", move_id)]);
        self.send(Method::DELETE, &path, Body::empty()).await.map(drop)
    }

    /// Deletes the source's copy after a move.
    pub async fn remove_moved_volume(self, volume: &str, move_id: &str) -> Result<()> {
        self.post_query(&path(volume, "moved"), &[("move", move_id)]).await
    }

    /// Marks the copy that was `created` at that time as stale. An unset `since` removes the mark.
    pub async fn mark_stale(self, volume: &str, created: Timestamp, since: Timestamp) -> Result<()> {
        self.post_query(&path(volume, "stale"), &[("created", &created.0.to_string()), ("since", &since.0.to_string())])
            .await
    }
}

fn path(volume: &str, resource: &str) -> String {
    format!("/skep/volumes/{volume}/{resource}")
}

fn flag(is_set: bool) -> &'static str {
    if is_set { "1" } else { "0" }
}
