//! Keeps a second machine with a node's identity, such as a server made from its snapshot, from taking its session.
//!
//! A clone looks like the node at a new address. The difference is that the previous session still sends heartbeats.

use super::DispatcherInner;
use super::session_registry::AgentSession;
use crate::raft::commit_as_leader;
use skep_cluster::Store;
use skep_cluster::edit::set_node_state;
use skep_model::id::NodeId;
use skep_model::node::{Node, NodeDescription, NodeState};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;
use tonic::Status;

/// Number of heartbeat periods after which a silent session gives way to another machine. The node is down after three.
const SILENT_PERIODS: u32 = 2;
/// A machine that has not tried to connect for this long is forgotten.
const FORGET_AFTER: Duration = Duration::from_secs(30);
/// How long a node must be down before a refused clone takes its place. A restart should not be enough.
const TAKE_OVER_AFTER: Duration = Duration::from_secs(60);
const RIVALS_PER_NODE_MAX: usize = 4;
/// The beginning of the status message of a node that has a clone.
const WARNING: &str = "a copy of this node is refused";

/// Where a session comes from.
#[derive(Debug, Clone)]
pub(super) struct Machine {
    hostname: String,
    address: String,
    interfaces: BTreeSet<IpAddr>,
}

impl Machine {
    pub(super) fn new(address: String, description: &NodeDescription) -> Self {
        Self { hostname: description.hostname.clone(), address, interfaces: description.addresses.clone() }
    }

    /// Machines behind one NAT differ only in their own addresses.
    fn is(&self, other: &Self) -> bool {
        self.address == other.address
            && (self.interfaces.is_empty()
                || other.interfaces.is_empty()
                || !self.interfaces.is_disjoint(&other.interfaces))
    }
}

impl fmt::Display for Machine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {}", self.hostname, self.address)
    }
}

/// The machines that use each node's identity.
#[derive(Default)]
pub(super) struct NodeMachines(Mutex<BTreeMap<NodeId, Machines>>);

impl NodeMachines {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, Machines>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Default)]
struct Machines {
    /// The machine of the latest session.
    holder: Option<Machine>,
    rivals: Vec<Rival>,
}

struct Rival {
    machine: Machine,
    first_attempt: Instant,
    last_attempt: Instant,
    is_clone: bool,
}

/// One request for a session.
struct Attempt {
    machine: Machine,
    at: Instant,
    /// Whether the machine has been refused as a clone. `None` from an agent that does not remember that.
    was_refused: Option<bool>,
    /// The last heartbeat of the node's session, if that is alive.
    holder_heard_at: Option<Instant>,
    may_clone_take_over: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Admit,
    /// The next heartbeat, or its absence, decides.
    Wait,
    Refuse {
        is_new: bool,
    },
}

impl Machines {
    fn judge(&mut self, attempt: Attempt) -> Verdict {
        self.forget_absent_rivals(attempt.at);
        let known = self.rivals.iter().position(|rival| rival.machine.is(&attempt.machine));
        let known = known.map(|at| self.rivals.remove(at));
        let was_clone = known.as_ref().is_some_and(|rival| rival.is_clone);
        let was_refused = attempt.was_refused.unwrap_or(was_clone);
        let is_other = self.holder.as_ref().is_some_and(|holder| !holder.is(&attempt.machine));
        let heard_at = attempt.holder_heard_at.filter(|_| is_other);
        if heard_at.is_none() && (!was_refused || attempt.may_clone_take_over) {
            self.holder = Some(attempt.machine);
            // A node whose NAT changes between addresses must not be taken for its own clone.
            self.rivals.retain(|rival| rival.is_clone);
            return Verdict::Admit;
        }
        let first_attempt = known.filter(|_| was_refused == was_clone).map_or(attempt.at, |rival| rival.first_attempt);
        let is_clone = was_refused || heard_at.is_some_and(|heard_at| heard_at > first_attempt);
        self.rivals.truncate(RIVALS_PER_NODE_MAX - 1);
        self.rivals.push(Rival { machine: attempt.machine, first_attempt, last_attempt: attempt.at, is_clone });
        if is_clone { Verdict::Refuse { is_new: !was_clone } } else { Verdict::Wait }
    }

