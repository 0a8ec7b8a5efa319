//! The deterministic core of the swarm: the replicated state ([`store`]), the writes for users' requests ([`edit`]),
//! the planners that decide what changes next ([`plan`]), and each node's assignments ([`assign`]).
//!
//! Invariants: no IO, no clock, no randomness, no hash maps; the same commands in the same order give the same bytes on
//! every manager.

pub mod assign;
pub mod audience;
pub mod backups;
pub mod command;
pub mod edit;
pub mod https;
pub mod ids;
mod job_runs;
pub mod labels;
pub mod levels;
mod object;
mod overlay;
pub mod plan;
mod previous_versions;
pub mod store;

#[cfg(test)]
mod testing;
#[cfg(test)]
mod testing_volumes;
pub mod timetable;
pub mod volumes;

pub use command::{Command, Object, Write};
pub use store::Store;
