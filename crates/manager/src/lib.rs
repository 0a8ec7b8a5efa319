//! The manager runtime around `skep_cluster`: replicates its commands through Raft, runs its planners on the leader,
//! dispatches assignments and issues certificates.
//!
//! Each manager spawns openraft's core, the flush thread of the log, the leader loop, the dispatcher loop, the
//! listener, and a task per open agent stream. If a loop dies, the manager stops ([`Manager::wait_for_failure`]). Only
//! the raft module proposes commands, and only committed commands change the store. This crate never touches containers
//! or the network of this node.

mod adaptive_chunk_size;
mod admission_control;
mod autolock;
mod blocking_work;
#[cfg(skep_simulated)]
mod bug_injection;
mod ca;
mod config;
pub mod control;
mod dispatcher;
mod event_log;
mod grpc_server;
mod grpc_status;
mod incoming_grpc_peer;
mod leader_loop;
mod manager;
#[cfg(test)]
mod member_tests;
mod new_swarm;
mod node_name;
#[cfg(test)]
mod partition_tests;
mod raft;
mod raft_member_reconciler;
mod random_ids;
mod recovery;
mod store_handle;
pub mod timing_metrics;

#[cfg(skep_simulated)]
pub use bug_injection::InjectedBug;
pub use config::{ManagerConfig, SwarmInitOptions};
pub use control::{
    ControlApi, CredentialsToRotate, JoinTokens, RebalanceReport, ServiceDiagnosis, TaskDiagnosis, TaskMove,
};
pub use control::{
    VolumeBackupPlan, backup_plan, labels_without_effect, parse_tag_poll_interval, service_https_routes, volumes,
};
pub use manager::Manager;
pub use raft::{DumpSummary, RaftStatusSummary, ReadFreshness};
