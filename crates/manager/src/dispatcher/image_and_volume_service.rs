//! Serves nodes' inventory reports and image requests. Only the leader does this.

use super::authenticated_caller;
use super::image_inventory::{ImageInventory, ImageSourceDecision, authorise_image_request};
use super::node_tunnels::NodeTunnels;
use crate::grpc_status::error_to_grpc_status;
use crate::raft::{RaftNode, commit_as_leader};
use skep_cluster::edit::record_node_volumes;
use skep_cluster::volumes::disk_restore::record_first_report;
use skep_cluster::{Store, Write, version_compatibility};
use skep_identity::Identity;
use skep_model::feature_level::FeatureLevel;
use skep_model::id::NodeId;
use skep_model::image::ImageReference;
use skep_model::node::{Node, NodeState, Role};
use skep_model::node_images_and_volumes::{
    FindImageSourceRequest, FindImageSourceResponse, ImagesByNode, NodeImagesAndVolumes, normalise_image_name,
};
use skep_model::task::Task;
use skep_model::{Error, Result};
use skep_proto::codec::{decode, encode};
use skep_proto::dispatcher::inventories_client::InventoriesClient;
use skep_proto::dispatcher::{Encoded, TunnelPiece, TunnelRequest, inventories_server};
use skep_proto::grpc_tunnel::{PIECES_QUEUED_MAX, relay_over_grpc};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

/// How long the leader waits for a node that has just become ready to report its images for the first time.
const FIRST_REPORT_MAX: Duration = Duration::from_secs(3);
/// For this long after its election, the leader calls no image missing while a node has not reported. The only copy is
/// often on the previous leader, whose daemon may be restarting.
const MISSING_REPORT_WAIT_MAX: Duration = Duration::from_secs(15);
/// While the leader waits for the managers to report their images for the first time, how often it checks whether one
/// of those managers has become unreachable.
const REACHABILITY_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Timeout for receiving an image request, and for fetching the leader's inventory list.
const CALL_TIMEOUT: Duration = Duration::from_secs(6);
/// Maximum time that a node waits for another node to finish pulling the same image. After that, the node pulls the
/// image itself.
const PULL_WAIT_MAX: Duration = Duration::from_secs(300);
/// While a node's request for an image is waiting, how often the leader re-evaluates it. The node's task could have
/// been removed in the meantime, or the node that was to send the image could have gone down.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
const LIST_BYTES_MAX: usize = 256 << 20;

type ChunkSender = mpsc::Sender<Result<TunnelPiece, Status>>;

/// The gRPC service to which nodes report their images and volumes, and from which they request images. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ImageAndVolumeService {
    replicator: RaftNode,
    identity: Identity,
    tunnels: NodeTunnels,
    known: Arc<watch::Sender<ImageInventory>>,
    stop: CancellationToken,
}

/// A guard that counts a transfer or pull as in progress until dropped.
struct ImageTransferGuard<'a> {
    known: &'a watch::Sender<ImageInventory>,
    node: &'a NodeId,
    image_request: &'a FindImageSourceRequest,
    source: FindImageSourceResponse,
}

impl Drop for ImageTransferGuard<'_> {
    fn drop(&mut self) {
        self.known.send_modify(|known| known.finish_image_fetch(self.node, self.image_request, &self.source));
    }
}

/// Lets a node fetch the images of a task that does not exist yet, until it is dropped.
struct DownloadPermit {
    known: Arc<watch::Sender<ImageInventory>>,
    task: Arc<Task>,
}

impl Drop for DownloadPermit {
    fn drop(&mut self) {
        self.known.send_modify(|known| known.advance_downloads.retain(|task| !Arc::ptr_eq(task, &self.task)));
    }
}

impl ImageAndVolumeService {
    pub(crate) fn new(replicator: RaftNode, identity: Identity, tunnels: NodeTunnels, stop: CancellationToken) -> Self {
        Self { replicator, identity, tunnels, known: Arc::default(), stop }
    }

    pub(crate) fn tunnels(&self) -> &NodeTunnels {
        &self.tunnels
    }

    /// Lets the node of `task` fetch its images while `download` runs.
    pub(crate) async fn allow_download<T>(&self, task: &Task, download: impl Future<Output = T>) -> T {
        let permit = DownloadPermit { known: Arc::clone(&self.known), task: Arc::new(task.clone()) };
        self.known.send_modify(|known| known.advance_downloads.push(Arc::clone(&permit.task)));
        download.await
    }

