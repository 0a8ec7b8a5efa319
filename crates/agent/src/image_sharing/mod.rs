//! Image sharing between nodes. Reports this node's images and volumes to the leader, consults the leader before
//! pruning images, sends images to other nodes and fetches images from them.

mod direct_connection;
mod fetch_image;
mod layer_source;
mod volume_inventory;

use crate::bind_mount_uses::BindMountUses;
use crate::last_known_swarm_state::LastKnownSwarmState;
use crate::lease_supervisor::LeaseSupervisor;
use async_trait::async_trait;
use direct_connection::ImageTransferListener;
pub(crate) use fetch_image::ImageFetchOutcome;
pub(crate) use layer_source::SwarmLayerSource;
use skep_engine::{Engine, ImageRetentionPolicy, VolumeWatcher};
use skep_identity::Identity;
use skep_image::ContentAllowedForPeer;
use skep_model::id::NodeId;
use skep_model::image::ImageInfo;
use skep_model::node_images_and_volumes::NodeImagesAndVolumes;
use skep_proto::codec::{decode, encode};
use skep_proto::dispatcher::Encoded;
use skep_proto::dispatcher::inventories_client::InventoriesClient;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;
use tokio::io::DuplexStream;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Code, Status};
use volume_inventory::VolumeUsageMeter;
pub(crate) use volume_inventory::verify_volumes_match_assignment;

/// Timeout for one call to the leader, including connecting.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// When a user's API request changes a volume, the response waits at most this long for the change to be reported to
/// the leader.
const CHANGE_REPORT_MAX: Duration = Duration::from_secs(3);
/// Interval for polling this node's images and volumes, since not every change emits an event.
const POLL_INTERVAL: Duration = Duration::from_secs(20);
/// Pause before retrying a failed report of this node's images and volumes to the leader.
const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// Maximum number of images in a report to the leader, because a message is limited to 4 MiB. Named images take
/// priority.
const IMAGES_MAX: usize = 5_000;
const LAYERS_MAX: usize = 50_000;

pub(crate) struct ImageSharing {
    engine: Engine,
    identity: Identity,
    pub(crate) direct_listener: ImageTransferListener,
    /// The leases are part of this node's inventory.
    pub(crate) leases: Arc<LeaseSupervisor>,
    pub(crate) bind_mount_uses: BindMountUses,
    view: OnceLock<watch::Receiver<LastKnownSwarmState>>,
    /// The last report of this node's images and volumes that the leader accepted in full, with the number of the
    /// session in which it was sent. The mutex is held while reporting, so that an older report cannot overtake a newer
    /// one.
    reported: tokio::sync::Mutex<Option<(u64, NodeImagesAndVolumes)>>,
    /// One lock for each image that is being fetched, so that all tasks that need the image share a single transfer.
    fetches: Mutex<BTreeMap<String, Weak<tokio::sync::Mutex<()>>>>,
    /// Notified when an image pull has unpacked a layer, so that the layer is reported to the leader for the benefit of
    /// other nodes that are waiting for it. The engine emits no event for an unpacked layer.
    pub(crate) layer_came: Notify,
    meter: VolumeUsageMeter,
}

impl ImageSharing {
    /// Starts sharing images with other nodes. For as long as the returned value lives, the engine asks it whether the
    /// swarm still needs an image before pruning that image.
    pub(crate) fn start(
        engine: Engine,
        identity: Identity,
        address: IpAddr,
        leases: Arc<LeaseSupervisor>,
        bind_mount_uses: BindMountUses,
    ) -> Arc<Self> {
        let direct_listener = ImageTransferListener::new(identity.clone(), address);
        let sharing = Arc::new(Self {
            engine,
            identity,
            direct_listener,
            leases,
            bind_mount_uses,
            view: OnceLock::new(),
            reported: Default::default(),
            fetches: Mutex::default(),
            layer_came: Notify::new(),
            meter: VolumeUsageMeter::default(),
        });
        sharing.engine.set_image_retention_policy(Arc::<Self>::downgrade(&sharing));
        sharing.engine.set_volume_watcher(Arc::<Self>::downgrade(&sharing));
        sharing
    }

