//! Tracks the current leader: the one that Raft reports, unless it has been silent for too long. All of the manager
//! uses this view, except the code that proposes writes.

use super::RaftNode;
use super::type_config::RaftMember;
use openraft::async_runtime::WatchReceiver;
use openraft::{Instant as _, ServerState};
use skep_model::Error;
use skep_recurring::LogLimiter;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// A leader no longer counts as the leader once it has been silent, or has not heard from a quorum, for this long. The
/// limit spans several election timeouts so that pauses are tolerated, and is scaled up for distant managers.
const SILENCE_MAX: Duration = Duration::from_secs(1);
/// How often the leader's silence is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for a new leader to apply all entries that were committed before its election. After a timeout, the manager
/// checks that it is still the leader and waits again.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// A leader counts as lost once there has been none for this long. A leadership transfer takes less time.
const LEADERLESS_GRACE: Duration = Duration::from_millis(500);

/// Which manager is the Raft leader, as far as this manager knows.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum LeadershipState {
    /// This manager is the leader, a quorum responds to it, and it has applied all earlier committed entries.
    Us,
    Other(RaftMember),
    NoLeader {
        since: Instant,
    },
}

/// When the leader was last heard from.
#[derive(Clone, Default)]
pub(crate) struct LastLeaderContact(Arc<Mutex<Option<Instant>>>);

impl LastLeaderContact {
    pub(crate) fn record_contact_time(&self) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
    }

    pub(super) fn get(&self) -> Option<Instant> {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// When Raft first reported this manager as the leader.
#[derive(Clone, Default)]
pub(crate) struct LeadershipStartTime(Arc<Mutex<Option<Instant>>>);

impl LeadershipStartTime {
    /// Returns the time of the election, recording the current time if none is set.
    fn get_or_init_election_time(&self) -> Instant {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert_with(Instant::now)
    }

    fn clear(&self) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }

    /// Whether this manager became leader less than `age` ago.
    pub(crate) fn was_elected_within(&self, age: Duration) -> bool {
        let won_at = *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        won_at.is_some_and(|at| at.elapsed() < age)
    }
}

/// The Raft leader according to openraft. A leader that has been silent for too long is treated as no leader.
enum RaftReportedLeader {
    /// This manager is the leader. `alone` means that it is the only member.
    Us {
        alone: bool,
    },
    Other(RaftMember),
    NoLeader {
        since: Instant,
    },
}

impl RaftNode {
    /// Subscribes to leadership changes.
    pub(crate) fn watch_leadership(&self) -> watch::Receiver<LeadershipState> {
        self.leadership.subscribe()
    }

    pub(crate) fn is_leader(&self) -> bool {
        *self.leadership.borrow() == LeadershipState::Us
    }

    /// Waits until this manager gains or loses leadership, compared with `was_leader`, and returns whether it is now
    /// the leader. Fails if Raft has stopped.
    pub(crate) async fn wait_for_leadership_change(&self, was_leader: bool) -> Result<bool, Error> {
        let mut leadership = self.watch_leadership();
        let changed = leadership.wait_for(|now| (*now == LeadershipState::Us) != was_leader).await;
        changed.map(|_| !was_leader).map_err(|_| Error::internal("Raft has stopped"))
    }

    /// Waits until there has been no leader for [`LEADERLESS_GRACE`], or this manager stops.
    pub(crate) async fn wait_until_leader_is_lost(&self) {
        let mut leadership = self.watch_leadership();
        loop {
            let lost_at = match *leadership.borrow_and_update() {
                LeadershipState::NoLeader { since } => {
                    Some(since + self.network.timeouts().scale_timeout(LEADERLESS_GRACE))
                }
                LeadershipState::Us | LeadershipState::Other(_) => None,
            };
            tokio::select! {
                () = tokio::time::sleep_until(lost_at.unwrap_or_else(Instant::now)), if lost_at.is_some() => return,
                () = self.stop.cancelled() => return,
                // This cannot fail, because `self` holds the sender.
                _ = leadership.changed() => {}
            }
        }
    }

    /// Keeps [`Self::watch_leadership`] up to date until `stop` is cancelled or Raft fails.
    ///
    /// Pauses Raft's ticks while this manager is the only member and the leader: it needs no heartbeats or elections,
    /// and an idle node should sleep.
    pub(crate) async fn run_leadership_tracking(&self, stop: &CancellationToken) -> Result<(), Error> {
        // Boxed, because the future that creates a swarm contains these too.
        let follow = Box::pin(self.publish_leadership_changes(stop));
        let stand = Box::pin(self.run_elections());
        tokio::select! {
            followed = follow => followed,
            failed = stand => failed,
        }
    }