    /// Whether each worker is down or has reported to this manager since its start. Always true with several managers.
    pub(crate) fn has_heard_all_workers(&self) -> bool {
        let store = self.replicator.store().snapshot();
        let known = self.known.borrow();
        let is_awaited = |node: &Arc<Node>| {
            node.manager_status.is_none()
                && node.status.state != NodeState::Down
                && node.feature_level() >= Some(FeatureLevel::INVENTORIES)
                && !known.images_by_node.contains_key(&node.id)
        };
        store.managers().count() > 1 || !store.nodes().any(is_awaited)
    }

    /// Returns the images on each node that is up. If `image` is not empty, returns only images of that name, and also
    /// includes manager nodes that are down. Otherwise a worker node's image of that name could be chosen just because
    /// the manager that has the right image is down.
    pub(crate) async fn images_by_node(&self, image: &str) -> Result<ImagesByNode> {
        if self.replicator.is_leader() {
            return Ok(self.images_by_node_on_leader(image).await);
        }
        let mut leadership = self.replicator.watch_leadership();
        leadership.mark_unchanged();
        let leader = self
            .replicator
            .leader()
            .ok_or_else(|| Error::unavailable("the swarm does not have a leader at present"))?;
        let network = self.replicator.network();
        let asked = async {
            // Reuse the leader channel for a single name, which every new service asks for: a handshake takes as long
            // as its write. The full list is large and gets its own connection, so that writes do not queue behind it.
            let client = InventoriesClient::new(match image.is_empty() {
                true => self.identity.connect_to_manager(&leader.address).await?,
                false => network.leader_channel(&leader.address)?,
            });
            let response =
                client.max_decoding_message_size(LIST_BYTES_MAX).list(Encoded { value: encode(&image) }).await;
            let response = response
                .map_err(|status| Error::unavailable(format!("the leader lists no images: {}", status.message())))?;
            decode(&response.into_inner().value).map_err(|error| Error::internal(error.to_string()))
        };
        let response = tokio::select! {
            response = timeout(CALL_TIMEOUT, Box::pin(asked)) => response.ok(),
            // A leader that lost power never responds.
            _ = leadership.changed() => None,
        };
        let response = response.unwrap_or_else(|| Err(Error::unavailable("the leader does not respond")));
        response.inspect_err(|_| network.drop_leader_channel())
    }

    async fn images_by_node_on_leader(&self, image: &str) -> ImagesByNode {
        self.wait_for_first_image_reports().await;
        let store = self.replicator.store().snapshot();
        let name = normalise_image_name(image);
        let counts =
            |node: &Arc<Node>| node.status.state != NodeState::Down || (name.is_some() && node.role == Role::Manager);
        let is_listed = |node: &NodeId| store.node(node.as_str()).is_some_and(counts);
        let known = self.known.borrow();
        let lists = known.images_by_node.iter().filter(|(node, _)| is_listed(node)).map(|(node, images)| {
            let named = images.iter().filter(|held| name.as_ref().is_none_or(|name| held.names.contains(name)));
            (node.clone(), named.cloned().collect())
        });
        lists.collect()
    }

    /// Waits briefly until the newly connected nodes have reported their images. After a leader change, all nodes are
    /// newly connected.
    async fn wait_for_first_image_reports(&self) {
        let store = self.replicator.store().snapshot();
        let now = skep_os::now();
        let may_report = store.nodes().filter(|node| {
            node.status.state != NodeState::Down && node.feature_level() >= Some(FeatureLevel::INVENTORIES)
        });
        // Right after an election, the store still has the nodes' states from the previous leader.
        let is_new_leader = self.replicator.was_elected_within(FIRST_REPORT_MAX);
        let new = may_report.filter(|node| is_new_leader || now.duration_since(node.status.since) < FIRST_REPORT_MAX);
        let awaited: Vec<NodeId> = new.map(|node| node.id.clone()).collect();
        drop(store);
        let mut known = self.known.subscribe();
        let deadline = Instant::now() + FIRST_REPORT_MAX;
        while !awaited.is_empty() && Instant::now() < deadline {
            // The previous leader is often dead, and waiting for it would delay the first writes after a failover.
            let unreachable = self.unreachable_managers();
            let all_reported = known.wait_for(|known| {
                awaited.iter().all(|node| known.images_by_node.contains_key(node) || unreachable.contains(node))
            });
            if timeout(REACHABILITY_POLL_INTERVAL, all_reported).await.is_ok() {
                return;
            }
        }
    }

    /// Lists the managers to which a Raft call has failed, and which have not responded recently.
    fn unreachable_managers(&self) -> Vec<NodeId> {
        let reachable = self.replicator.members_responding_within(FIRST_REPORT_MAX);
        let members = self.replicator.members();
        let has_failed = |id: u64| !reachable.contains(&id) && self.replicator.last_rpc_error(id).is_some();
        members
            .voters_and_learners()
            .filter(|(id, _)| has_failed(**id))
            .map(|(_, member)| member.node_id.clone())
            .collect()
    }

