//! Turns requests from users and nodes into writes, or into errors with Docker's wording. Pure: the caller proposes the
//! writes.

mod attachments;
mod cluster;
mod lock_out;
mod network;
mod node;
mod node_reports;
mod secret;
mod secret_update;
mod service;
mod service_check;
mod service_labels;
mod service_schedules;
mod upkeep;
mod volumes;

pub use attachments::set_attachments;
pub use cluster::{Bootstrap, bootstrap, check_spec, update_cluster};
pub use lock_out::{is_locked_out, lock_out};
pub use network::{create_network, remove_network};
pub use node::{admit_manager, demote_others, has_quorum, remove_node, update_node};
pub use node_reports::{join_node, node_ready, node_state, task_status};
pub use secret::{create_config, create_secret, remove_config, remove_secret};
pub use secret_update::{update_config, update_secret};
pub use service::{create_service, remove_service, run_job, update_service};
pub use service_schedules::cronjob_warnings;
pub use upkeep::{note_service, put_own_secret, renew_login};
pub use volumes::{abandon_volume, advance_move, move_volume, node_volumes, note_backup, use_copy};

use crate::store::Store;
use skep_model::{Error, Result};

/// Builds an `InvalidArgument` error whose text includes the gRPC code, because Docker Swarm's errors do and scripts
/// match on it.
fn invalid(text: impl std::fmt::Display) -> Error {
    Error::invalid(format!("rpc error: code = InvalidArgument desc = {text}"))
}

fn precondition_error(text: impl std::fmt::Display) -> Error {
    Error::invalid(format!("rpc error: code = FailedPrecondition desc = {text}"))
}

fn already_exists_error(text: impl std::fmt::Display) -> Error {
    Error::conflict(format!("rpc error: code = AlreadyExists desc = {text}"))
}

fn not_found(kind: &str, id: &str) -> Error {
    Error::not_found(format!("{kind} {id} not found"))
}

/// Checks that the version a change is based on is the current one.
fn check_version(present: u64, given: u64) -> Result<()> {
    if present == given { Ok(()) } else { out_of_sequence() }
}

/// Checks that no user has changed a node or service since version `given`. Unlike [`check_version`], it ignores the
/// status updates that managers write to these objects.
fn check_spec_version(store: &Store, id: &str, present: u64, given: u64) -> Result<()> {
    let missed_nothing = given < present && store.is_spec_unchanged_since(id, given);
    if missed_nothing { Ok(()) } else { check_version(present, given) }
}

fn out_of_sequence() -> Result<()> {
    Err(Error::internal("rpc error: code = Unknown desc = update out of sequence"))
}

#[cfg(test)]
mod tests;
