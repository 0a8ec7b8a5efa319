//! Calls about a mirror of volumes, and about the lease that has the same id.

use crate::{Connection, NodeClient, read_json, to_json};
use axum::body::Body;
use http::Method;
use serde::Serialize;
use skep_model::Result;
use skep_model::lease::{LeaseTerms, WitnessStatus, WitnessTerms};
use skep_model::task::Task;
use skep_model::volume_mirror::{
    ConfirmationRequest, MirrorStatus, PromotionRequest, PromotionResponse, RoundRequest, SnapshotRequest,
    SnapshotResponse, TaskCheck,
};

#[derive(Clone, Copy)]
pub struct MirrorClient<'a> {
    node: NodeClient<'a>,
    id: &'a str,
}

impl<'a> NodeClient<'a> {
    pub fn mirror(self, id: &'a str) -> MirrorClient<'a> {
        MirrorClient { node: self, id }
    }

    /// Makes the node fetch the images of `task`, as it does for a standby. That route ignores the mirror's name.
    pub async fn fetch_images(self, task: &Task) -> Result<()> {
        self.mirror("none").fetch_images(task).await
    }

    /// Asks whether the node has the images of `task`, and can run them. Nodes before 0.5 lack the route.
    pub async fn check_task(self, task: &Task) -> Result<TaskCheck> {
        self.mirror("none").check_task(task).await
    }
}

impl MirrorClient<'_> {
    pub async fn status(self) -> Result<MirrorStatus> {
        read_json(self.send(Method::GET, "copy", &()).await?).await
    }

    /// Takes the node longer than [`Self::status`].
    pub async fn status_with_content(self) -> Result<MirrorStatus> {
        read_json(self.send(Method::GET, "copy?content=1", &()).await?).await
    }

    /// Removes the mirror's files. If they hold data, the node logs `reason`.
    pub async fn remove(self, reason: &str) -> Result<()> {
        self.send(Method::DELETE, "copy", &reason).await.map(drop)
    }

    pub async fn make_snapshot(self, request: &SnapshotRequest) -> Result<SnapshotResponse> {
        read_json(self.send(Method::POST, "snapshot", request).await?).await
    }

    /// Makes volumes of the last round.
    pub async fn promote(self, request: &PromotionRequest) -> Result<PromotionResponse> {
        read_json(self.send(Method::POST, "promote", request).await?).await
    }

    /// Asks whether the node has a copy that is newer than the mirror.
    pub async fn confirm_copy(self, request: &ConfirmationRequest) -> Result<bool> {
        read_json(self.send(Method::POST, "confirm", request).await?).await
    }

    /// Asks whether the node could run `task`.
    pub async fn check_task(self, task: &Task) -> Result<TaskCheck> {
        read_json(self.send(Method::POST, "check", task).await?).await
    }

    pub async fn fetch_images(self, task: &Task) -> Result<()> {
        self.send(Method::POST, "images", task).await.map(drop)
    }

    pub async fn set_lease(self, terms: &LeaseTerms) -> Result<()> {
        self.send(Method::PUT, "lease", terms).await.map(drop)
    }

    /// Removes the lease, unless it is of a later epoch.
    pub async fn remove_lease(self, epoch: u64) -> Result<()> {
        self.send(Method::DELETE, "lease", &epoch).await.map(drop)
    }

    pub async fn set_witness(self, terms: &WitnessTerms) -> Result<WitnessStatus> {
        read_json(self.send(Method::PUT, "witness", terms).await?).await
    }

    pub async fn begin_sending(self, round: &RoundRequest) -> Result<Connection> {
        self.begin_round("send", round).await
    }

    pub async fn begin_receiving(self, round: &RoundRequest) -> Result<Connection> {
        self.begin_round("receive", round).await
    }

    async fn begin_round(self, resource: &str, round: &RoundRequest) -> Result<Connection> {
        let connection = self.node.connect(&self.path(resource), &[("round", &to_json(round)?)]).await;
        connection.map_err(|error| self.node.name_in_error(error))
    }

    async fn send(self, method: Method, resource: &str, request: &(impl Serialize + Sync)) -> Result<Body> {
        self.node.send(method, &self.path(resource), to_json(request)?.into()).await
    }

    fn path(self, resource: &str) -> String {
        format!("/skep/mirrors/{}/{resource}", self.id)
    }
}
