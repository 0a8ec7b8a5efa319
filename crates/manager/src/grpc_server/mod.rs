//! The manager's gRPC server, which serves all services on one TLS listener.

mod access_control;

use crate::admission_control::{ClusterPortAcceptor, RejectionLog};
use crate::ca::CaService;
use crate::dispatcher::{Dispatcher, ImageAndVolumeService};
use crate::raft::{RAFT_MESSAGE_BYTES_MAX, RaftNode, RaftService};
use access_control::AuthorisationLayer;
use skep_identity::Identity;
use skep_identity::tokio_or_simulated_tcp::TcpListener;
use skep_model::Error;
use skep_proto::ca::ca_server::CaServer;
use skep_proto::ca::node_ca_server::NodeCaServer;
use skep_proto::dispatcher::dispatcher_server::DispatcherServer;
use skep_proto::dispatcher::inventories_server::InventoriesServer;
use skep_proto::dispatcher::succession_server::SuccessionServer;
use skep_proto::raft::raft_server::RaftServer;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;

/// Maximum number of accepted connections waiting for the server.
const ACCEPTED_QUEUE_MAX: usize = 16;
const STREAMS_PER_CONNECTION_MAX: u32 = 64;
/// Maximum total size of one request's headers.
const HEADER_BYTES_MAX: u32 = 16 * 1024;
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long open calls get to finish at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum size of a dispatcher message, such as a batch of status reports.
const DISPATCHER_MESSAGE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Maximum size of a CA request, which may come from an unauthenticated caller.
const CA_MESSAGE_BYTES_MAX: usize = 64 * 1024;

/// The gRPC services of the cluster port.
pub(crate) struct GrpcServices {
    pub(crate) dispatcher: Dispatcher,
    pub(crate) inventories: ImageAndVolumeService,
    pub(crate) ca: CaService,
    pub(crate) raft: RaftService,
    pub(crate) replicator: RaftNode,
    pub(crate) refusals: Arc<RejectionLog>,
}

/// Serves the gRPC services until `stop` is cancelled, then gives open calls time to finish.
pub(crate) async fn serve_grpc(
    listener: TcpListener,
    identity: Identity,
    services: GrpcServices,
    stop: CancellationToken,
) -> Result<(), Error> {
    let GrpcServices { dispatcher, inventories, ca, raft, replicator, refusals } = services;
    let (sender, accepted) = mpsc::channel(ACCEPTED_QUEUE_MAX);
    let admission = ClusterPortAcceptor::new(identity.clone(), replicator.store().clone(), refusals.clone());
    let router = Server::builder()
        .layer(AuthorisationLayer::new(identity.cluster_id(), replicator, refusals))
        .max_concurrent_streams(STREAMS_PER_CONNECTION_MAX)
        .http2_max_header_list_size(HEADER_BYTES_MAX)
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
        .add_service(SuccessionServer::new(dispatcher.clone()).max_decoding_message_size(DISPATCHER_MESSAGE_BYTES_MAX))
        .add_service(DispatcherServer::new(dispatcher).max_decoding_message_size(DISPATCHER_MESSAGE_BYTES_MAX))
        .add_service(InventoriesServer::new(inventories).max_decoding_message_size(DISPATCHER_MESSAGE_BYTES_MAX))
        .add_service(CaServer::new(ca.clone()).max_decoding_message_size(CA_MESSAGE_BYTES_MAX))
        .add_service(NodeCaServer::new(ca).max_decoding_message_size(CA_MESSAGE_BYTES_MAX))
        .add_service(
            RaftServer::new(raft)
                .max_decoding_message_size(RAFT_MESSAGE_BYTES_MAX)
                .max_encoding_message_size(RAFT_MESSAGE_BYTES_MAX),
        );
    let serving = router.serve_with_incoming_shutdown(ReceiverStream::new(accepted), stop.clone().cancelled_owned());
    tokio::pin!(serving);
    let served = tokio::select! {
        served = &mut serving => served,
        () = admission.disconnect_removed_nodes() => Ok(()),
        () = admission.clone().run_accept_loop(listener, sender, &stop) => {
            match tokio::time::timeout(DRAIN_TIMEOUT, serving).await {
                Ok(served) => served,
                Err(_) => {
                    tracing::warn!("calls were still open at shutdown");
                    Ok(())
                }
            }
        }
    };
    served.map_err(|e| Error::internal(format!("the manager's listener failed: {e}")))
}