    fn require_leadership(&self) -> Result<(), Status> {
        if self.replicator.is_leader() { Ok(()) } else { Err(Status::unavailable("this manager is not the leader")) }
    }

    /// Waits until a source for the node's image request is available.
    async fn wait_for_image_source<'a>(
        &'a self,
        node: &'a NodeId,
        image_request: &'a FindImageSourceRequest,
    ) -> Result<ImageTransferGuard<'a>, Status> {
        self.wait_for_first_image_reports().await;
        let mut changes = self.known.subscribe();
        let pull_deadline = Instant::now() + PULL_WAIT_MAX;
        loop {
            self.require_leadership()?;
            let store = self.replicator.store().snapshot();
            let lacked_a_report = self.known.borrow().lacks_a_report(&store);
            let mut turn = ImageSourceDecision::Nowhere;
            let pin = authorise_image_request(&store, &self.known.borrow().advance_downloads, node, image_request);
            let pin = pin.map_err(error_to_grpc_status)?;
            self.known.send_if_modified(|known| {
                turn = known.begin_image_fetch(
                    &store,
                    node,
                    (image_request, pin.as_ref()),
                    Instant::now() < pull_deadline,
                );
                false
            });
            if matches!(turn, ImageSourceDecision::Nowhere | ImageSourceDecision::Undefined)
                && lacked_a_report
                && self.replicator.was_elected_within(MISSING_REPORT_WAIT_MAX)
            {
                turn = ImageSourceDecision::AwaitSender;
            }
            drop(store);
            match turn {
                ImageSourceDecision::Take(source) => {
                    return Ok(ImageTransferGuard { known: &self.known, node, image_request, source });
                }
                ImageSourceDecision::Nowhere => return Err(Status::not_found("no node that is up has it")),
                ImageSourceDecision::Undefined => {
                    return Err(Status::permission_denied("no manager has that tag: build it on one, or push it"));
                }
                ImageSourceDecision::AwaitSender | ImageSourceDecision::AwaitPull => {
                    // Decide again after a change or after the interval, whichever comes first.
                    let _ = timeout(RECHECK_INTERVAL, changes.changed()).await;
                }
            }
        }
    }

    /// Serves one `Fetch` RPC, with which `node` requests an image, until the call ends.
    async fn serve_image_fetch(
        &self,
        node: NodeId,
        mut incoming: Streaming<TunnelPiece>,
        outgoing: ChunkSender,
    ) -> Result<(), Status> {
        let first = timeout(CALL_TIMEOUT, incoming.message())
            .await
            .map_err(|_| Status::deadline_exceeded("the image request is missing"))??;
        let image_request: FindImageSourceRequest = decode(&first.unwrap_or_default().data)?;
        let lease = tokio::select! {
            lease = self.wait_for_image_source(&node, &image_request) => lease?,
            () = outgoing.closed() => return Ok(()),
        };
        let source = &lease.source;
        if outgoing.send(Ok(TunnelPiece { data: encode(source), ..TunnelPiece::default() })).await.is_err() {
            return Ok(());
        }
        if source.node.is_empty() {
            return incoming.message().await.map(drop);
        }
        let digest = ImageReference::parse(&image_request.image).ok().and_then(|image| image.digest);
        let image_id = source.image_id.clone();
        let layers_of = digest.filter(|_| !image_request.layers.is_empty()).unwrap_or_default();
        let purpose = TunnelRequest { image_id, layers_of, receiver: node.to_string(), ..TunnelRequest::default() };
        let tunnel =
            self.tunnels.request_tunnel_from_node(&source.node, purpose).await.map_err(error_to_grpc_status)?;
        relay_over_grpc(tunnel, incoming, outgoing, Ok).await.map_err(|error| Status::aborted(error.to_string()))
    }
}

#[tonic::async_trait]
impl inventories_server::Inventories for ImageAndVolumeService {
    type FetchStream = ReceiverStream<Result<TunnelPiece, Status>>;

