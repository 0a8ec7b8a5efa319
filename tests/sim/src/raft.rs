//! A mock of Raft: one committed log, a leader with an uncommitted tail, lagging followers, elections, and deposed
//! leaders that have not noticed yet.

use crate::dice::Dice;
use skep_cluster::Command;
use skep_cluster::store::{ApplyOutcome, CommandRejection, Store};
use skep_model::task::TaskStatus;
use std::sync::Arc;

/// The source of a proposal, which waits for its result.
#[derive(Debug, Clone)]
pub enum Origin {
    Plan,
    /// A node's reports; the node's number and how often this was tried.
    Status {
        node: usize,
        updates: Vec<(String, TaskStatus)>,
        attempts: u32,
    },
    /// A node state change that the dispatcher observed.
    Fact,
    /// A user's request by its number.
    User(usize),
}

pub struct Proposal {
    pub command: Arc<Command>,
    pub origin: Origin,
    pub manager: usize,
    proposed_at_ms: u64,
    commit_at_ms: u64,
    /// Whether the entry has reached another manager that could become the next leader.
    replicated: bool,
}

pub struct Committed {
    pub manager: usize,
    pub command: Arc<Command>,
    pub origin: Origin,
    pub result: Result<ApplyOutcome, CommandRejection>,
}

pub struct Raft {
    /// The committed commands; the entry at position p has index p + 1.
    pub log: Vec<Arc<Command>>,
    /// The store that results from the log, without any fault in between.
    pub truth: Store,
    pub leader: Option<usize>,
    pub term: u64,
    tail: Vec<Proposal>,
    quorum_lost_at_ms: Option<u64>,
    election_at_ms: u64,
    dice: Dice,
    /// Maximum time until an entry is committed.
    pub commit_max_ms: u64,
}

const ELECTION_MIN_MS: u64 = 1_000;
const ELECTION_MAX_MS: u64 = 4_000;

impl Raft {
    pub fn new(seed: u64) -> Self {
        Self {
            log: Vec::new(),
            truth: Store::default(),
            leader: None,
            term: 0,
            tail: Vec::new(),
            quorum_lost_at_ms: None,
            election_at_ms: 0,
            dice: Dice::new(seed, "raft"),
            commit_max_ms: 500,
        }
    }

    /// Proposes a command. It is dropped if `manager` is not actually the leader.
    pub fn propose(&mut self, now_ms: u64, manager: usize, command: Command, origin: Origin) {
        if self.leader != Some(manager) {
            return;
        }
        let commit_at_ms = now_ms + self.dice.between(1, self.commit_max_ms);
        let command = Arc::new(command);
        self.tail.push(Proposal { command, origin, manager, proposed_at_ms: now_ms, commit_at_ms, replicated: false });
    }

    /// Returns whether entries from before `led_since_ms` are still unapplied. A new leader does not plan until they
    /// are applied.
    pub fn is_catching_up(&self, led_since_ms: u64) -> bool {
        self.tail.iter().any(|proposal| proposal.proposed_at_ms < led_since_ms)
    }

    /// Advances Raft to `now_ms`. `reaches[m]` says whether manager `m` is up and can reach a quorum.
    pub fn tick(&mut self, now_ms: u64, reaches: &[bool]) -> Vec<Committed> {
        match self.leader {
            Some(leader) if reaches[leader] => {
                self.quorum_lost_at_ms = None;
                self.commit(now_ms)
            }
            Some(_) => {
                let since = *self.quorum_lost_at_ms.get_or_insert(now_ms);
                if now_ms - since >= ELECTION_MIN_MS { self.depose(now_ms) } else { Vec::new() }
            }
            None => {
                self.elect(now_ms, reaches);
                Vec::new()
            }
        }
    }

    fn commit(&mut self, now_ms: u64) -> Vec<Committed> {
        self.tail.iter_mut().for_each(|proposal| proposal.replicated = true);
        let ready = self.tail.iter().take_while(|proposal| proposal.commit_at_ms <= now_ms).count();
        let proposals: Vec<Proposal> = self.tail.drain(..ready).collect();
        proposals.into_iter().map(|proposal| self.append(proposal)).collect()
    }

    fn append(&mut self, proposal: Proposal) -> Committed {
        let Proposal { command, origin, manager, .. } = proposal;
        self.log.push(Arc::clone(&command));
        let result = self.truth.apply(self.log.len() as u64, &command);
        Committed { manager, command, origin, result }
    }

    /// Removes the leader. A prefix of its uncommitted tail may have reached the next leader.
    fn depose(&mut self, now_ms: u64) -> Vec<Committed> {
        self.leader = None;
        self.quorum_lost_at_ms = None;
        self.election_at_ms = now_ms + self.dice.between(ELECTION_MIN_MS, ELECTION_MAX_MS);
        let tail = std::mem::take(&mut self.tail);
        let replicated = tail.iter().take_while(|proposal| proposal.replicated).count();
        let kept = self.dice.below(replicated + 1);
        let survivors: Vec<Proposal> = tail.into_iter().take(kept).collect();
        survivors.into_iter().map(|proposal| self.append(proposal)).collect()
    }

    fn elect(&mut self, now_ms: u64, reaches: &[bool]) {
        if now_ms < self.election_at_ms {
            return;
        }
        let able: Vec<usize> = (0..reaches.len()).filter(|manager| reaches[*manager]).collect();
        if let Some(winner) = self.dice.pick(&able) {
            self.leader = Some(*winner);
            self.term += 1;
        }
    }

    /// Goes on from a restored store, at an index above all earlier ones. The log so far no longer leads to the store.
    pub fn restart_from(&mut self, mut store: Store) {
        store.advance_applied_index(self.log.len() as u64);
        self.truth = store;
        self.tail.clear();
        self.leader = None;
        self.quorum_lost_at_ms = None;
    }

    /// Gives up the leader as if it had crashed.
    pub fn shake(&mut self, now_ms: u64) -> Vec<Committed> {
        if self.leader.is_some() { self.depose(now_ms) } else { Vec::new() }
    }
}
