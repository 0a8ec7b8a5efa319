//! Gives the API's endpoints for mirrors access to the agent, so that neither crate depends on the other.

use async_trait::async_trait;
use skep_agent::StandbyHost;
use skep_api::MirrorHost;
use skep_image::PeerConnection;
use skep_model::Result;
use skep_model::lease::{LeaseTerms, WitnessStatus, WitnessTerms};
use skep_model::task::Task;
use skep_model::volume_mirror::{RoundRequest, TaskCheck};
use tokio::io::DuplexStream;

pub(crate) struct MirrorAdapter(pub(crate) StandbyHost);

#[async_trait]
impl MirrorHost for MirrorAdapter {
    async fn connect_to_target(&self, round: &RoundRequest, relay: DuplexStream) -> Result<Box<dyn PeerConnection>> {
        self.0.connect_to_target(round, relay).await
    }

    async fn connect_to_source(&self, round: &RoundRequest, relay: DuplexStream) -> Result<Box<dyn PeerConnection>> {
        self.0.connect_to_source(round, relay).await
    }

    async fn hold_lease(&self, id: &str, terms: LeaseTerms) -> Result<()> {
        self.0.hold_lease(id, terms).await
    }

    async fn witness_lease(&self, id: &str, terms: WitnessTerms) -> Result<WitnessStatus> {
        self.0.witness_lease(id, terms).await
    }

    async fn remove_lease(&self, id: &str, epoch: u64) -> Result<()> {
        self.0.remove_lease(id, epoch).await
    }

    async fn check_task(&self, task: &Task) -> TaskCheck {
        self.0.check_task(task).await
    }

    async fn fetch_images(&self, task: &Task) -> Result<()> {
        self.0.fetch_images(task).await
    }
}