    fn forget_absent_rivals(&mut self, now: Instant) {
        self.rivals.retain(|rival| now < rival.last_attempt + FORGET_AFTER);
    }

    fn warning(&self) -> Option<String> {
        let clones = self.rivals.iter().filter(|rival| rival.is_clone);
        let clones: BTreeSet<String> = clones.map(|rival| rival.machine.to_string()).collect();
        let holder = self.holder.as_ref().filter(|_| !clones.is_empty())?;
        let clones = Vec::from_iter(clones).join(" and ");
        Some(format!("{WARNING}: {clones} has the identity of {holder}; run skep swarm leave --force on the copy"))
    }
}

/// Opens a session for `machine` with `open`, unless another machine has the node's session or the right to it.
pub(super) fn open_session_unless_cloned(
    inner: &DispatcherInner,
    node: &Node,
    (machine, was_refused): (Machine, Option<bool>),
    period: Duration,
    open: impl FnOnce() -> AgentSession,
) -> Result<AgentSession, Status> {
    let store = inner.replicator.store().snapshot();
    // Held until the session is open, so that two machines cannot both find it free.
    let mut nodes = inner.machines.lock();
    // Removed nodes are forgotten in batches, so that a join does not take time for each node of the swarm.
    if nodes.len() >= 2 * store.node_count() {
        nodes.retain(|id, _| store.node(id.as_str()).is_some());
    }
    let at = Instant::now();
    let attempt = Attempt {
        machine: machine.clone(),
        at,
        was_refused,
        holder_heard_at: inner.sessions.last_heartbeat(&node.id).filter(|heard| at < *heard + period * SILENT_PERIODS),
        may_clone_take_over: may_clone_take_over(&store, node),
    };
    let original = Machine::new(node.status.address.clone(), &node.description);
    match nodes.entry(node.id.clone()).or_default().judge(attempt) {
        Verdict::Admit => Ok(open()),
        Verdict::Wait => Err(Status::aborted(format!("waiting to see whether this node still runs as {original}"))),
        Verdict::Refuse { is_new } => {
            if is_new {
                tracing::warn!(node = %node.id, %original, copy = %machine, "two machines have one node's identity; the copy is refused");
            }
            Err(Status::already_exists(format!(
                "this machine, {machine}, is a copy of node {original}: run skep swarm leave --force here and join \
                 again, or to replace that node, switch it off and restart skep here"
            )))
        }
    }
}

/// A clone's volumes cannot be told from the original's, but are older. So only a user replaces a node that has any.
fn may_clone_take_over(store: &Store, node: &Node) -> bool {
    node.status.state == NodeState::Down
        && skep_os::now().duration_since(node.status.since) >= TAKE_OVER_AFTER
        && !store.volumes_of_node(node.id.as_str()).any(|record| record.is_binding)
}

/// Whether the node has a session from a machine at another address.
pub(super) fn has_session_elsewhere(inner: &DispatcherInner, node: &NodeId, address: &str) -> bool {
    let nodes = inner.machines.lock();
    let holder = nodes.get(node).and_then(|machines| machines.holder.as_ref());
    holder.is_some_and(|holder| holder.address != address) && inner.sessions.has_open_session(node)
}

