//! Deliberate bugs that the simulation injects to check that it detects them. Not part of the product.

use crate::random_ids::RandomIdSource;
use skep_cluster::Command;
use skep_cluster::id_source::IdSource;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

/// An injected bug that is intermittent triggers once in this many opportunities.
const STRIKES_EVERY: u32 = 200;

/// The number of the injected bug, or `u8::MAX` for none.
static PLANTED: AtomicU8 = AtomicU8::new(u8::MAX);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum InjectedBug {
    /// Injected bug: the Raft log acknowledges entries before they are durable.
    AnswerEarly,
    /// Injected bug: a Raft vote is not persisted.
    ForgetVote,
    /// Injected bug: a command forwarded to the leader gets a new id on each retry, so that it can be applied twice.
    ForgetIds,
    /// Injected bug: a manager occasionally skips a committed Raft entry.
    SkipEntry,
    /// Injected bug: the content of a Raft snapshot from another manager is ignored.
    IgnoreSnapshot,
}

impl InjectedBug {
    pub const ALL: [Self; 5] =
        [Self::AnswerEarly, Self::ForgetVote, Self::ForgetIds, Self::SkipEntry, Self::IgnoreSnapshot];

    /// Enables the bug in this process.
    pub fn enable(self) {
        PLANTED.store(self as u8, Ordering::Relaxed);
    }

    pub(crate) fn is_enabled(self) -> bool {
        PLANTED.load(Ordering::Relaxed) == self as u8
    }

    /// Whether the bug is enabled and triggers this time.
    pub(crate) fn should_trigger(self) -> bool {
        self.is_enabled() && rand::random_ratio(1, STRIKES_EVERY)
    }

    /// Returns the command to forward to the leader. If the injected bug `ForgetIds` is enabled, the command gets a new
    /// id, so that a retry is not recognised as a duplicate.
    pub(crate) fn inject_new_command_id_bug(command: &Arc<Command>) -> Arc<Command> {
        if !Self::ForgetIds.is_enabled() {
            return command.clone();
        }
        Arc::new(Command { id: RandomIdSource.next_object_id(), ..Command::clone(command) })
    }
}
