//! Tells former managers that the swarm has gone on without them, and hears that from a successor. The rules are in
//! [`skep_cluster::former_managers`].

use super::{Dispatcher, DispatcherInner, authenticated_caller, effective_node_address};
use crate::node_name::node_name_by_id;
use crate::raft::{commit_as_leader, dismissal_error};
use futures_util::future::join_all;
use skep_cluster::former_managers::{Successor, addresses_to_notify, is_superseded, record_move};
use skep_identity::Identity;
use skep_model::Error;
use skep_model::id::NodeId;
use skep_proto::dispatcher::succession_client::SuccessionClient;
use skep_proto::dispatcher::succession_server::Succession;
use skep_proto::dispatcher::{SuccessionNotice, SuccessionResponse};
use skep_recurring::KeyedLogLimiter;
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};
use tonic::{Request, Response, Status};

/// A manager that has just started waits 30 s for its workers before it uses a volume or fails over. It must be told
/// within that time.
const NOTICE_INTERVAL: Duration = Duration::from_secs(5);
const NOTICE_TIMEOUT: Duration = Duration::from_secs(3);

impl Dispatcher {
    /// Keeps calling the former managers while this one leads. `moved_from` is its own previous address.
    pub(crate) async fn notify_former_managers(&self, identity: &Identity, moved_from: Option<&str>) -> Infallible {
        let replicator = &self.inner.replicator;
        let mut changes = replicator.store().watch_applied_index();
        let rivals = KeyedLogLimiter::default();
        let mut unrecorded = moved_from;
        loop {
            changes.borrow_and_update();
            if let Some(previous) = unrecorded
                && replicator.is_leader()
                && record_previous_address(&self.inner, previous).await
            {
                unrecorded = None;
            }
            let addresses = addresses_to_notify(&replicator.store().snapshot(), skep_os::now());
            if replicator.is_leader() {
                join_all(addresses.iter().map(|address| notify(&self.inner, identity, address, &rivals))).await;
            }
            sleep(NOTICE_INTERVAL).await;
            // An idle manager must not wake up for nothing.
            if addresses.is_empty() && changes.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// Resolves when most of this manager's workers have turned out to follow a successor.
    pub(crate) async fn wait_until_superseded(&self) -> Error {
        let mut superseded = self.inner.superseded.subscribe();
        loop {
            if let Some(error) = superseded.borrow_and_update().clone() {
                return error;
            }
            superseded.changed().await.expect("the dispatcher owns the sender");
        }
    }
}

async fn record_previous_address(inner: &DispatcherInner, previous: &str) -> bool {
    let recorded = async {
        inner.replicator.wait_until_commits_applied().await?;
        commit_as_leader(&inner.replicator, |store, now, _| {
            Ok(((), record_move(store, previous, &inner.own_address, now)))
        })
        .await
    };
    recorded.await.inspect_err(|error| tracing::debug!(%error, "cannot record this manager's previous address")).is_ok()
}

async fn notify(inner: &DispatcherInner, identity: &Identity, address: &str, rivals: &KeyedLogLimiter<String>) {
    let notice = SuccessionNotice {
        hostname: node_name_by_id(&inner.replicator.store().snapshot(), &identity.node_id()),
        followers: connected_nodes(inner).into_iter().map(|node| node.0).collect(),
        instance: inner.instance,
    };
    let sent = async {
        let channel = identity.connect_to_manager(address).await.map_err(|e| Status::unavailable(e.to_string()))?;
        SuccessionClient::new(channel).notify(notice).await
    };
    match timeout(NOTICE_TIMEOUT, Box::pin(sent)).await {
        Ok(Ok(response)) if response.get_ref().stops => tracing::warn!(
            address,
            "a former manager is back, and stops managing: run skep swarm leave --force there, and join again"
        ),
        Ok(Ok(_)) => {
            if rivals.record_failure(&address.to_owned(), "it leads", Instant::now()).is_some() {
                tracing::warn!(
                    address,
                    "a former manager leads a second swarm with the same services: unless this one is a drill, run \
                     skep swarm leave --force there"
                );
            }
        }
        Ok(Err(status)) => tracing::debug!(address, %status, "no former manager leads at this address"),
        Err(_silent) => tracing::debug!(address, "no former manager responds at this address"),
    }
}

fn connected_nodes(inner: &DispatcherInner) -> BTreeSet<NodeId> {
    let store = inner.replicator.store().snapshot();
    store.nodes().map(|node| node.id.clone()).filter(|node| inner.sessions.has_open_session(node)).collect()
}

#[tonic::async_trait]
impl Succession for Dispatcher {
    async fn notify(&self, request: Request<SuccessionNotice>) -> Result<Response<SuccessionResponse>, Status> {
        let inner = &self.inner;
        inner.require_leadership()?;
        let (id, caller) = authenticated_caller(&request)?;
        let SuccessionNotice { hostname, followers, instance } = request.into_inner();
        if instance == inner.instance {
            return Err(Status::already_exists("the previous address still leads to the caller itself"));
        }
        let address = effective_node_address(caller.address.ip(), &inner.own_address);
        let successor = Successor { id, hostname, address, followers: followers.into_iter().map(NodeId).collect() };
        let own = inner.replicator.node_id();
        let connected = connected_nodes(inner);
        let store = inner.replicator.store().snapshot();
        let stops = is_superseded(&store, &own, &connected, &successor);
        if stops {
            inner.superseded.send_replace(Some(dismissal_error(&successor.hostname, &successor.address)));
        } else {
            let name = &successor.hostname;
            let reason = format_args!("{name} leads a restored copy of this swarm, but not most of its workers");
            inner.refusals.log_rejection(caller.address.ip(), reason);
        }
        Ok(Response::new(SuccessionResponse { stops }))
    }
}
