//! The agent's part in standbys and moves: connections to other nodes, leases, and the images that a failover needs.

use crate::container_spec::build_container_spec;
use crate::image_sharing::ImageSharing;
use crate::lease_supervisor::describe_task_container;
use crate::task_images::TaskImageFetcher;
use crate::template::NodeTemplateFields;
use skep_engine::Engine;
use skep_image::PeerConnection;
use skep_image::binfmt_emulators::can_run_architecture;
use skep_lease::control::Command;
use skep_model::lease::{LeaseTerms, WitnessStatus, WitnessTerms};
use skep_model::task::Task;
use skep_model::volume_mirror::{RoundRequest, TaskCheck};
use skep_model::{Error, Result};
use std::io;
use std::sync::Arc;
use tokio::io::DuplexStream;
use tokio_util::sync::CancellationToken;

/// Serves the leader's requests about standbys that the engine cannot serve alone.
pub struct StandbyHost {
    engine: Engine,
    sharing: Arc<ImageSharing>,
    images: TaskImageFetcher,
    node: NodeTemplateFields,
}

impl StandbyHost {
    pub(crate) fn new(engine: Engine, sharing: Arc<ImageSharing>, node: NodeTemplateFields) -> Self {
        let mut images = TaskImageFetcher::new(engine.clone());
        images.sharing = Some(Arc::clone(&sharing));
        Self { engine, sharing, images, node }
    }

    /// Connects to the node that receives a round. Returns `relay`, which passes through the leader, if that node
    /// cannot connect directly.
    ///
    /// # Errors
    /// The other node does not respond.
    pub async fn connect_to_target(
        &self,
        round: &RoundRequest,
        relay: DuplexStream,
    ) -> Result<Box<dyn PeerConnection>> {
        let offered = self.sharing.direct_listener.offer_direct_connection(&round.peer, relay).await;
        let (direct, relay) = offered.map_err(connection_error)?;
        Ok(direct_or_relay(direct, relay))
    }

    /// The counterpart of [`Self::connect_to_target`].
    ///
    /// # Errors
    /// The other node does not respond.
    pub async fn connect_to_source(
        &self,
        round: &RoundRequest,
        mut relay: DuplexStream,
    ) -> Result<Box<dyn PeerConnection>> {
        let listener = &self.sharing.direct_listener;
        let direct = listener
            .respond_to_connection_offer(&round.peer, (&round.peer_address, round.peer_link_address), &mut relay)
            .await;
        Ok(direct_or_relay(direct.map_err(connection_error)?, relay))
    }

    /// Sets the terms of a lease of this node.
    ///
    /// # Errors
    /// The terms are outdated (`Conflict`), or cannot be enforced.
    pub async fn hold_lease(&self, id: &str, terms: LeaseTerms) -> Result<()> {
        let volumes = terms.volumes.clone();
        let hold = |users: Vec<(Arc<_>, _)>| {
            let containers = users.into_iter().filter_map(|(info, handles)| describe_task_container(&info, handles));
            self.sharing.leases.send(Command::Hold { id: id.to_owned(), terms, containers: containers.collect() })
        };
        self.engine.with_volume_users(&volumes, hold).await.map(drop)
    }

    /// Sets the terms on which this node renews another node's lease.
    ///
    /// # Errors
    /// The terms are outdated (`Conflict`), or cannot be stored.
    pub async fn witness_lease(&self, id: &str, terms: WitnessTerms) -> Result<WitnessStatus> {
        Ok(self.sharing.leases.send(Command::Witness { id: id.to_owned(), terms }).await?.witness)
    }

    /// Removes a lease unless its epoch is later than `epoch`. If it is enforced, its tasks are killed.
    ///
    /// # Errors
    /// The lease process fails.
    pub async fn remove_lease(&self, id: &str, epoch: u64) -> Result<()> {
        if self.sharing.leases.may_have_leases() {
            self.sharing.leases.send(Command::Remove { id: id.to_owned(), epoch }).await?;
        }
        Ok(())
    }

    /// Checks whether a task could start on this node. Changes nothing.
    pub async fn check_task(&self, task: &Task) -> TaskCheck {
        let checked = async {
            self.sharing.bind_mount_uses.disks.check(task).await?;
            self.engine.check_host_requirements(build_container_spec(task, &self.node, None, Vec::new())?).await
        };
        let lacks_image = self.lacks_an_image(task);
        let foreign_architecture = self.find_foreign_architecture(task);
        TaskCheck { rejection: checked.await.err().map(|error| error.message), lacks_image, foreign_architecture }
    }

    fn find_foreign_architecture(&self, task: &Task) -> Option<String> {
        let container = &task.spec.container;
        let name = match &container.image_pin {
            Some(pin) => self.images.find_pinned_image_locally(pin)?,
            None => container.image.clone(),
        };
        let image = self.engine.images().resolve(&name).ok()?;
        Some(image.architecture).filter(|architecture| !can_run_architecture(architecture))
    }

    fn lacks_an_image(&self, task: &Task) -> bool {
        task.spec.container.images().any(|(image, pin)| match pin {
            Some(pin) => self.images.find_pinned_image_locally(pin).is_none(),
            None => self.engine.images().resolve(image).is_err(),
        })
    }

    /// Brings the images of a task to this node.
    ///
    /// # Errors
    /// An image is neither on this node nor available.
    pub async fn fetch_images(&self, task: &Task) -> Result<()> {
        task.spec.container.images().for_each(|(image, _)| self.images.backoff.reset(image));
        let not_pulled = self.images.ensure_all_task_images(task, &CancellationToken::new()).await?;
        // A task also starts with a local image whose registry is unreachable.
        not_pulled.filter(|_| self.lacks_an_image(task)).map_or(Ok(()), Err)
    }
}

fn direct_or_relay(direct: Option<impl PeerConnection + 'static>, relay: DuplexStream) -> Box<dyn PeerConnection> {
    match direct {
        Some(direct) => Box::new(direct),
        None => Box::new(relay),
    }
}

fn connection_error(error: io::Error) -> Error {
    Error::unavailable(format!("cannot connect to the other node: {error}"))
}
