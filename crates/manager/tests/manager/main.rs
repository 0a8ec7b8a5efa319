//! Tests of real managers on loopback. They share one binary because linking is slow; `hostile` and `foreign_messages`
//! are separate because they count the resources and panics of their whole process.

#![allow(clippy::unwrap_used, clippy::print_stdout, clippy::print_stderr)]

#[path = "../common/mod.rs"]
mod common;
mod external_ca;
mod failover;
mod kill;
mod locking;
mod replication;
mod swarm;