    pub(crate) async fn run_volume_measuring_loop(&self) {
        self.meter.run_measuring_loop(&self.engine).await;
    }

    /// Reports this node's images and volumes to the leader at the start of each session, and whenever they change.
    pub(crate) async fn run_inventory_report_loop(&self, view: watch::Receiver<LastKnownSwarmState>) {
        let mut view = self.view.get_or_init(|| view).clone();
        let (_, mut events) = self.engine.events().subscribe(None);
        loop {
            let session = view.borrow().sessions;
            let is_connected = view.borrow().connected;
            let pause = match self.send_inventory_report().await {
                Err(status) if is_connected && status.code() != Code::Unimplemented => {
                    tracing::debug!(%status, "the leader did not accept the inventory of images and volumes");
                    RETRY_PAUSE
                }
                _ => POLL_INTERVAL,
            };
            let changed = async {
                loop {
                    match events.recv().await {
                        Ok(event) if event.kind == "image" => return,
                        Ok(event)
                            if event.kind == "volume"
                                && matches!(event.action.as_str(), "create" | "destroy" | "unmount") =>
                        {
                            return;
                        }
                        Ok(_) => {}
                        Err(RecvError::Lagged(_)) => return,
                        Err(RecvError::Closed) => std::future::pending().await,
                    }
                }
            };
            tokio::select! {
                () = changed => events = events.resubscribe(),
                () = self.layer_came.notified() => {}
                () = self.meter.changed.notified() => {}
                () = tokio::time::sleep(pause) => {}
                Ok(_) = view.wait_for(|view| view.connected && (view.sessions != session || !is_connected)) => {}
            }
        }
    }

    /// Reports this node's images and volumes to the leader immediately. On failure, the reporting loop retries.
    pub(crate) async fn report_inventory_now(&self) {
        if let Err(error) = self.send_inventory_report().await {
            tracing::debug!(%error, "cannot report the inventory now");
        }
    }

    /// Makes sure that the leader knows of a task's newly created volumes. Otherwise, if this node were lost after the
    /// task had written data, the swarm would restart the task on another node with empty volumes.
    pub(crate) async fn report_new_volumes(&self) -> skep_model::Result<()> {
        self.send_inventory_report().await.map_err(|status| {
            skep_model::Error::unavailable(format!("cannot report a new volume to the leader: {}", status.message()))
        })
    }

    async fn send_inventory_report(&self) -> Result<(), Status> {
        let mut reported = self.reported.lock().await;
        let (session, leader) = self.current_session()?;
        let mut images = self.engine.images().image_inventory();
        images.sort_by_key(|held| held.names.is_empty());
        images.truncate(IMAGES_MAX);
        let (copies, volume_space_bytes) = self.meter.list_volumes_and_free_space(&self.engine);
        let volumes = copies.keys().cloned().collect();
        let layers = self.engine.images().list_short_layer_chain_ids().into_iter().take(LAYERS_MAX).collect();
        let mirrors = self.engine.mirror_ids().into_iter().chain(self.leases.ids()).collect();
        let volume_users = volume_inventory::last_users(&self.engine);
        let bind_mount_uses = self.bind_mount_uses.list().await;
        let present = (
            session,
            NodeImagesAndVolumes {
                images,
                volumes,
                copies,
                volume_users,
                volume_space_bytes,
                layers,
                mirrors,
                bind_mount_uses,
            },
        );
        if reported.as_ref() == Some(&present) {
            return Ok(());
        }
        *reported = None;
        let call = async { self.connect_to_leader(&leader).await?.report(Encoded { value: encode(&present.1) }).await };
        let is_whole: bool = decode(&with_call_timeout(call).await?.into_inner().value)?;
        *reported = is_whole.then_some(present);
        Ok(())
    }

    /// Returns the current session's number and the leader's address.
    fn current_session(&self) -> Result<(u64, String), Status> {
        let view = self.view.get().map(|view| view.borrow()).filter(|view| view.connected);
        view.map(|view| (view.sessions, view.leader.clone()))
            .ok_or_else(|| Status::unavailable("there is no session with a manager"))
    }

