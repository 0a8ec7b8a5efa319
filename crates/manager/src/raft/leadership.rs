//! Tracks the current leader: the one that Raft reports, unless it has been silent for too long. All of the manager
//! uses this view, except the code that proposes writes.

use super::Replicator;
use super::types::Member;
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
/// Timeout for a new leader to apply all earlier committed entries. After a timeout, it checks its leadership and waits
/// again.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// The leader, as this manager sees it.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Leadership {
    /// This manager is the leader, a quorum responds to it, and it has applied all earlier committed entries.
    Us,
    Other(Member),
    NoLeader {
        since: Instant,
    },
}

/// When the leader was last heard from.
#[derive(Clone, Default)]
pub(crate) struct LeaderContact(Arc<Mutex<Option<Instant>>>);

impl LeaderContact {
    pub(crate) fn note(&self) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
    }

    pub(super) fn last(&self) -> Option<Instant> {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// When Raft first reported this manager as the leader.
#[derive(Clone, Default)]
pub(crate) struct ElectedAt(Arc<Mutex<Option<Instant>>>);

impl ElectedAt {
    /// Returns the time of the election, recording the current time if none is set.
    fn since(&self) -> Instant {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert_with(Instant::now)
    }

    fn forget(&self) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }

    /// Whether this manager became leader less than `age` ago.
    pub(crate) fn is_within(&self, age: Duration) -> bool {
        let won_at = *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        won_at.is_some_and(|at| at.elapsed() < age)
    }
}

/// The leader that openraft reports, disregarding a leader that has been silent for too long.
enum LeaderClaim {
    /// This manager is the leader. `alone` means that it is the only member.
    Us {
        alone: bool,
    },
    Other(Member),
    NoLeader {
        since: Instant,
    },
}

impl Replicator {
    /// Subscribes to leadership changes.
    pub(crate) fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.subscribe()
    }

    pub(crate) fn is_leader(&self) -> bool {
        *self.leadership.borrow() == Leadership::Us
    }

    /// Waits until this manager gains or loses leadership, compared with `was_leader`, and returns whether it is now
    /// the leader. Fails if Raft has stopped.
    pub(crate) async fn leadership_change(&self, was_leader: bool) -> Result<bool, Error> {
        let mut leadership = self.leadership();
        let changed = leadership.wait_for(|now| (*now == Leadership::Us) != was_leader).await;
        changed.map(|_| !was_leader).map_err(|_| Error::internal("Raft has stopped"))
    }

    /// Keeps [`Self::leadership`] up to date until `stop` is cancelled or Raft fails.
    ///
    /// Pauses Raft's ticks while this manager is the only member and the leader: it needs no heartbeats or elections,
    /// and an idle node should sleep.
    pub(crate) async fn run_leadership_tracking(&self, stop: &CancellationToken) -> Result<(), Error> {
        // Boxed, because the future that creates a swarm contains these too.
        let follow = Box::pin(self.follow_leadership(stop));
        let stand = Box::pin(self.run_elections());
        tokio::select! {
            followed = follow => followed,
            failed = stand => failed,
        }
    }

    async fn follow_leadership(&self, stop: &CancellationToken) -> Result<(), Error> {
        let mut metrics = self.raft.server_metrics();
        let troubles = LogLimiter::default();
        loop {
            metrics.borrow_and_update();
            let claim = self.claim();
            let alone = matches!(claim, LeaderClaim::Us { alone: true });
            self.raft.runtime_config().tick(!alone);
            let settled = match claim {
                LeaderClaim::Us { .. } if self.is_leader() => alone,
                LeaderClaim::Us { .. } => {
                    let applied = self.catch_up().await;
                    if let Err(error) = &applied
                        && troubles.failed(error, std::time::Instant::now()).is_some()
                    {
                        tracing::info!(%error, "the new leader has not applied all committed entries yet");
                    }
                    self.publish(applied.map_or_else(|_| no_leader(), |()| Leadership::Us));
                    alone && self.is_leader()
                }
                LeaderClaim::Other(member) => {
                    self.publish(Leadership::Other(member));
                    false
                }
                LeaderClaim::NoLeader { since } => {
                    self.publish(Leadership::NoLeader { since });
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

    fn claim(&self) -> LeaderClaim {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        if metrics.state != ServerState::Leader {
            self.won.forget();
            let membership = metrics.membership_config.membership();
            let leader = metrics.current_leader.filter(|leader| *leader != self.raft_id());
            let leader = leader.and_then(|leader| membership.get_node(&leader));
            return match leader {
                Some(leader) if self.heard_leader_recently() => LeaderClaim::Other(leader.clone()),
                Some(_) | None => LeaderClaim::NoLeader { since: Instant::now() },
            };
        }
        let membership = metrics.membership_config.membership();
        if membership.nodes().all(|(id, _)| *id == self.raft_id()) {
            // Reset the timer, so that the first member to join has time to respond.
            self.won.forget();
            return LeaderClaim::Us { alone: true };
        }
        let won_since = self.won.since().elapsed();
        let acked = metrics.last_quorum_acked.map_or(Duration::MAX, |at| at.elapsed());
        let silence = acked.min(won_since);
        let silence_max = self.network.timeouts().scale_timeout(SILENCE_MAX);
        if silence < silence_max {
            return LeaderClaim::Us { alone: false };
        }
        // Backdate by the detection time, so that a leader without quorum rejects writes soon.
        let now = Instant::now();
        LeaderClaim::NoLeader { since: now.checked_sub(silence_max).unwrap_or(now) }
    }

    /// Whether a leader was heard from recently enough to be presumed alive.
    pub(super) fn heard_leader_recently(&self) -> bool {
        self.contact.last().is_some_and(|at| at.elapsed() < self.network.timeouts().scale_timeout(SILENCE_MAX))
    }

    fn publish(&self, leadership: Leadership) {
        self.leadership.send_if_modified(|present| {
            // Keep the original `since` while there is still no leader.
            let is_same = match (&*present, &leadership) {
                (Leadership::NoLeader { .. }, Leadership::NoLeader { .. }) => true,
                (present, new) => present == new,
            };
            if !is_same {
                tracing::debug!(?leadership, "leadership changed");
                *present = leadership;
            }
            !is_same
        });
    }

    /// Waits until everything committed before now is applied here. Fails when not the leader.
    pub(crate) async fn catch_up(&self) -> Result<(), Error> {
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
            Leadership::Us => Some(self.reachable()),
            Leadership::NoLeader { .. } => {
                let mut responded = self.network.responded_recently();
                responded.insert(self.raft_id());
                Some(responded)
            }
            Leadership::Other(_) => None,
        }
    }
}

pub(super) fn no_leader() -> Leadership {
    Leadership::NoLeader { since: Instant::now() }
}
