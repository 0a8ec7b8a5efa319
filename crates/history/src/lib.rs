//! What nodes remember outside the Raft log: the usage of services and nodes, the timelines of stacks, and the removal of
//! both with their owner.
//!
//! The logs of ended tasks belong to the engine. Only their removal is decided here.

pub mod cleanup;
pub mod timeline;
pub mod usage;