    /// Opens a separate connection to the leader, so that session heartbeats do not queue behind an image.
    async fn connect_to_leader(&self, leader: &str) -> Result<InventoriesClient<Channel>, Status> {
        let channel =
            self.identity.connect_to_manager(leader).await.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(InventoriesClient::new(channel))
    }

    /// Sends an image to the node `receiver`. Uses a direct connection if that node can open one, and otherwise
    /// `tunnel`, which the leader relays.
    pub(crate) async fn send_image(&self, granted: ContentAllowedForPeer<'_>, receiver: NodeId, tunnel: DuplexStream) {
        let sent = match self.direct_listener.offer_direct_connection(&receiver, tunnel).await {
            // Keep the tunnel open meanwhile: the leader uses it to count this node as busy.
            Ok((Some(direct), _tunnel)) => self.engine.images().send_to_peer(granted, Box::new(direct)).await,
            Ok((None, tunnel)) => self.engine.images().send_to_peer(granted, Box::new(tunnel)).await,
            Err(error) => Err(error.into()),
        };
        if let Err(error) = sent {
            tracing::warn!(?granted, node = %receiver, %error, "sending an image failed");
        }
    }
}

async fn with_call_timeout<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    timeout(CALL_TIMEOUT, Box::pin(call)).await.map_err(|_| Status::unavailable("the leader does not respond"))?
}

#[async_trait]
impl VolumeWatcher for ImageSharing {
    async fn on_volumes_changed(&self) {
        if timeout(CHANGE_REPORT_MAX, self.report_inventory_now()).await.is_err() {
            tracing::debug!("cannot report the changed volumes to the leader yet");
        }
    }

    async fn needed_volumes(&self) -> Option<BTreeMap<String, String>> {
        let asked = async {
            let mut leader = self.connect_to_leader(&self.current_session()?.1).await?;
            Ok(decode(&leader.needed_volumes(Encoded::default()).await?.into_inner().value)?)
        };
        match with_call_timeout(asked).await {
            Ok(needed) => Some(needed),
            // A leader before 0.5 does not know the call.
            Err(status) if status.code() == Code::Unimplemented => Some(BTreeMap::new()),
            Err(status) => {
                tracing::warn!(reason = status.message(), "cannot ask the leader which volumes the swarm needs");
                None
            }
        }
    }
}

#[async_trait]
impl ImageRetentionPolicy for ImageSharing {
    async fn images_to_keep(&self, images: &[ImageInfo]) -> BTreeSet<String> {
        let ids: BTreeSet<&str> = images.iter().map(|image| image.id.as_str()).collect();
        let asked = async {
            self.send_inventory_report().await?;
            let response = self
                .connect_to_leader(&self.current_session()?.1)
                .await?
                .release(Encoded { value: encode(&ids) })
                .await?;
            Ok(decode(&response.into_inner().value)?)
        };
        match with_call_timeout(asked).await {
            Ok(needed) => needed,
            Err(status) if status.code() == Code::Unimplemented => BTreeSet::new(),
            Err(status) => {
                tracing::warn!(
                    reason = status.message(),
                    "cannot reach the leader: the prune keeps images that are in no registry"
                );
                images.iter().filter(|image| image.repo_digests.is_empty()).map(|image| image.id.clone()).collect()
            }
        }
    }

    async fn is_kept_on_another_node(&self, id: &str) -> bool {
        let asked = async {
            self.send_inventory_report().await?;
            let response = self
                .connect_to_leader(&self.current_session()?.1)
                .await?
                .release_copy(Encoded { value: encode(&id) })
                .await?;
            Ok(decode(&response.into_inner().value)?)
        };
        // A leader before 0.4 does not know the call.
        with_call_timeout(asked).await.unwrap_or_else(|status| {
            tracing::debug!(%status, image = id, "cannot ask the leader whether another node has an image");
            false
        })
    }
}
