//! The deterministic core of the swarm: the replicated state ([`store`]), the writes for users' requests ([`edit`]),
//! the planners that decide what changes next ([`plan`]), and each node's assignments ([`node_assignments`]).
//!
//! This crate uses no I/O, clock, randomness or hash maps, so that the same commands in the same order give the same
//! bytes on every manager.

pub mod access;
pub mod affected_nodes;
pub mod alerts;
pub mod autoscaling;
pub mod backups;
mod bind_mount_moves;
pub mod bind_mounts;
mod cluster_object;
pub mod edit;
pub mod forks;
pub mod history;
pub mod id_source;
pub mod job_records;
mod job_runs;
pub mod labels;
pub mod node_assignments;
pub mod node_link;
pub mod node_status;
pub mod operations;
mod overlay_network;
pub mod pending_updates;
mod placement_constraint;
pub mod plan;
pub mod recovery;
pub mod releases;
pub mod request_watch;
pub mod rollback;
pub mod routes;
mod secret_config_history;
pub mod standbys;
mod static_addresses;
pub mod store;
pub mod store_command;
mod stored_object;
pub mod variables;
pub mod version_compatibility;

pub mod cron_schedule;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
#[cfg(test)]
mod testing;
// Clippy treats only `cfg(test)` as test code, so the fuzzer declares the tests' helpers separately.
#[cfg(all(fuzzing, not(test)))]
#[allow(dead_code, reason = "the fuzzer uses a part of them")]
mod testing;
#[cfg(test)]
mod volume_test_helpers;
#[cfg(all(fuzzing, not(test)))]
#[allow(dead_code, reason = "the fuzzer uses a part of them")]
mod volume_test_helpers;
pub mod volumes;

pub use store::Store;
pub use store_command::{Command, Object, Write};
