//! What nodes remember outside the Raft log: the usage of services and nodes, and its removal with their service.
//!
//! The logs of ended tasks belong to the engine. Only their removal is decided here.

pub mod cleanup;
pub mod usage;
