//! Authorisation of gRPC calls. One table, checked before any handler sees a request.

use crate::admission_control::RejectionLog;
use crate::incoming_grpc_peer::IncomingGrpcPeer;
use crate::raft::{REMOVED, RaftNode};
use futures_util::future::{Either, Ready, ready};
use http::{Request, Response};
use skep_cluster::edit::is_node_blocklisted;
use skep_identity::PeerIdentity;
use skep_model::id::ClusterId;
use skep_model::node::Role;
use std::sync::Arc;
use std::task::{Context, Poll};
use tonic::Status;
use tower::{Layer, Service};

/// The callers that are allowed to call a gRPC method.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AllowedCallers {
    /// Any caller, even one without a certificate.
    Anyone,
    /// Any node of the swarm.
    Node,
    /// Any node with a manager certificate, even if the store says that it was demoted. Used for the Raft protocol,
    /// because a manager with a lagging store could otherwise reject the messages that it needs to catch up.
    Manager,
    /// Any node with a manager certificate, unless the store says that the node has been demoted.
    PresentManager,
}

/// The access level of every served method. Unlisted methods are rejected.
pub(crate) const METHODS: &[(&str, AllowedCallers)] = &[
    ("/skep.ca.v1.Ca/GetRootCaCertificate", AllowedCallers::Anyone),
    ("/skep.ca.v1.NodeCa/IssueNodeCertificate", AllowedCallers::Anyone),
    ("/skep.dispatcher.v1.Dispatcher/Session", AllowedCallers::Node),
    ("/skep.dispatcher.v1.Dispatcher/Heartbeat", AllowedCallers::Node),
    ("/skep.dispatcher.v1.Dispatcher/Leave", AllowedCallers::Node),
    ("/skep.dispatcher.v1.Dispatcher/UpdateTaskStatus", AllowedCallers::Node),
    ("/skep.dispatcher.v1.Dispatcher/Assignments", AllowedCallers::Node),
    ("/skep.dispatcher.v1.Dispatcher/Contents", AllowedCallers::Node),
    ("/skep.dispatcher.v1.Dispatcher/TunnelRequests", AllowedCallers::Node),
    ("/skep.dispatcher.v1.Dispatcher/OpenTunnel", AllowedCallers::Node),
    ("/skep.dispatcher.v1.Dispatcher/ReachNode", AllowedCallers::Manager),
    ("/skep.dispatcher.v1.Dispatcher/ReportNetwork", AllowedCallers::Node),
    ("/skep.dispatcher.v1.Dispatcher/ReportPeerProblems", AllowedCallers::Node),
    ("/skep.dispatcher.v1.Dispatcher/AwaitNetwork", AllowedCallers::Node),
    ("/skep.dispatcher.v1.Dispatcher/AttachContainers", AllowedCallers::Node),
    ("/skep.dispatcher.v1.Inventories/Report", AllowedCallers::Node),
    ("/skep.dispatcher.v1.Inventories/Release", AllowedCallers::Node),
    ("/skep.dispatcher.v1.Inventories/ReleaseCopy", AllowedCallers::Node),
    ("/skep.dispatcher.v1.Inventories/NeededVolumes", AllowedCallers::Node),
    ("/skep.dispatcher.v1.Inventories/Fetch", AllowedCallers::Node),
    ("/skep.dispatcher.v1.Inventories/List", AllowedCallers::PresentManager),
    ("/skep.dispatcher.v1.Succession/Notify", AllowedCallers::PresentManager),
    ("/skep.raft.v1.Raft/AppendEntries", AllowedCallers::Manager),
    ("/skep.raft.v1.Raft/Vote", AllowedCallers::Manager),
    ("/skep.raft.v1.Raft/PreVote", AllowedCallers::Manager),
    ("/skep.raft.v1.Raft/TransferLeader", AllowedCallers::Manager),
    ("/skep.raft.v1.Raft/InstallSnapshot", AllowedCallers::Manager),
    ("/skep.raft.v1.Raft/Join", AllowedCallers::PresentManager),
    ("/skep.raft.v1.Raft/Leave", AllowedCallers::PresentManager),
    ("/skep.raft.v1.Raft/BeginAnew", AllowedCallers::PresentManager),
    ("/skep.raft.v1.Raft/Propose", AllowedCallers::PresentManager),
    ("/skep.raft.v1.Raft/ReadIndex", AllowedCallers::PresentManager),
    ("/skep.raft.v1.Raft/CheckPeers", AllowedCallers::PresentManager),
    ("/skep.raft.v1.Raft/Carry", AllowedCallers::Manager),
    ("/skep.raft.v1.Raft/CarryWrite", AllowedCallers::PresentManager),
];

