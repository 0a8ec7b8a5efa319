//! The simulated network between nodes and managers, which delays, drops, duplicates, reorders and partitions messages.

use crate::dice::Dice;
use skep_cluster::node_assignments::Assignments;
use skep_model::task::{TaskState, TaskStatus};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Host {
    Manager(usize),
    Node(usize),
}

#[derive(Debug, Clone)]
pub enum Body {
    /// A node opens a session.
    Register,
    /// The node is alive and has the assignment set of this generation.
    Heartbeat {
        generation: u64,
    },
    Status {
        updates: Vec<(String, TaskStatus)>,
    },
    /// The session is open.
    Registered,
    /// The manager has no session with the node.
    Unknown,
    NotLeader {
        hint: Option<usize>,
    },
    Assign {
        generation: u64,
        set: Arc<Assignments>,
    },
    /// These reports are stored.
    Stored {
        reports: Vec<(String, TaskState)>,
    },
}

#[derive(Debug, Clone)]
pub struct Envelope {
    pub from: Host,
    pub to: Host,
    pub body: Body,
}

pub struct Net {
    /// Messages in flight, ordered by arrival time and then by send order.
    queue: BTreeMap<(u64, u64), Envelope>,
    sent: u64,
    dice: Dice,
    /// One-way cuts.
    blocked: BTreeSet<(Host, Host)>,
    pub loss_per_mille: u32,
    pub duplicate_per_mille: u32,
    pub delay_max_ms: u64,
}

impl Net {
    pub fn new(seed: u64) -> Self {
        Self {
            queue: BTreeMap::new(),
            sent: 0,
            dice: Dice::new(seed, "net"),
            blocked: BTreeSet::new(),
            loss_per_mille: 0,
            duplicate_per_mille: 0,
            delay_max_ms: 0,
        }
    }

    pub fn send(&mut self, now_ms: u64, from: Host, to: Host, body: Body) {
        if self.dice.chance(self.duplicate_per_mille) {
            self.queue_one(now_ms, from, to, body.clone());
        }
        if !self.dice.chance(self.loss_per_mille) {
            self.queue_one(now_ms, from, to, body);
        }
    }

    fn queue_one(&mut self, now_ms: u64, from: Host, to: Host, body: Body) {
        let delay = 1 + self.dice.between(0, self.delay_max_ms);
        self.sent += 1;
        self.queue.insert((now_ms + delay, self.sent), Envelope { from, to, body });
    }

    /// Takes the messages that have arrived by now, and drops those on cut links.
    pub fn due(&mut self, now_ms: u64) -> Vec<Envelope> {
        let later = self.queue.split_off(&(now_ms + 1, 0));
        let arrived = std::mem::replace(&mut self.queue, later);
        arrived.into_values().filter(|envelope| !self.blocked.contains(&(envelope.from, envelope.to))).collect()
    }

    /// Drops the messages that are on their way from or to a host.
    pub fn close_connections(&mut self, host: Host) {
        self.queue.retain(|_, envelope| envelope.from != host && envelope.to != host);
    }

    pub fn block(&mut self, from: Host, to: Host) {
        self.blocked.insert((from, to));
    }

    /// Removes every cut that touches a host.
    pub fn unblock(&mut self, host: Host) {
        self.blocked.retain(|(from, to)| *from != host && *to != host);
    }

    pub fn heal(&mut self) {
        self.blocked.clear();
        self.loss_per_mille = 0;
        self.duplicate_per_mille = 0;
    }

    /// Returns whether messages can pass in both directions.
    pub fn connected(&self, a: Host, b: Host) -> bool {
        a == b || !(self.blocked.contains(&(a, b)) || self.blocked.contains(&(b, a)))
    }
}
