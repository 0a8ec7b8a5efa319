//! The leader's reconciliation loop: plans for the objects that changed and proposes the writes, which cause further
//! changes, until nothing is left to do.

use crate::blocking_work::run_blocking;
use crate::raft::{ProposeError, RaftNode};
use crate::random_ids::RandomIdSource;
use crate::store_handle::StoreChangeEvent;
use skep_cluster::plan::{ReconcilePlan, run_planners};
use skep_cluster::store_command::{ObjectKey, WRITES_PER_COMMAND_MAX, Write};
use skep_model::{Error, Timestamp};
use skep_os::now;
use skep_recurring::LogLimiter;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::sync::broadcast;
use tokio::sync::broadcast::error::{RecvError, TryRecvError};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

/// Maximum time for which the leader collects further store changes before it runs the planners. Below this limit, it
/// waits as long as the last planning run took, so that slow runs are not repeated for every single change.
const GATHER_MAX: Duration = Duration::from_millis(5);
/// If the last planning run took less than this, the leader plans again at once instead of first collecting more store
/// changes.
const GATHER_MIN: Duration = Duration::from_millis(1);
/// Minimum interval between timer-triggered plans.
const WAKE_MIN: Duration = Duration::from_millis(10);

/// An event that wakes the loop in which the leader runs the planners.
enum LeaderLoopEvent {
    Leadership(bool),
    Changed(StoreChangeEvent),
    /// The change subscription overflowed, so anything may have changed.
    Lagged,
    Due,
    Stop,
}

struct LeaderLoop {
    replicator: RaftNode,
    leads: bool,
    dirty: DirtyObjects,
    wake_at: Option<Timestamp>,
    /// How long the last plan took.
    cost: Duration,
    /// Rate-limits the logging of plans that the store rejected, which are retried.
    refusals: LogLimiter,
}

/// The objects to plan again.
#[derive(Debug, PartialEq)]
enum DirtyObjects {
    Keys(BTreeSet<ObjectKey>),
    All,
}

/// Runs the leader loop until `stop` is cancelled or Raft fails.
pub(crate) async fn run_leader_loop(replicator: RaftNode, stop: CancellationToken) -> Result<(), Error> {
    let mut changes = replicator.store().subscribe_to_changes();
    let mut leader = LeaderLoop {
        replicator,
        leads: false,
        dirty: DirtyObjects::Keys(BTreeSet::new()),
        wake_at: None,
        cost: Duration::ZERO,
        refusals: LogLimiter::default(),
    };
    loop {
        match leader.next_event(&mut changes, &stop).await? {
            LeaderLoopEvent::Stop => return Ok(()),
            LeaderLoopEvent::Leadership(leads) => leader.set_leadership(leads),
            LeaderLoopEvent::Changed(change) => leader.dirty.mark_dirty(&change),
            LeaderLoopEvent::Lagged | LeaderLoopEvent::Due => leader.dirty = DirtyObjects::All,
        }
        if leader.leads && !leader.dirty.is_clean() {
            if leader.cost > GATHER_MIN {
                tokio::time::sleep(leader.cost.min(GATHER_MAX)).await;
            }
            leader.dirty.drain_store_change_events(&mut changes);
            let span = tracing::debug_span!("plan", index = *leader.replicator.store().watch_applied_index().borrow());
            leader.plan_and_propose().instrument(span).await?;
        }
    }
}

impl LeaderLoop {
    async fn next_event(
        &self,
        changes: &mut broadcast::Receiver<StoreChangeEvent>,
        stop: &CancellationToken,
    ) -> Result<LeaderLoopEvent, Error> {
        let wake_in = self.wake_at.map_or(Duration::MAX, |at| at.duration_since(now()).max(WAKE_MIN));
        tokio::select! {
            () = stop.cancelled() => Ok(LeaderLoopEvent::Stop),
            leads = self.replicator.wait_for_leadership_change(self.leads) => leads.map(LeaderLoopEvent::Leadership),
            change = changes.recv() => match change {
                Ok(change) => Ok(LeaderLoopEvent::Changed(change)),
                Err(RecvError::Lagged(_)) => Ok(LeaderLoopEvent::Lagged),
                Err(RecvError::Closed) => Err(Error::internal("the store is gone")),
            },
            () = tokio::time::sleep(wake_in), if self.leads && self.wake_at.is_some() => Ok(LeaderLoopEvent::Due),
        }
    }

    /// Records whether this manager is now the leader. On becoming the leader, it plans all objects; it has applied all
    /// committed entries by then.
    fn set_leadership(&mut self, leads: bool) {
        self.wake_at = None;
        tracing::debug!(leads, "leadership changed");
        self.leads = leads;
        self.dirty = if leads { DirtyObjects::All } else { DirtyObjects::Keys(BTreeSet::new()) };
    }

