//! Commands: each is one Raft entry and one atomic change.

pub use crate::object::{Key, Kind, Object};
use serde::{Deserialize, Serialize};
use skep_model::Timestamp;
use skep_model::stored::{Stored, Unknown};

/// Writes in one command at most, as in the reference.
pub const WRITES_PER_COMMAND_MAX: usize = 200;

/// One change. The version of a put object and its `updated_at` are set by `apply`.
///
/// There will be no third variant: with whole objects, a manager can apply a change that it does not understand.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Write {
    /// `expected`: the version the writer saw; 0 means the object must not exist yet.
    Put {
        object: Object,
        expected: u64,
    },
    Remove {
        key: Key,
        expected: u64,
    },
}

/// One Raft entry. Time is stamped by the leader.
#[derive(Debug, Clone, PartialEq, Default, Stored)]
pub struct Command {
    /// Unique; a command that was applied already is answered, not repeated.
    pub id: String,
    pub at: Timestamp,
    pub writes: Vec<Write>,
    /// A failed version check drops only its own write (planners), not the whole command (users).
    pub independent: bool,
    pub unknown: Unknown,
}

impl Stored for Write {}

impl Write {
    /// Puts an object over the version it carries; 0 creates it.
    pub fn put(object: Object) -> Self {
        let expected = object.version();
        Self::Put { object, expected }
    }

    /// The object this changes.
    pub fn key(&self) -> Key {
        match self {
            Self::Put { object, .. } => object.key(),
            Self::Remove { key, .. } => key.clone(),
        }
    }
}
