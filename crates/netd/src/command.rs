//! Commands for netd's worker thread.

use skep_model::error::Result;
use skep_model::id::{ContainerId, EndpointId, NetworkId};
use skep_model::net_trace::ServiceTrace;
use skep_model::netstate::change::ClusterNetChange;
use skep_model::netstate::{ClusterNetState, ConnectRequest, DesiredNetwork, EndpointNames, LocalNetState, NetdStatus};
use tokio::sync::oneshot;
use tracing::{Span, debug_span};

type Reply<T> = oneshot::Sender<Result<T>>;

/// A request received on netd's socket, with the channel for its reply.
pub enum Command {
    SyncLocal(LocalNetState, Reply<()>),
    PutNetwork(DesiredNetwork, Reply<()>),
    RemoveNetwork(NetworkId, Reply<()>),
    Connect(ConnectRequest, Reply<()>),
    Disconnect(ContainerId, Reply<()>),
    DisconnectEndpoint(EndpointId, Reply<()>),
    RenameEndpoints(EndpointNames, Reply<()>),
    SetCluster(ClusterNetState, Reply<()>),
    ChangeCluster(ClusterNetChange, Reply<()>),
    ClearCluster(Reply<()>),
    /// Sets whether the managers have been unreachable for a while.
    SetManagersUnreachable(bool, Reply<()>),
    Status {
        /// Whether the calling daemon is older than version 0.4, in which case netd prepares for being downgraded.
        is_for_old_daemon: bool,
        reply: Reply<NetdStatus>,
    },
    Verify(Reply<Vec<String>>),
    /// Traces a service, given by id or name.
    Trace(String, Reply<ServiceTrace>),
}

impl Command {
    /// Returns the tracing span in which the command runs. The span identifies the object that the command acts on, but
    /// never includes the network state, because that contains encryption keys.
    pub fn span(&self) -> Span {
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
            Self::Trace(service, _) => debug_span!("trace", service),
        }
    }
}

/// Sends a command's result to its caller.
pub fn respond<T>(reply: Reply<T>, result: Result<T>) {
    if let Err(error) = &result {
        tracing::debug!(%error, "the command failed");
    }
    if reply.send(result).is_err() {
        tracing::debug!("the caller no longer waits for the response");
    }
}

/// An event that wakes the worker, other than a timer.
pub enum Input {
    Command(Box<Command>),
    KernelChanged,
}