    /// Runs the planners once and proposes their writes. Once committed, the writes arrive as store changes and trigger
    /// the next plan.
    async fn plan_and_propose(&mut self) -> Result<(), Error> {
        let dirty = self.dirty.take();
        let store = self.replicator.store().snapshot();
        let planned_all = dirty.is_empty();
        let changed_objects = (!planned_all).then_some(dirty.len());
        let started = Instant::now();
        let planned = run_blocking(move || run_planners(&store, &dirty, now(), &mut RandomIdSource)).await;
        let ReconcilePlan { writes, wake_at, report } =
            planned.map_err(|e| Error::internal(format!("planning failed: {e}")))?;
        self.cost = started.elapsed();
        crate::timing_metrics::PLANS.record(self.cost);
        // Most rounds only confirm that the previous round's writes left nothing to do.
        if !writes.is_empty() {
            tracing::debug!(changed_objects, writes = writes.len(), duration = ?self.cost, "planned");
        }
        for line in report {
            tracing::debug!(target: "skep_manager::plan", "{line}");
        }
        // A full plan knows all due times; a partial plan only those of its keys.
        self.wake_at = match (planned_all, self.wake_at, wake_at) {
            (false, Some(before), Some(new)) => Some(before.min(new)),
            (false, before, None) => before,
            (_, _, new) => new,
        };
        self.propose_writes(writes).await
    }

    async fn propose_writes(&mut self, mut writes: Vec<Write>) -> Result<(), Error> {
        let mut size = WRITES_PER_COMMAND_MAX;
        while !writes.is_empty() {
            let rest = writes.split_off(writes.len().min(size));
            let chunk = std::mem::replace(&mut writes, rest);
            match self.replicator.propose_as_leader(chunk.clone(), true).await {
                Ok(applied) if applied.dropped.is_empty() => {}
                Ok(applied) => {
                    tracing::debug!(dropped = ?applied.dropped, "writes lost a version conflict and are planned again")
                }
                Err(ProposeError::TooLarge(_)) if chunk.len() > 1 => {
                    size = chunk.len() / 2;
                    writes = chunk.into_iter().chain(std::mem::take(&mut writes)).collect();
                }
                Err(error @ (ProposeError::TooLarge(_) | ProposeError::Rejected(_))) => {
                    if self.refusals.record_failure(&error, std::time::Instant::now()).is_some() {
                        tracing::error!(%error, "a planned write was refused");
                    }
                }
                Err(
                    ProposeError::NoLeader
                    | ProposeError::Unconfirmed
                    | ProposeError::NotReceived
                    | ProposeError::NotLeader,
                ) => {
                    // If this manager is still the leader, or becomes it again, the next event plans all objects.
                    self.set_leadership(false);
                    return Ok(());
                }
                Err(error @ ProposeError::Stopped(_)) => return Err(error.into()),
            }
        }
        Ok(())
    }
}

impl DirtyObjects {
    fn mark_dirty(&mut self, changes: &StoreChangeEvent) {
        match (&mut *self, changes) {
            (Self::Keys(keys), StoreChangeEvent::Keys(_, changed, _)) => keys.extend(changed.iter().cloned()),
            (Self::Keys(_), StoreChangeEvent::All) => *self = Self::All,
            (Self::All, _) => {}
        }
    }

    /// Marks all pending changes as dirty, so that one plan covers them.
    fn drain_store_change_events(&mut self, changes: &mut broadcast::Receiver<StoreChangeEvent>) {
        loop {
            match changes.try_recv() {
                Ok(change) => self.mark_dirty(&change),
                Err(TryRecvError::Lagged(_)) => *self = Self::All,
                Err(TryRecvError::Empty | TryRecvError::Closed) => return,
            }
        }
    }

    fn is_clean(&self) -> bool {
        matches!(self, Self::Keys(keys) if keys.is_empty())
    }

    /// Removes and returns the keys of the objects to plan again. An empty set means that all objects must be planned.
    fn take(&mut self) -> BTreeSet<ObjectKey> {
        match std::mem::replace(self, Self::Keys(BTreeSet::new())) {
            Self::Keys(keys) => keys,
            Self::All => BTreeSet::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_cluster::store_command::ObjectKind;

    fn key(id: &str) -> ObjectKey {
        ObjectKey { kind: ObjectKind::Task, id: id.into() }
    }

    #[test]
    fn changes_gather_and_all_swallows_keys() {
        let mut dirty = DirtyObjects::Keys(BTreeSet::new());
        assert!(dirty.is_clean());
        let changes = |keys: &[ObjectKey]| StoreChangeEvent::Keys(1, keys.into(), Default::default());
        dirty.mark_dirty(&changes(&[key("a")]));
        dirty.mark_dirty(&changes(&[key("b"), key("a")]));
        assert_eq!(dirty.take(), BTreeSet::from([key("a"), key("b")]));
        assert!(dirty.is_clean());
        dirty.mark_dirty(&StoreChangeEvent::All);
        dirty.mark_dirty(&changes(&[key("a")]));
        assert!(!dirty.is_clean());
        assert!(dirty.take().is_empty());
        assert!(dirty.is_clean());
    }
}
