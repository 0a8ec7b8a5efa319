//! Turns requests from users and nodes into writes, or into errors with Docker's wording. Pure: the caller proposes the
//! writes.

mod background_job_writes;
mod cluster_settings;
mod forks;
mod network;
mod network_attachments;
mod node;
mod node_blocklist;
mod node_reports;
mod path_volumes;
mod secret;
mod secret_update;
mod service;
mod service_labels;
mod service_schedules;
mod service_templates;
mod service_validation;
mod stack_check;
#[cfg(test)]
mod stack_check_tests;
mod standbys;
mod volumes;

pub use background_job_writes::{put_internal_secret, update_registry_credentials, update_service_status};
pub use cluster_settings::{SwarmInitParams, bootstrap_swarm, update_cluster, validate_cluster_spec};
pub use forks::{copy_config_to_fork, copy_secret_to_fork, remove_next_fork_objects};
pub use network::{create_network, remove_network};
pub use network_attachments::replace_node_attachments;
pub use node::{
    LOSS_OF_QUORUM, admit_manager_to_raft, demote_other_managers, has_quorum, remaining_voters, remove_node,
    update_node,
};
pub use node_blocklist::{blocklist_removed_node, is_node_blocklisted};
pub use node_reports::{add_joining_node, mark_node_ready, record_peer_problems, record_task_statuses, set_node_state};
pub use secret::{create_config, create_secret, remove_config, remove_secret};
pub use secret_update::{update_config, update_secret};
pub(crate) use service::{change_service, find_service_to_update};
pub use service::{create_service, remove_service, run_job_now, update_service};
pub use service_schedules::cronjob_warnings;
pub use stack_check::{StackDraft, StackProblems, check_stack};
pub use standbys::{begin_failover, complete_failover, update_standby};
pub use volumes::{
    abandon_volume, advance_volume_move, record_backup, record_node_volumes, set_current_volume_copy, start_volume_move,
};

use crate::store::Store;
use skep_model::{Error, Result};

/// Builds an `InvalidArgument` error whose text includes the gRPC code, because Docker Swarm's errors do and scripts
/// match on it.
fn invalid_argument_error(text: impl std::fmt::Display) -> Error {
    Error::invalid(format!("rpc error: code = InvalidArgument desc = {text}"))
}

fn precondition_error(text: impl std::fmt::Display) -> Error {
    Error::invalid(format!("rpc error: code = FailedPrecondition desc = {text}"))
}

fn already_exists_error(text: impl std::fmt::Display) -> Error {
    Error::conflict(format!("rpc error: code = AlreadyExists desc = {text}"))
}

fn not_found_error(kind: &str, id: &str) -> Error {
    Error::not_found(format!("{kind} {id} not found"))
}

/// Checks that `given`, the object version that a client based its change on, equals the stored version `present`.
fn require_current_version(present: u64, given: u64) -> Result<()> {
    if present == given { Ok(()) } else { out_of_sequence_error() }
}

/// Checks that no user has changed a node or service since version `given`. Unlike [`require_current_version`], it
/// ignores the status updates that managers write to these objects.
fn require_current_spec_version(store: &Store, id: &str, present: u64, given: u64) -> Result<()> {
    let missed_nothing = given < present && store.is_spec_unchanged_since(id, given);
    if missed_nothing { Ok(()) } else { require_current_version(present, given) }
}

fn out_of_sequence_error() -> Result<()> {
    Err(Error::internal("rpc error: code = Unknown desc = update out of sequence"))
}

#[cfg(test)]
mod tests;