/// Whether the node that makes a gRPC call has been removed or demoted, according to the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct CallerRevocationStatus {
    /// Whether the node was removed from the swarm.
    pub(crate) locked_out: bool,
    /// Whether the node has been demoted to the worker role, even though it might still have a manager certificate.
    /// Only the leader sets this.
    pub(crate) demoted: bool,
}

/// Checks that a caller is allowed to call a gRPC method of this swarm's managers.
pub(crate) fn authorise_method(
    method: &str,
    peer: Option<&PeerIdentity>,
    cluster: &ClusterId,
    standing: CallerRevocationStatus,
) -> Result<(), Status> {
    let listed = METHODS.iter().find(|(name, _)| *name == method);
    let Some((_, allowed)) = listed else {
        return Err(Status::unimplemented(format!("unknown method {method}")));
    };
    if standing.locked_out {
        return Err(Status::permission_denied(REMOVED));
    }
    if *allowed == AllowedCallers::Anyone {
        return Ok(());
    }
    let Some(peer) = peer else {
        return Err(Status::unauthenticated("this call needs a node certificate"));
    };
    if peer.cluster_id != *cluster {
        return Err(Status::permission_denied("the certificate is of another cluster"));
    }
    match (allowed, peer.role) {
        (AllowedCallers::Manager | AllowedCallers::PresentManager, Role::Worker) => {
            Err(Status::permission_denied("only managers may make this call"))
        }
        (AllowedCallers::PresentManager, Role::Manager) if standing.demoted => {
            Err(Status::permission_denied("the node is not a manager any more"))
        }
        (AllowedCallers::Anyone | AllowedCallers::Node, _)
        | (AllowedCallers::Manager | AllowedCallers::PresentManager, Role::Manager) => Ok(()),
    }
}

/// A tower layer that runs [`authorise_method`] before every service.
#[derive(Clone)]
pub(crate) struct AuthorisationLayer {
    guard: Arc<RpcAuthoriser>,
}

struct RpcAuthoriser {
    cluster: ClusterId,
    replicator: RaftNode,
    refusals: Arc<RejectionLog>,
}

impl AuthorisationLayer {
    pub(crate) fn new(cluster: ClusterId, replicator: RaftNode, refusals: Arc<RejectionLog>) -> Self {
        Self { guard: Arc::new(RpcAuthoriser { cluster, replicator, refusals }) }
    }
}

impl<S> Layer<S> for AuthorisationLayer {
    type Service = AuthorisationService<S>;

    fn layer(&self, inner: S) -> AuthorisationService<S> {
        AuthorisationService { inner, guard: self.guard.clone() }
    }
}

#[derive(Clone)]
pub(crate) struct AuthorisationService<S> {
    inner: S,
    guard: Arc<RpcAuthoriser>,
}

impl RpcAuthoriser {
    fn authorise_call(&self, method: &str, caller: Option<&IncomingGrpcPeer>) -> Result<(), Status> {
        let peer = caller.and_then(|caller| caller.peer.as_ref());
        let checked = authorise_method(
            method,
            peer,
            &self.cluster,
            peer.map(|peer| self.caller_revocation_status(peer)).unwrap_or_default(),
        );
        if let (Err(status), Some(caller)) = (&checked, caller) {
            self.refusals.log_rejection(caller.address.ip(), format_args!("{method}: {}", status.message()));
        }
        checked
    }

    fn caller_revocation_status(&self, peer: &PeerIdentity) -> CallerRevocationStatus {
        let store = self.replicator.store().snapshot();
        let is_worker = store.node(peer.node_id.as_str()).is_some_and(|node| node.role == Role::Worker);
        CallerRevocationStatus {
            locked_out: is_node_blocklisted(&store, &peer.node_id),
            demoted: is_worker && self.replicator.is_leader(),
        }
    }
}

impl<S, B, A> Service<Request<B>> for AuthorisationService<S>
where
    S: Service<Request<B>, Response = Response<A>>,
    A: Default,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Either<S::Future, Ready<Result<S::Response, S::Error>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        match self.guard.authorise_call(request.uri().path(), request.extensions().get::<IncomingGrpcPeer>()) {
            Ok(()) => Either::Left(self.inner.call(request)),
            Err(status) => Either::Right(ready(Ok(status.into_http()))),
        }
    }
}

#[cfg(test)]
#[path = "access_control_tests.rs"]
mod tests;
