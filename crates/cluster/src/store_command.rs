//! The commands that change the replicated store. Each command is one Raft log entry and is applied atomically.

pub use crate::stored_object::{Object, ObjectKey, ObjectKind};
use serde::{Deserialize, Serialize};
use skep_model::Timestamp;
use skep_model::stored::{Stored, UnknownFields};

/// Maximum number of writes in one command, as in Docker Swarm.
pub const WRITES_PER_COMMAND_MAX: usize = 200;

/// A write to one object in the store. The store sets the object's version and `updated_at` when it applies the write.
///
/// Do not add a third variant: because writes only put or remove whole objects, an older manager can apply changes that
/// it does not understand.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Write {
    /// Creates or replaces an object. `expected` is the version the writer saw; 0 means the object must not exist yet.
    Put {
        object: Object,
        expected: u64,
    },
    Remove {
        key: ObjectKey,
        expected: u64,
    },
}

/// The payload of one Raft entry, timestamped by the leader.
#[derive(Debug, Clone, PartialEq, Default, Stored)]
pub struct Command {
    /// A unique id, by which the store recognises a retried command and does not apply it twice.
    pub id: String,
    pub at: Timestamp,
    pub writes: Vec<Write>,
    /// Whether each write succeeds or fails on its own. If set, as for the planners' commands, a version conflict drops
    /// only that write. Otherwise, as for user requests, it rejects the whole command.
    pub independent: bool,
    pub unknown: UnknownFields,
}

impl Stored for Write {}

impl Write {
    /// Creates a write that stores `object`, provided that the stored object still has the version number found in
    /// `object`. Version 0 means that the object must not exist yet.
    pub fn put(object: Object) -> Self {
        let expected = object.version();
        Self::Put { object, expected }
    }

    /// Creates a write that removes `object`, provided that it has not changed.
    pub fn remove(object: &Object) -> Self {
        Self::Remove { key: object.key(), expected: object.version() }
    }

    /// Returns the key of the object that is written.
    pub fn key(&self) -> ObjectKey {
        match self {
            Self::Put { object, .. } => object.key(),
            Self::Remove { key, .. } => key.clone(),
        }
    }
}
