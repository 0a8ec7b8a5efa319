//! Tells former managers that the swarm has gone on without them, and hears that from a successor. The rules are in
//! [`skep_cluster::recovery::former_managers`].

use super::heartbeat::configured_heartbeat_period;
use super::{Dispatcher, DispatcherInner, authenticated_caller, effective_node_address};
use crate::node_name::node_name_by_id;
use crate::raft::{commit_as_leader, dismissal_error};
use futures_util::future::join_all;
use skep_cluster::recovery::former_managers::{Successor, Verdict, addresses_to_notify, count_workers, record_move};
use skep_identity::Identity;
use skep_model::Error;
use skep_model::id::NodeId;
use skep_proto::dispatcher::succession_client::SuccessionClient;
use skep_proto::dispatcher::succession_server::Succession;
use skep_proto::dispatcher::{SuccessionNotice, SuccessionResponse};
use skep_recurring::KeyedLogLimiter;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::ops::Range;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Request, Response, Status};

/// A manager that has just started waits 30 s for its workers before it uses a volume or fails over. It must be told
/// within that time.
const NOTICE_INTERVAL: Duration = Duration::from_secs(5);
const NOTICE_TIMEOUT: Duration = Duration::from_secs(3);
/// Notices that are further apart show that the connection was interrupted.
const NOTICE_GAP_MAX: Duration = Duration::from_secs(20);
/// Well above the time that an agent needs to find a leader that has come back.
const ABSENT_WORKERS_WAIT: Duration = Duration::from_secs(30);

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
                std::future::pending::<()>().await;
            }
        }
    }

    /// Resolves when more of this manager's workers have turned out to follow a successor than this manager.
    pub(crate) async fn wait_until_dismissed(&self) -> Error {
        let mut dismissal = self.inner.dismissal.subscribe();
        loop {
            if let Some(error) = dismissal.borrow_and_update().clone() {
                return error;
            }
            dismissal.changed().await.expect("the dispatcher owns the sender");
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
            if rivals.record_failure(&address.to_owned(), "it leads", Instant::now().into_std()).is_some() {
                tracing::warn!(
                    address,
                    "a former manager leads a second swarm with the same services: unless this one is a test, run \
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
        let verdict = count_workers(&store, &own, &connected, &successor);
        let now = Instant::now();
        match inner.absent_workers.decide(&successor.id, verdict, now) {
            Verdict::Dismissed => {
                inner.dismissal.send_replace(Some(dismissal_error(&successor.hostname, &successor.address)));
                Ok(Response::new(SuccessionResponse { stops: true }))
            }
            Verdict::DependsOnAbsentWorkers => {
                // A manager that may be dismissed must not mark the successor's nodes as down and fail over.
                inner.sessions.postpone_deadlines(NOTICE_GAP_MAX, configured_heartbeat_period(&inner.replicator), now);
                Err(Status::unavailable("this manager is waiting for its workers to reconnect"))
            }
            Verdict::Stays => {
                let name = &successor.hostname;
                let reason = format_args!(
                    "{name} leads a restored copy of this swarm, with no more of its workers than this manager has"
                );
                inner.refusals.log_rejection(caller.address.ip(), reason);
                Ok(Response::new(SuccessionResponse { stops: false }))
            }
        }
    }
}

/// For each successor, the time from its first to its latest notice whose verdict depended on absent workers.
#[derive(Default)]
pub(super) struct AbsentWorkerWaits(Mutex<BTreeMap<NodeId, Range<Instant>>>);

impl AbsentWorkerWaits {
    /// Returns `verdict`, or a dismissal once the absent workers have had [`ABSENT_WORKERS_WAIT`] to reconnect.
    fn decide(&self, successor: &NodeId, verdict: Verdict, now: Instant) -> Verdict {
        let mut waits = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // While the successor could not reach this manager, the workers may not have been able to either.
        waits.retain(|_, wait| now.duration_since(wait.end) <= NOTICE_GAP_MAX);
        if verdict != Verdict::DependsOnAbsentWorkers {
            waits.remove(successor);
            return verdict;
        }
        let wait = waits.entry(successor.clone()).or_insert_with(|| {
            tracing::warn!(
                %successor,
                "a restored copy of this swarm has more workers: this manager stops unless its absent workers reconnect"
            );
            now..now
        });
        wait.end = now;
        if now.duration_since(wait.start) >= ABSENT_WORKERS_WAIT { Verdict::Dismissed } else { verdict }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Verdict::{DependsOnAbsentWorkers as Depends, Dismissed, Stays};

    /// Returns the decision on the last of `notices`, which are verdicts with their time in seconds.
    fn decision_after(notices: &[(u64, Verdict)]) -> Option<Verdict> {
        let waits = AbsentWorkerWaits::default();
        let start = Instant::now();
        let mut decision = None;
        for (seconds, verdict) in notices {
            decision = Some(waits.decide(&"restored".into(), *verdict, start + Duration::from_secs(*seconds)));
        }
        decision
    }

    #[test]
    fn absent_workers_get_a_limited_time_to_reconnect() {
        assert_eq!(decision_after(&[(0, Depends), (15, Depends), (29, Depends)]), Some(Depends));
        assert_eq!(decision_after(&[(0, Depends), (15, Depends), (30, Depends)]), Some(Dismissed));
        assert_eq!(decision_after(&[(0, Dismissed)]), Some(Dismissed));
    }

    #[test]
    fn the_time_starts_again_after_a_reconnection_or_a_partition() {
        assert_eq!(decision_after(&[(0, Depends), (10, Stays), (15, Depends), (30, Depends)]), Some(Depends));
        assert_eq!(decision_after(&[(0, Depends), (60, Depends)]), Some(Depends));
    }
}