/// Names a node's clones in its status message for as long as they try to connect.
pub(super) async fn update_warning(inner: &DispatcherInner, node: &NodeId) {
    let warning = inner.machines.lock().get_mut(node).and_then(|machines| {
        machines.forget_absent_rivals(Instant::now());
        machines.warning()
    });
    let recorded = commit_as_leader(&inner.replicator, |store, _, _| {
        let may_change = store.node(node.as_str()).is_some_and(|node| {
            let message = &node.status.message;
            node.status.state == NodeState::Ready
                && (message.starts_with(WARNING) || message.is_empty() && warning.is_some())
        });
        let message = warning.as_deref().unwrap_or_default();
        Ok(((), if may_change { set_node_state(store, node, NodeState::Ready, message)? } else { Vec::new() }))
    });
    if let Err(error) = recorded.await {
        tracing::debug!(%error, "cannot record the warning about a node's clone until its next heartbeat");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node whose session comes from 192.0.2.1.
    struct Story(Machines, Instant);

    impl Story {
        fn begin() -> Self {
            let mut story = Self(Machines::default(), Instant::now());
            assert_eq!(story.0.judge(story.attempt("192.0.2.1", 0, None)), Verdict::Admit);
            story
        }

        fn attempt(&self, address: &str, second: u64, heard: Option<u64>) -> Attempt {
            let at = |second| self.1 + Duration::from_secs(second);
            let machine = Machine { hostname: "h".into(), address: address.into(), interfaces: BTreeSet::new() };
            let holder_heard_at = heard.map(at);
            Attempt { machine, at: at(second), was_refused: None, holder_heard_at, may_clone_take_over: false }
        }

        fn judge(&mut self, address: &str, second: u64, heard: Option<u64>) -> Verdict {
            self.0.judge(self.attempt(address, second, heard))
        }
    }

    #[test]
    fn a_rebooted_node_is_admitted_at_once_and_a_moved_one_when_its_session_is_silent() {
        let mut story = Story::begin();
        assert_eq!(story.judge("192.0.2.1", 2, Some(1)), Verdict::Admit);
        assert_eq!(story.judge("192.0.2.2", 4, Some(3)), Verdict::Wait);
        assert_eq!(story.judge("192.0.2.2", 9, Some(3)), Verdict::Wait);
        assert_eq!(story.0.warning(), None);
        assert_eq!(story.judge("192.0.2.2", 13, None), Verdict::Admit);
    }

    #[test]
    fn a_clone_is_named_and_stays_refused_while_the_original_restarts() {
        let mut story = Story::begin();
        assert_eq!(story.judge("192.0.2.2", 4, Some(3)), Verdict::Wait);
        assert_eq!(story.judge("192.0.2.2", 9, Some(8)), Verdict::Refuse { is_new: true });
        assert!(story.0.warning().unwrap().contains("h at 192.0.2.2 has the identity of h at 192.0.2.1"));
        assert_eq!(story.judge("192.0.2.2", 12, None), Verdict::Refuse { is_new: false });
        assert_eq!(story.judge("192.0.2.1", 13, None), Verdict::Admit);
        story.0.forget_absent_rivals(story.1 + Duration::from_secs(60));
        assert_eq!(story.0.warning(), None);
    }

    #[test]
    fn a_refused_clone_replaces_a_lost_node_when_that_is_safe_or_its_daemon_is_restarted() {
        for (was_refused, may_clone_take_over, is_admitted) in
            [(true, false, false), (true, true, true), (false, false, true)]
        {
            let mut story = Story::begin();
            let attempt = story.attempt("192.0.2.2", 9, None);
            let verdict = story.0.judge(Attempt { was_refused: Some(was_refused), may_clone_take_over, ..attempt });
            assert_eq!(verdict == Verdict::Admit, is_admitted);
        }
    }

    #[test]
    fn machines_behind_one_nat_are_told_apart() {
        let behind_nat = |last| Machine {
            hostname: "h".into(),
            address: "192.0.2.1".into(),
            interfaces: [IpAddr::from([10, 0, 0, last])].into(),
        };
        assert!(behind_nat(1).is(&behind_nat(1)) && !behind_nat(1).is(&behind_nat(2)));
    }
}
