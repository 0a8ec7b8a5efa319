//! The lease process, which keeps a task from writing after an automatic failover has replaced it.
//!
//! It holds the leases of this node's tasks, and renews those of the nodes whose standbys this node keeps. It outlives
//! the daemon, so that a restart or an upgrade lets no lease expire. The rules are in [`skep_model::lease`].

mod confinement;
pub mod control;
mod leases;
mod messages;
mod process;
pub mod renewal;

pub use process::main;
