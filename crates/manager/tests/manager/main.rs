//! Real managers on loopback. One program, as each takes long to link; `hostile` and `foreign_messages` count
//! resources and panics of their whole process, and so are programs of their own.

#![allow(clippy::unwrap_used, clippy::print_stdout, clippy::print_stderr)]

#[path = "../common/mod.rs"]
mod common;
mod external_ca;
mod failover;
mod kill;
mod locking;
mod replication;
mod swarm;
