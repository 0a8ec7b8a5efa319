//! Logs the events that an operator looks for: who leads, which managers cannot be reached, which nodes go and come,
//! which tasks end badly, and which updates stop or are taken back.

use crate::node_name::{name_of, named};
use crate::raft::{Leadership, Members, Replicator};
use crate::store_handle::Changes;
use skep_cluster::Store;
use skep_cluster::command::{Key, Kind};
use skep_model::Error;
use skep_model::id::{NodeId, ServiceId};
use skep_model::node::{Node, NodeState};
use skep_model::service::{Service, UpdateState};
use skep_model::task::Task;
use skep_recurring::{Recurring, RecurringEach};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};
use tokio::sync::broadcast;
use tokio::sync::broadcast::error::RecvError;
use tokio_util::sync::CancellationToken;

/// How often managers that do not answer are looked for.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// A manager that was silent for less, or a swarm without a leader for less, is none of an
/// operator's business: a daemon that is restarted takes so long.
const PATIENCE: Duration = Duration::from_secs(2);

/// Tells until `stop`.
pub(crate) async fn run(replicator: Replicator, stop: CancellationToken) -> Result<(), Error> {
    let mut leadership = replicator.leadership();
    let mut changes = replicator.store().changes();
    let (mut leaders, mut managers, mut facts) = (Leaders::default(), Managers::default(), Facts::default());
    loop {
        let leads = *leadership.borrow_and_update() == Leadership::Us;
        leaders.look(&replicator);
        managers.look(&replicator);
        // Alone and in order there is nobody to lose.
        let alone = leads && replicator.members().all().count() <= 1;
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            changed = leadership.changed() => changed.map_err(|_| Error::internal("Raft has stopped"))?,
            followed = facts.follow(&replicator, &mut changes) => followed?,
            () = tokio::time::sleep(LOOK_INTERVAL), if !alone => {}
        }
    }
}

/// The leader that was logged last.
#[derive(Default)]
struct Leaders {
    told: Option<NodeId>,
    missing: Recurring,
}

impl Leaders {
    fn look(&mut self, replicator: &Replicator) {
        let Some(leader) = replicator.leader() else { return self.look_for_a_majority(replicator) };
        let is_new = self.told.as_ref() != Some(&leader.node_id);
        if self.missing.worked() || is_new {
            let name = name_of(&replicator.store().snapshot(), &leader.node_id);
            tracing::info!(leader = name, address = leader.address, "a manager leads the swarm");
        }
        self.told = Some(leader.node_id);
    }

    fn look_for_a_majority(&mut self, replicator: &Replicator) {
        let since = match &*replicator.leadership().borrow() {
            Leadership::Nobody { since } => *since,
            Leadership::Us | Leadership::Other(_) => return,
        };
        let (members, answering) = (replicator.members(), replicator.reachable_here().unwrap_or_default());
        if since.elapsed() < PATIENCE || members.voters.is_empty() {
            return;
        }
        if self.missing.failed("", Instant::now()).is_some() {
            let managers = members.voters.len();
            let answering = members.voters.keys().filter(|id| answering.contains(id)).count();
            tracing::warn!(
                managers,
                answering,
                needed = managers / 2 + 1,
                "the swarm has no leader: nothing in it can be changed until enough managers answer each other"
            );
        }
    }
}

/// A change of a manager's reachability.
#[derive(Debug, PartialEq, Eq)]
enum Seen {
    /// It does not answer; so many looks were left out since that was said last.
    Lost(u64),
    Back,
}

/// Managers that this one does not reach.
#[derive(Default)]
struct Managers {
    silent_since: BTreeMap<u64, Instant>,
    told: RecurringEach<u64>,
}

impl Managers {
    fn look(&mut self, replicator: &Replicator) {
        // A follower calls nobody: the leader knows.
        let Some(reachable) = replicator.reachable_here() else { return *self = Self::default() };
        let members = replicator.members();
        let failure = |id: u64| replicator.failure_of(id).unwrap_or_else(|| "no answer in time".into());
        for (id, seen) in self.compare(&members, &reachable, failure, Instant::now()) {
            let Some((_, member)) = members.all().find(|(other, _)| **other == id) else { continue };
            let name = name_of(&replicator.store().snapshot(), &member.node_id);
            let address = &member.address;
            match seen {
                Seen::Lost(0) => {
                    tracing::warn!(manager = name, address, reason = failure(id), "a manager cannot be reached");
                }
                Seen::Lost(_) => {
                    tracing::warn!(manager = name, address, reason = failure(id), "a manager still cannot be reached");
                }
                Seen::Back => tracing::info!(manager = name, address, "a manager can be reached again"),
            }
        }
    }

    fn compare(
        &mut self,
        members: &Members,
        reachable: &BTreeSet<u64>,
        failure: impl Fn(u64) -> String,
        now: Instant,
    ) -> Vec<(u64, Seen)> {
        self.silent_since.retain(|id, _| members.all().any(|(member, _)| member == id));
        let mut seen = Vec::new();
        for (id, _) in members.all() {
            if reachable.contains(id) {
                self.silent_since.remove(id);
                seen.extend(self.told.worked(id).then_some((*id, Seen::Back)));
                continue;
            }
            let since = *self.silent_since.entry(*id).or_insert(now);
            if now.saturating_duration_since(since) >= PATIENCE {
                seen.extend(self.told.failed(id, failure(*id), now).map(|left_out| (*id, Seen::Lost(left_out))));
            }
        }
        seen
    }
}

/// How nodes and updates were when they were last looked at. Only the leader tells, but all follow.
#[derive(Default)]
struct Facts {
    /// The first look is at what everybody knows.
    has_looked: bool,
    nodes: BTreeMap<NodeId, NodeState>,
    updates: BTreeMap<ServiceId, UpdateState>,
    /// Nodes whose sessions end again and again.
    away: RecurringEach<NodeId>,
}