    async fn publish_leadership_changes(&self, stop: &CancellationToken) -> Result<(), Error> {
        let mut metrics = self.raft.server_metrics();
        let troubles = LogLimiter::default();
        loop {
            metrics.borrow_and_update();
            let claim = self.leader_reported_by_raft();
            let alone = matches!(claim, RaftReportedLeader::Us { alone: true });
            self.raft.runtime_config().tick(!alone);
            let settled = match claim {
                RaftReportedLeader::Us { .. } if self.is_leader() => alone,
                RaftReportedLeader::Us { .. } => {
                    let applied = tokio::select! {
                        applied = self.wait_until_commits_applied() => applied,
                        // A leader that is deposed meanwhile would wait for the timeout, and overlook its successor.
                        Ok(()) = metrics.changed() => continue,
                    };
                    if let Err(error) = &applied
                        && troubles.record_failure(error, std::time::Instant::now()).is_some()
                    {
                        tracing::info!(%error, "the new leader has not applied all committed entries yet");
                    }
                    self.publish_leadership(applied.map_or_else(|_| leaderless_state(), |()| LeadershipState::Us));
                    alone && self.is_leader()
                }
                RaftReportedLeader::Other(member) => {
                    self.publish_leadership(LeadershipState::Other(member));
                    false
                }
                RaftReportedLeader::NoLeader { since } => {
                    self.publish_leadership(LeadershipState::NoLeader { since });
                    false
                }
            };
            tokio::select! {
                changed = metrics.changed() => changed.map_err(|_| Error::internal("Raft has stopped"))?,
                () = tokio::time::sleep(POLL_INTERVAL), if !settled => {}
                () = stop.cancelled() => return Ok(()),
            }
        }
    }

    fn leader_reported_by_raft(&self) -> RaftReportedLeader {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        if metrics.state != ServerState::Leader {
            self.won.clear();
            let membership = metrics.membership_config.membership();
            let leader = metrics.current_leader.filter(|leader| *leader != self.raft_id());
            let leader = leader.and_then(|leader| membership.get_node(&leader));
            return match leader {
                Some(leader) if self.heard_leader_recently() => RaftReportedLeader::Other(leader.clone()),
                Some(_) | None => RaftReportedLeader::NoLeader { since: Instant::now() },
            };
        }
        let membership = metrics.membership_config.membership();
        if membership.nodes().all(|(id, _)| *id == self.raft_id()) {
            // Reset the timer, so that the first member to join has time to respond.
            self.won.clear();
            return RaftReportedLeader::Us { alone: true };
        }
        let won_since = self.won.get_or_init_election_time().elapsed();
        let acked = metrics.last_quorum_acked.map_or(Duration::MAX, |at| at.elapsed());
        let silence = acked.min(won_since);
        let silence_max = self.network.timeouts().scale_timeout(SILENCE_MAX);
        if silence < silence_max {
            return RaftReportedLeader::Us { alone: false };
        }
        // Backdate by the detection time, so that a leader without quorum rejects writes soon.
        let now = Instant::now();
        RaftReportedLeader::NoLeader { since: now.checked_sub(silence_max).unwrap_or(now) }
    }

    /// Whether a leader was heard from recently enough to be presumed alive.
    pub(super) fn heard_leader_recently(&self) -> bool {
        self.heard_leader_within(self.network.timeouts().scale_timeout(SILENCE_MAX))
    }

    /// Whether this manager was elected leader within the last `age`, in a Raft cluster that has other members too.
    pub(crate) fn was_elected_within(&self, age: Duration) -> bool {
        self.won.was_elected_within(age)
    }

    /// Whether another manager was heard from as the leader within the last `age`.
    pub(crate) fn heard_leader_within(&self, age: Duration) -> bool {
        self.contact.get().is_some_and(|at| at.elapsed() < age)
    }

    fn publish_leadership(&self, leadership: LeadershipState) {
        self.leadership.send_if_modified(|present| {
            // Keep the original `since` while there is still no leader.
            let is_same = match (&*present, &leadership) {
                (LeadershipState::NoLeader { .. }, LeadershipState::NoLeader { .. }) => true,
                (present, new) => present == new,
            };
            if !is_same {
                let leader = match &leadership {
                    LeadershipState::Us => "self",
                    LeadershipState::Other(member) => member.node_id.as_str(),
                    LeadershipState::NoLeader { .. } => "none",
                };
                tracing::debug!(leader, "leadership changed");
                *present = leadership;
            }
            !is_same
        });
    }

    /// Waits until this manager has applied all entries committed so far. Fails if this manager is not the leader.
    pub(crate) async fn wait_until_commits_applied(&self) -> Result<(), Error> {
        let read = self.raft.ensure_linearizable(openraft::ReadPolicy::ReadIndex);
        match tokio::time::timeout(self.network.timeouts().scale_timeout(CATCH_UP_TIMEOUT), read).await {
            Ok(read) => read.map(|_| ()).map_err(|e| Error::unavailable(e.to_string())),
            Err(_) => Err(Error::unavailable("no quorum responds")),
        }
    }

    /// Returns the reachable Raft members, including this manager. The leader knows them from heartbeats; while there
    /// is no leader, they are known from vote requests. Returns `None` on a follower, which should use what the leader
    /// has recorded.
    pub(crate) fn reachable_members(&self) -> Option<BTreeSet<u64>> {
        let leadership = self.leadership.borrow().clone();
        match leadership {
            LeadershipState::Us => Some(self.members_reachable_from_leader()),
            LeadershipState::NoLeader { .. } => {
                let mut responded = self.network.recently_responsive_members();
                responded.insert(self.raft_id());
                Some(responded)
            }
            LeadershipState::Other(_) => None,
        }
    }
}

pub(super) fn leaderless_state() -> LeadershipState {
    LeadershipState::NoLeader { since: Instant::now() }
}
