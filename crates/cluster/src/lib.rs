//! The deterministic brain of the swarm: what is ([`store`]), what a user's request
//! turns into ([`edit`]), what should change next ([`plan`]), and what each node must
//! be told ([`assign`]).
//!
//! Invariants: no IO, no clock, no randomness, no hash maps; the same commands in the
//! same order give the same bytes on every manager.

pub mod assign;
pub mod audience;
pub mod backups;
pub mod command;
pub mod edit;
mod former;
pub mod https;
pub mod ids;
pub mod labels;
pub mod levels;
mod object;
mod overlay;
pub mod plan;
mod runs;
pub mod store;

#[cfg(test)]
mod testing;
#[cfg(test)]
mod testing_volumes;
pub mod timetable;
pub mod volumes;

pub use command::{Command, Object, Write};
pub use store::Store;