impl Facts {
    /// Returns when a node has changed: it may be a manager now.
    ///
    /// # Errors
    /// When the store is gone.
    async fn follow(
        &mut self,
        replicator: &Replicator,
        changes: &mut broadcast::Receiver<Changes>,
    ) -> Result<(), Error> {
        if !self.has_looked {
            self.look(replicator, None);
        }
        loop {
            match changes.recv().await {
                Ok(Changes::Keys(_, keys, _)) => {
                    self.look(replicator, Some(&keys));
                    if keys.iter().any(|key| key.kind == Kind::Node) {
                        return Ok(());
                    }
                }
                Ok(Changes::All) | Err(RecvError::Lagged(_)) => {
                    self.look(replicator, None);
                    return Ok(());
                }
                Err(RecvError::Closed) => return Err(Error::internal("the store is gone")),
            }
        }
    }

    /// Looks at what changed, or at everything.
    fn look(&mut self, replicator: &Replicator, changed: Option<&[Key]>) {
        let concerns = |key: &Key| matches!(key.kind, Kind::Node | Kind::Service);
        if changed.is_some_and(|keys| !keys.iter().any(concerns)) {
            return;
        }
        let store = replicator.store().snapshot();
        let tells = self.has_looked && replicator.is_leader();
        self.has_looked = true;
        let Some(changed) = changed else {
            store.nodes().for_each(|node| self.look_at_node(node, tells));
            store.services().for_each(|service| self.look_at_update(service, tells));
            self.nodes.retain(|id, _| store.node(id.as_str()).is_some());
            return self.updates.retain(|id, _| store.service(id.as_str()).is_some());
        };
        for key in changed {
            match key.kind {
                Kind::Node => match store.node(&key.id) {
                    Some(node) => self.look_at_node(node, tells),
                    None => drop(self.nodes.remove(&NodeId::from(key.id.as_str()))),
                },
                Kind::Service => match store.service(&key.id) {
                    Some(service) => self.look_at_update(service, tells),
                    None => drop(self.updates.remove(&ServiceId::from(key.id.as_str()))),
                },
                Kind::Cluster
                | Kind::Task
                | Kind::Network
                | Kind::Secret
                | Kind::Config
                | Kind::Volume
                | Kind::Unknown => {}
            }
        }
    }

    fn look_at_node(&mut self, node: &Node, tells: bool) {
        let state = node.status.state;
        // A new leader has not heard of anybody yet, which says nothing of the nodes.
        if state == NodeState::Unknown {
            return;
        }
        let before = self.nodes.insert(node.id.clone(), state);
        if before == Some(state) || !tells {
            return;
        }
        let (name, address) = (named(node), &node.status.address);
        match (before, state) {
            (_, NodeState::Down) => {
                let reason = &node.status.message;
                tracing::warn!(node = name, address, reason, "a node is down: its tasks are started on others");
            }
            (_, NodeState::Disconnected) => {
                if self.away.failed(&node.id, "", Instant::now()).is_some() {
                    tracing::info!(node = name, address, "a node's session has ended; it is down if it stays away");
                }
            }
            (None, _) => tracing::info!(node = name, address, "a node has joined the swarm"),
            (Some(before), _) => {
                if self.away.worked(&node.id) || before == NodeState::Down {
                    tracing::info!(node = name, address, "a node is back");
                }
            }
        }
    }

    fn look_at_update(&mut self, service: &Service, tells: bool) {
        let Some(status) = &service.update_status else { return };
        let before = self.updates.insert(service.id.clone(), status.state);
        let has_failed =
            matches!(status.state, UpdateState::Paused | UpdateState::RollbackStarted | UpdateState::RollbackPaused);
        if before != Some(status.state) && has_failed && tells {
            tracing::warn!(service = service.spec.name, reason = status.message, "an update does not go on");
        }
    }
}

/// Tells of tasks that ended badly, seldom of those of one service: a broken one fails again
/// and again.
#[derive(Default)]
pub(crate) struct Failures(RecurringEach<ServiceId>);

impl Failures {
    pub(crate) fn tell(&mut self, store: &Store, task: &Task) {
        let Some(left_out) = self.0.failed(&task.service_id, &task.status.err, Instant::now()) else { return };
        let (state, reason) = (task.status.state.as_str(), &task.status.err);
        let node = name_of(store, &task.node_id);
        tracing::warn!(task = task.slot_name(), node, state, reason, not_logged = left_out, "a task has ended badly");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::Member;

    #[test]
    fn a_lost_manager_is_told_once_then_seldom_and_when_it_is_back() {
        let member = |id: u64| (id, Member::default());
        let members = Members { voters: (1..=3).map(member).collect(), ..Members::default() };
        let (mut managers, start) = (Managers::default(), Instant::now());
        let mut look = |second: u64, reachable: &[u64]| {
            let now = start + Duration::from_secs(second);
            managers.compare(&members, &reachable.iter().copied().collect(), |_| "refused".into(), now)
        };
        assert_eq!(look(0, &[1, 2]), []);
        assert_eq!(look(1, &[1, 2, 3]), [], "a daemon that is restarted is not lost");
        assert_eq!(look(2, &[1, 2]), []);
        assert_eq!(look(4, &[1, 2]), [(3, Seen::Lost(0))]);
        let lines: usize = (5..3600).map(|second| look(second, &[1, 2]).len()).sum();
        assert!((1..10).contains(&lines), "{lines} reminders in an hour");
        assert_eq!(look(3600, &[1, 2, 3]), [(3, Seen::Back)]);
        assert_eq!(look(3601, &[1, 2, 3]), []);
    }
}
