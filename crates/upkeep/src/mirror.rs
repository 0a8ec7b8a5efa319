//! The leader's side of a mirror: it tells the two nodes when to run a round, and the target when to make volumes.

use crate::job_context::path_with_query;
use crate::node_requests::{node_hostname, prefix_error_with_node, read_json, send_request};
use axum::body::Body;
use http::Method;
use serde::Serialize;
use skep_manager::ControlApi;
use skep_model::feature_level::FeatureLevel;
use skep_model::id::NodeId;
use skep_model::volume_mirror::{
    ConfirmationRequest, MirrorStatus, NewerCopy, PromotionNames, PromotionRequest, PromotionResponse, RoundRequest,
    SnapshotMode, SnapshotRequest, SnapshotResponse, VolumeCopies,
};
use skep_model::{Error, ErrorKind, Result, Timestamp};
use skep_operations::mirror_relay::{Side, relay_round};
use skep_operations::node_client::open_upgraded_connection;
use std::time::Duration;

/// The first level whose nodes confirm their copies, and check a standby's tasks.
const MIRROR_CHECKS: FeatureLevel = FeatureLevel(0, 5);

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

/// Sends a request about the mirror or lease `id` to a node.
pub(crate) async fn call_mirror_api(
    control: &ControlApi,
    node: &NodeId,
    (method, id, resource): (Method, &str, &str),
    request: &(impl Serialize + Sync),
) -> Result<Body> {
    send_request(control, node, method, &format!("/skep/mirrors/{id}/{resource}"), to_json(request)?.into()).await
}

/// Like [`call_mirror_api`], for a request whose response has no content.
pub(crate) async fn instruct_node(
    control: &ControlApi,
    node: &NodeId,
    call: (Method, &str, &str),
    request: &(impl Serialize + Sync),
) -> Result<()> {
    call_mirror_api(control, node, call, request).await.map(drop)
}

/// Removes the files that a node keeps for a mirror. If they hold data, the node logs `reason`.
pub(crate) async fn remove_mirror_files(control: &ControlApi, node: &NodeId, id: &str, reason: &str) -> Result<()> {
    instruct_node(control, node, (Method::DELETE, id, "copy"), &reason).await
}

/// Returns the state of a node's mirror with its content, which takes the node longer than [`Mirror::status`].
pub(crate) async fn describe_mirror(control: &ControlApi, node: &NodeId, id: &str) -> Result<MirrorStatus> {
    read_json(call_mirror_api(control, node, (Method::GET, id, "copy?content=1"), &()).await?).await
}

/// Turns a node's mirror into the volumes `NAME-standby-TIME`, and removes what is left of it. `expected` names its
/// volumes if the node does not.
pub(crate) async fn keep_mirror_aside(
    control: &ControlApi,
    (node, id): (&NodeId, &str),
    expected: &VolumeCopies,
    reason: &str,
) -> Result<()> {
    let status = describe_mirror(control, node, id).await?;
    let volumes = match status.content {
        Some(content) => (content.is_complete && !content.is_promoted).then_some(content.volumes),
        None => status.promotion.is_empty().then(|| expected.clone()),
    };
    if let Some(volumes) = volumes {
        let request = PromotionRequest { id: format!("{id}-aside"), volumes, names: PromotionNames::Dated };
        let response = call_mirror_api(control, node, (Method::POST, id, "promote"), &request).await?;
        let volumes: Vec<String> = read_json::<PromotionResponse>(response).await?.volumes.into_keys().collect();
        tracing::warn!(?volumes, node = node_hostname(control, node), reason, "a standby is kept as volumes");
    }
    remove_mirror_files(control, node, id, "it has been made into volumes, or has no complete copy").await
}

/// Asks the node of `copy` whether it has that copy now, and whether this is newer than the mirror `id` on `target`.
pub(crate) async fn confirm_copy(control: &ControlApi, copy: &NewerCopy, id: &str, target: &NodeId) -> Result<bool> {
    if has_mirror_checks(control, &copy.node) {
        let request = ConfirmationRequest { copy: copy.clone(), target: target.clone() };
        return read_json(call_mirror_api(control, &copy.node, (Method::POST, id, "confirm"), &request).await?).await;
    }
    // Any response of an older node shows that it is up, so that its last report of its volumes holds.
    match instruct_node(control, &copy.node, (Method::GET, id, "copy"), &()).await {
        Err(error) if error.kind != ErrorKind::NotFound => Err(error),
        _ => Ok(true),
    }
}

pub(crate) fn has_mirror_checks(control: &ControlApi, node: &NodeId) -> bool {
    control.node(node.as_str()).is_ok_and(|node| node.feature_level() >= Some(MIRROR_CHECKS))
}

fn to_json(request: &impl Serialize) -> Result<String> {
    serde_json::to_string(request).map_err(|error| Error::internal(error.to_string()))
}

impl Mirror<'_> {
    pub(crate) async fn status(&self) -> Result<MirrorStatus> {
        read_json(call_mirror_api(self.control, &self.target, (Method::GET, &self.id, "copy"), &()).await?).await
    }

    pub(crate) async fn make_snapshot(&self, mode: SnapshotMode, is_for_move: bool) -> Result<Snapshot> {
        let request = SnapshotRequest { volumes: self.volumes.clone(), mode, is_for_move, target: self.target.clone() };
        let response = call_mirror_api(self.control, &self.source, (Method::POST, &self.id, "snapshot"), &request);
        // Counting from before the request errs on the old side, and needs no clock but the leader's.
        let requested_at = skep_os::now();
        let SnapshotResponse { round, delay_ms, pause_ms, last_sent_at } = read_json(response.await?).await?;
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
        let open = async |node: &NodeId, verb: &str, peer: &NodeId| {
            let request = RoundRequest {
                round: snapshot.round,
                taken_at: snapshot.taken_at,
                peer: peer.clone(),
                peer_address: self.control.node(peer.as_str())?.status.address.clone(),
            };
            let path = path_with_query(&format!("/skep/mirrors/{}/{verb}", self.id), &[("round", &to_json(&request)?)]);
            let opened = Box::pin(open_upgraded_connection(self.control, node, &path)).await;
            opened.map_err(|error| prefix_error_with_node(self.control, node, error))
        };
        let target = open(&self.target, "receive", &self.source).await?;
        let source = open(&self.source, "send", &self.target).await?;
        relay_round(source, target).await.map_err(|(side, error)| {
            prefix_error_with_node(self.control, if side == Side::Source { &self.source } else { &self.target }, error)
        })
    }

    /// Has the target make volumes from its last round. A call with the same `promotion` id may be repeated.
    pub(crate) async fn promote(&self, promotion: &str, names: PromotionNames) -> Result<PromotionResponse> {
        let request = PromotionRequest { id: promotion.to_owned(), volumes: self.volumes.clone(), names };
        read_json(call_mirror_api(self.control, &self.target, (Method::POST, &self.id, "promote"), &request).await?)
            .await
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
