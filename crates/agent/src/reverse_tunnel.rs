//! Reverse tunnels requested by managers. Each is an outgoing connection over which the manager sends HTTP requests
//! about this node's task containers or renews a lease, or another node receives an image.

use crate::executor::Executor;
use crate::lease_supervisor::LeaseCommand;
use crate::manager_dialer::ManagerDialer;
use async_trait::async_trait;
use skep_image::ContentAllowedForPeer;
use skep_model::Error;
use skep_proto::dispatcher::dispatcher_client::DispatcherClient;
use skep_proto::dispatcher::{TunnelPiece, TunnelRequest};
use skep_proto::grpc_tunnel::{PIECES_QUEUED_MAX, build_tunnel_open_message, new_duplex_pipe, relay_over_grpc};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::DuplexStream;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Maximum number of open tunnels; further requests are rejected.
const TUNNELS_MAX: usize = 256;
/// Timeout for connecting to a manager and opening the tunnel that it requested. Waiting longer is useless, because the
/// manager has given up by then.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// The API that this node serves to managers inside a tunnel.
#[async_trait]
pub trait TunnelApiServer: Send + Sync + 'static {
    /// Serves API requests on one tunnel until the manager closes it. The requests can access only the containers of
    /// swarm tasks.
    async fn serve(&self, connection: DuplexStream);
}

/// Opens the tunnels that managers request in order to call this node's API, and serves them. A tunnel stays open after
/// the session in which it was requested has ended.
pub(crate) struct TunnelOpener {
    dial: Arc<dyn ManagerDialer>,
    api: Arc<dyn TunnelApiServer>,
    executor: Arc<dyn Executor>,
    lease: Option<LeaseCommand>,
    slots: Arc<Semaphore>,
    tasks: TaskTracker,
    /// The agent's runtime. A tunnel's work, such as sending an image, must not run on that of the session.
    runtime: Handle,
    stop: CancellationToken,
}

impl TunnelOpener {
    pub(crate) fn new(
        dial: Arc<dyn ManagerDialer>,
        api: Arc<dyn TunnelApiServer>,
        executor: Arc<dyn Executor>,
        lease: Option<LeaseCommand>,
        tasks: TaskTracker,
        stop: CancellationToken,
    ) -> Self {
        Self {
            dial,
            api,
            executor,
            lease,
            slots: Arc::new(Semaphore::new(TUNNELS_MAX)),
            tasks,
            runtime: Handle::current(),
            stop,
        }
    }

    /// Opens a tunnel to the manager at `address` in the background.
    pub(crate) fn open(&self, address: &str, request: TunnelRequest) {
        let Ok(slot) = self.slots.clone().try_acquire_owned() else {
            tracing::warn!(manager = address, "refusing a tunnel: {TUNNELS_MAX} are open");
            return;
        };
        let dial = self.dial.clone();
        let api = self.api.clone();
        let stop = self.stop.clone();
        let address = address.to_owned();
        let executor = self.executor.clone();
        let lease = self.lease.clone();
        // A renewal is as urgent as a heartbeat, and as little work.
        let runtime = if request.renews_lease { Handle::current() } else { self.runtime.clone() };
        let serving = async move {
            tokio::select! {
                () = stop.cancelled() => {}
                served = serve_tunnel(&*dial, (&*api, &*executor, lease), &address, request, slot) => {
                    if let Err(error) = served {
                        tracing::debug!(manager = address, %error, "a tunnel ended early");
                    }
                }
            }
        };
        self.tasks.spawn_on(serving, &runtime);
    }
}

async fn serve_tunnel(
    dial: &dyn ManagerDialer,
    (api, executor, lease): (&dyn TunnelApiServer, &dyn Executor, Option<LeaseCommand>),
    address: &str,
    request: TunnelRequest,
    _slot: OwnedSemaphorePermit,
) -> Result<(), Error> {
    let (outgoing, pieces) = mpsc::channel::<TunnelPiece>(PIECES_QUEUED_MAX);
    // Cannot fail: the queue is empty.
    let _ = outgoing.try_send(build_tunnel_open_message(request.tunnel_id));
    let opened = async {
        let channel = dial.dial(address).await?;
        let response = DispatcherClient::new(channel).open_tunnel(ReceiverStream::new(pieces)).await;
        response.map_err(|status| Error::unavailable(status.message()))
    };
    let late = |_| Error::unavailable("the manager does not respond");
    let incoming = tokio::time::timeout(OPEN_TIMEOUT, opened).await.map_err(late)??.into_inner();
    let (served, tunnels) = new_duplex_pipe();
    // A tunnel that ends at another node never carries this node's HTTP.
    let serving = match (request.receiver.as_str(), request.layers_of.as_str()) {
        ("", _) if request.renews_lease => Box::pin(relay_renewal(lease, served)),
        ("", _) => api.serve(served),
        (receiver, "") => executor.send_image(ContentAllowedForPeer::Image(&request.image_id), receiver.into(), served),
        (receiver, digest) => executor.send_image(ContentAllowedForPeer::LayersOf(digest), receiver.into(), served),
    };
    let (relayed, ()) = tokio::join!(relay_over_grpc(tunnels, incoming, outgoing, |piece| piece), serving);
    relayed.map_err(Error::from)
}

async fn relay_renewal(lease: Option<LeaseCommand>, leader: DuplexStream) {
    let Some(lease) = lease else { return };
    if let Err(error) = lease.relay_renewal(leader).await {
        tracing::debug!(%error, "cannot relay a renewal to the lease process");
    }
}
