//! Commands for netd's worker thread.

use skep_model::error::Result;
use skep_model::id::{ContainerId, EndpointId, NetworkId};
use skep_model::net_trace::ServiceTrace;
use skep_model::netstate::change::ClusterNetChange;
use skep_model::netstate::{ClusterNetState, ConnectRequest, DesiredNetwork, EndpointNames, LocalNetState, NetdStatus};
use tokio::sync::oneshot;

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
    SetSilence(bool, Reply<()>),
    Status {
        /// The caller is of a version before 0.4.
        is_for_old_daemon: bool,
        reply: Reply<NetdStatus>,
    },
    Verify(Reply<Vec<String>>),
    /// Traces a service, given by id or name.
    Trace(String, Reply<ServiceTrace>),
}

/// An event that wakes the worker, other than a timer.
pub enum Input {
    Command(Box<Command>),
    KernelChanged,
}