    async fn report(&self, request: Request<Encoded>) -> Result<Response<Encoded>, Status> {
        self.require_leadership()?;
        let (node, _) = authenticated_caller(&request)?;
        let mut report: NodeImagesAndVolumes = decode(&request.into_inner().value)?;
        let store = self.replicator.store().snapshot();
        self.known.send_modify(|known| {
            known.layers.insert(node.clone(), std::mem::take(&mut report.layers));
            known.record_node_images(&store, &node, std::mem::take(&mut report.images), Instant::now());
        });
        // A manager of 0.1 would drop the fields, and its store differ from the others'.
        let is_stored = version_compatibility::swarm_feature_level(&store) >= FeatureLevel::INVENTORIES;
        let writes_for = |store: &Store| -> Result<Vec<Write>> {
            Ok([record_node_volumes(store, &node, &report)?, record_first_report(store, &node, &report)].concat())
        };
        let differs = writes_for(&store).is_ok_and(|writes| !writes.is_empty());
        drop(store);
        if is_stored && differs {
            commit_as_leader(&self.replicator, |store, _, _| Ok(((), writes_for(store)?)))
                .await
                .map_err(error_to_grpc_status)?;
        }
        Ok(Response::new(Encoded { value: encode(&(is_stored || !differs)) }))
    }

    async fn release(&self, request: Request<Encoded>) -> Result<Response<Encoded>, Status> {
        self.require_leadership()?;
        let (node, _) = authenticated_caller(&request)?;
        let mut ids = decode(&request.into_inner().value)?;
        let store = self.replicator.store().snapshot();
        self.known.send_modify(|known| ids = known.decide_images_node_must_keep(&store, &node, &ids, Instant::now()));
        Ok(Response::new(Encoded { value: encode(&ids) }))
    }

    async fn release_copy(&self, request: Request<Encoded>) -> Result<Response<Encoded>, Status> {
        self.require_leadership()?;
        let (node, _) = authenticated_caller(&request)?;
        let id: String = decode(&request.into_inner().value)?;
        let store = self.replicator.store().snapshot();
        let mut is_released = false;
        self.known.send_modify(|known| {
            is_released = known.try_release_duplicate_image_copy(&store, &node, &id, Instant::now())
        });
        Ok(Response::new(Encoded { value: encode(&is_released) }))
    }

    async fn needed_volumes(&self, request: Request<Encoded>) -> Result<Response<Encoded>, Status> {
        self.require_leadership()?;
        let (node, _) = authenticated_caller(&request)?;
        let needed = skep_cluster::volumes::volumes_needed_on_node(&self.replicator.store().snapshot(), &node);
        Ok(Response::new(Encoded { value: encode(&needed) }))
    }

    async fn fetch(&self, request: Request<Streaming<TunnelPiece>>) -> Result<Response<Self::FetchStream>, Status> {
        self.require_leadership()?;
        let (node, _) = authenticated_caller(&request)?;
        let (outgoing, pieces) = mpsc::channel(PIECES_QUEUED_MAX);
        let this = self.clone();
        tokio::spawn(self.stop.clone().run_until_cancelled_owned(async move {
            let failures = outgoing.clone();
            if let Err(status) = Box::pin(this.serve_image_fetch(node, request.into_inner(), outgoing)).await {
                // The caller may be gone.
                let _ = failures.send(Err(status)).await;
            }
        }));
        Ok(Response::new(ReceiverStream::new(pieces)))
    }

    async fn list(&self, request: Request<Encoded>) -> Result<Response<Encoded>, Status> {
        self.require_leadership()?;
        let image: String = decode(&request.into_inner().value)?;
        Ok(Response::new(Encoded { value: encode(&self.images_by_node_on_leader(&image).await) }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition_tests::{eventually, three};
    use futures_util::FutureExt;
    use skep_model::node::NodeDescription;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn only_a_live_managers_first_report_is_waited_for() {
        let dirs = [0; 3].map(|_| tempfile::tempdir().unwrap());
        let (first, mut others) = three(&dirs).await;
        let replicator = first.replicator();
        let stop = CancellationToken::new();
        let tunnels = NodeTunnels::new(replicator.clone(), first.identity().clone(), stop.clone());
        let service = ImageAndVolumeService::new(replicator.clone(), first.identity().clone(), tunnels, stop);
        others.pop().unwrap().shutdown().await;
        eventually("the third is unreachable", || service.unreachable_managers() == ["third".into()]).await;

        let description = NodeDescription { engine_version: "28.2.2+skep-0.4.0".into(), ..NodeDescription::default() };
        for (node, is_awaited) in [("third", false), ("second", true)] {
            let connected = commit_as_leader(replicator, |store, _, _| {
                Ok(((), skep_cluster::edit::mark_node_ready(store, &node.into(), description.clone(), "", "")?))
            });
            connected.await.unwrap();
            assert_eq!(service.wait_for_first_image_reports().now_or_never().is_none(), is_awaited, "{node}");
        }
        for manager in others.into_iter().chain([first]) {
            manager.shutdown().await;
        }
    }
}
