//! The leader's side of a mirror: it tells the two nodes when to run a round, and the target when to make volumes.

use crate::mirror_relay::{Side, relay_round};
use crate::older_nodes::{confirm_copy_by_any_response, has_mirror_checks};
use skep_manager::ControlApi;
use skep_model::id::NodeId;
use skep_model::volume_mirror::{
    ConfirmationRequest, MirrorStatus, NewerCopy, PromotionNames, PromotionRequest, PromotionResponse, RoundRequest,
    SnapshotMode, SnapshotRequest, SnapshotResponse, VolumeCopies,
};
use skep_model::{Result, Timestamp};
use skep_node_client::{MirrorClient, NodeClient, node_hostname};
use std::time::Duration;

/// The copy of a group of volumes on another node.
pub(crate) struct Mirror<'a> {
    pub(crate) control: &'a ControlApi,
    pub(crate) id: String,
    pub(crate) source: NodeId,
    pub(crate) target: NodeId,
    pub(crate) volumes: VolumeCopies,
}

/// A snapshot that is ready to be sent.
pub(crate) struct Snapshot {
    round: u64,
    pub(crate) taken_at: Timestamp,
    pub(crate) pause: Duration,
    /// See [`SnapshotResponse::last_sent_at`].
    last_sent_at: Timestamp,
}

impl Snapshot {
    /// Whether the mirror has a round that the source's disk does not know of, and so has data that this lacks.
    pub(crate) fn is_behind(&self, mirror: &MirrorStatus) -> bool {
        self.last_sent_at.is_set() && mirror.taken_at > self.last_sent_at
    }
}

/// Turns a node's mirror into the volumes `NAME-standby-TIME`, and removes what is left of it. `expected` names its
/// volumes if the node does not.
pub(crate) async fn keep_mirror_aside(
    control: &ControlApi,
    (node, id): (&NodeId, &str),
    expected: &VolumeCopies,
    reason: &str,
) -> Result<()> {
    let mirror = NodeClient::new(control, node).mirror(id);
    let status = mirror.status_with_content().await?;
    let volumes = match status.content {
        Some(content) => (content.is_complete && !content.is_promoted).then_some(content.volumes),
        None => status.promotion.is_empty().then(|| expected.clone()),
    };
    if let Some(volumes) = volumes {
        let request = PromotionRequest { id: format!("{id}-aside"), volumes, names: PromotionNames::Dated };
        let volumes: Vec<String> = mirror.promote(&request).await?.volumes.into_keys().collect();
        tracing::warn!(?volumes, node = node_hostname(control, node), reason, "a standby is kept as volumes");
    }
    mirror.remove("it has been made into volumes, or has no complete copy").await
}

/// Asks the node of `copy` whether it has that copy now, and whether this is newer than the mirror `id` on `target`.
pub(crate) async fn confirm_copy(control: &ControlApi, copy: &NewerCopy, id: &str, target: &NodeId) -> Result<bool> {
    let mirror = NodeClient::new(control, &copy.node).mirror(id);
    if !has_mirror_checks(control, &copy.node) {
        return confirm_copy_by_any_response(mirror).await;
    }
    mirror.confirm_copy(&ConfirmationRequest { copy: copy.clone(), target: target.clone() }).await
}

impl Mirror<'_> {
    pub(crate) fn on_target(&self) -> MirrorClient<'_> {
        NodeClient::new(self.control, &self.target).mirror(&self.id)
    }

    fn on_source(&self) -> MirrorClient<'_> {
        NodeClient::new(self.control, &self.source).mirror(&self.id)
    }

    pub(crate) async fn status(&self) -> Result<MirrorStatus> {
        self.on_target().status().await
    }

    pub(crate) async fn make_snapshot(&self, mode: SnapshotMode, is_for_move: bool) -> Result<Snapshot> {
        let request = SnapshotRequest { volumes: self.volumes.clone(), mode, is_for_move, target: self.target.clone() };
        // Counting from before the request errs on the old side, and needs no clock but the leader's.
        let requested_at = skep_os::now();
        let SnapshotResponse { round, delay_ms, pause_ms, last_sent_at } =
            self.on_source().make_snapshot(&request).await?;
        let taken_at = requested_at.saturating_add(Duration::from_millis(delay_ms));
        Ok(Snapshot { round, taken_at, pause: Duration::from_millis(pause_ms), last_sent_at })
    }

    /// Saves a mirror that is ahead of its source (see [`Snapshot::is_behind`]) from being overwritten.
    pub(crate) async fn keep_newer_round_aside(&self) -> Result<()> {
        let reason = "it is newer than its volumes, whose disk was restored from an older copy";
        keep_mirror_aside(self.control, (&self.target, &self.id), &self.volumes, reason).await
    }

    /// Has the source send a snapshot to the target. Returns the number of bytes sent, once the target has stored it.
    pub(crate) async fn send(&self, snapshot: &Snapshot) -> Result<u64> {
        let target = self.on_target().begin_receiving(&self.round_with(&self.source, snapshot)?).await?;
        let source = self.on_source().begin_sending(&self.round_with(&self.target, snapshot)?).await?;
        relay_round(source, target).await.map_err(|(side, error)| {
            let node = if side == Side::Source { &self.source } else { &self.target };
            NodeClient::new(self.control, node).name_in_error(error)
        })
    }

    fn round_with(&self, peer: &NodeId, snapshot: &Snapshot) -> Result<RoundRequest> {
        Ok(RoundRequest {
            round: snapshot.round,
            taken_at: snapshot.taken_at,
            peer: peer.clone(),
            peer_address: self.control.node(peer.as_str())?.status.address.clone(),
            peer_link_address: self.control.link_address(peer),
        })
    }

    /// Has the target make volumes from its last round. A call with the same `promotion` id may be repeated.
    pub(crate) async fn promote(&self, promotion: &str, names: PromotionNames) -> Result<PromotionResponse> {
        let request = PromotionRequest { id: promotion.to_owned(), volumes: self.volumes.clone(), names };
        self.on_target().promote(&request).await
    }

    /// Whether the swarm's store has the target's report of the volumes that a promotion has made.
    pub(crate) fn has_reported(&self, promoted: &PromotionResponse) -> Result<bool> {
        let target = self.control.node(self.target.as_str())?;
        Ok(promoted
            .volumes
            .iter()
            .all(|(name, created)| target.copies.get(name).is_some_and(|copy| copy.created == *created)))
    }
}
