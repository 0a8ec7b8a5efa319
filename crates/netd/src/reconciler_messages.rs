//! Commands for netd's worker thread.

use crate::backend_health::ProbeResults;
use crate::link_paths::LinkPaths;
use skep_model::error::Result;
use skep_model::id::{ContainerId, EndpointId, NetworkId};
use skep_model::network_state::closed_ports::ClosedPort;
use skep_model::network_state::state_delta::ClusterNetDelta;
use skep_model::network_state::{
    ClusterNetState, ConnectContainerRequest, DesiredNetwork, DnsNamesByEndpoint, LocalNetState, NetdStatus,
};
use skep_model::packet_path_trace::ServicePathTrace;
use std::collections::BTreeSet;
use std::net::IpAddr;
use tokio::sync::oneshot;
use tracing::{Span, debug_span};

type ReplySender<T> = oneshot::Sender<Result<T>>;

/// A request received on netd's socket, with the channel for its reply. It is passed to netd's worker thread, which
/// configures the kernel.
pub enum ReconcilerCommand {
    SyncLocal(LocalNetState, ReplySender<()>),
    PutNetwork(DesiredNetwork, ReplySender<()>),
    RemoveNetwork(NetworkId, ReplySender<()>),
    Connect(ConnectContainerRequest, ReplySender<()>),
    Disconnect(ContainerId, ReplySender<()>),
    DisconnectEndpoint(EndpointId, ReplySender<()>),
    RenameEndpoints(DnsNamesByEndpoint, ReplySender<()>),
    SetCluster(ClusterNetState, ReplySender<()>),
    ChangeCluster(Box<ClusterNetDelta>, ReplySender<()>),
    ClearCluster(ReplySender<()>),
    /// Sets whether the managers have been unreachable for a while.
    SetManagersUnreachable(bool, ReplySender<()>),
    Status {
        /// Whether the calling daemon is older than version 0.4, in which case netd prepares for being downgraded.
        is_for_old_daemon: bool,
        reply: ReplySender<NetdStatus>,
    },
    Verify(ReplySender<Vec<String>>),
    /// Reports the paths that packets take to a service's tasks. The service is given by id or name.
    Trace(String, ReplySender<ServicePathTrace>),
    FindClosedPorts(Vec<IpAddr>, ReplySender<Vec<ClosedPort>>),
}

impl ReconcilerCommand {
    /// Returns the tracing span in which the command runs. The span identifies the object that the command acts on, but
    /// never includes the network state, because that contains encryption keys.
    pub fn tracing_span(&self) -> Span {
        match self {
            Self::SyncLocal(state, _) => debug_span!("sync_local", endpoints = state.endpoints.len()),
            Self::PutNetwork(network, _) => debug_span!("put_network", network = %network.id),
            Self::RemoveNetwork(network, _) => debug_span!("remove_network", %network),
            Self::Connect(request, _) => {
                debug_span!(
                    "connect",
                    container = request.endpoints.first().map(|endpoint| endpoint.container.as_str())
                )
            }
            Self::Disconnect(container, _) => debug_span!("disconnect", %container),
            Self::DisconnectEndpoint(endpoint, _) => debug_span!("disconnect_endpoint", %endpoint),
            Self::RenameEndpoints(..) => debug_span!("rename_endpoints"),
            Self::SetCluster(state, _) => debug_span!("set_cluster", generation = state.generation),
            Self::ChangeCluster(change, _) => debug_span!("change_cluster", generation = change.results_in),
            Self::ClearCluster(_) => debug_span!("clear_cluster"),
            Self::SetManagersUnreachable(unreachable, _) => debug_span!("set_managers_unreachable", unreachable),
            Self::Status { .. } => debug_span!("status"),
            Self::Verify(_) => debug_span!("verify"),
            Self::FindClosedPorts(..) => debug_span!("find_closed_ports"),
            Self::Trace(service, _) => debug_span!("trace", service),
        }
    }
}

/// Sends a command's result to its caller.
pub fn send_reply<T>(reply: ReplySender<T>, result: Result<T>) {
    if let Err(error) = &result {
        tracing::debug!(%error, "the command failed");
    }
    if reply.send(result).is_err() {
        tracing::debug!("the caller no longer waits for the response");
    }
}

/// An event, other than a timer, that wakes netd's worker thread.
pub enum ReconcilerEvent {
    Command(Box<ReconcilerCommand>),
    KernelChanged,
    LinkPaths(LinkPaths),
    ProbeResults(Box<ProbeResults>),
    /// The network namespaces of these tasks' containers have disappeared.
    ContainersExited(BTreeSet<ContainerId>),
}
