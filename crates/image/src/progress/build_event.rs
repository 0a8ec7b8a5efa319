//! Structured build events, for clients that display concurrent steps.

use skep_model::Timestamp;

/// An event of one build step. Steps are numbered from 1 within their build.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BuildEvent {
    Started {
        step: u32,
        name: String,
        at: Timestamp,
    },
    /// Output of the step's command, or a message from the builder.
    Log {
        step: u32,
        is_error: bool,
        data: Vec<u8>,
        at: Timestamp,
    },
    /// Progress of a network transfer. A `total` of 0 means unknown.
    Transfer {
        step: u32,
        id: String,
        what: String,
        current: u64,
        total: u64,
        at: Timestamp,
    },
    /// The step has finished. `error` is empty on success.
    Finished {
        step: u32,
        cached: bool,
        error: String,
        at: Timestamp,
    },
}
