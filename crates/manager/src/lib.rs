//! The manager runtime around `skep_cluster`: replicates its commands through Raft, runs its planners on the leader,
//! dispatches assignments and issues certificates.
//!
//! Spawns per manager: openraft's core, the flush thread of the log, the leader loop, the dispatcher loop, the
//! listener, and a task per open agent stream. If a loop dies, the manager stops ([`Manager::failed`]). Only [`raft`]
//! proposes; only committed commands change the store. Never touches containers or the network of this node.

mod access;
mod admission;
mod autolock;
mod backup;
mod blocking;
mod ca;
mod caller;
mod chunk_size;
mod clock_skew;
mod config;
pub mod control;
mod dispatch;
mod event_log;
mod external_ca;
mod grpc_status;
mod ids;
mod leader;
mod manager;
mod member_reconciler;
#[cfg(test)]
mod member_tests;
mod new_swarm;
mod node_name;
mod own_certificate;
#[cfg(test)]
mod partition_tests;
mod raft;
mod restore;
mod root_certificate;
mod rotation;
#[cfg(skep_simulated)]
mod sabotage;
mod server;
mod store_handle;
pub mod timings;

pub use config::{ManagerConfig, SwarmInit};
pub use control::{BackupPlan, backup_plan, follow_period, labels_without_effect, routes, volumes};
pub use control::{Control, JoinTokens, Move, Moves, RotateFlags, TaskReason, Why};
pub use manager::Manager;
pub use raft::{DumpSummary, RaftState};
#[cfg(skep_simulated)]
pub use sabotage::Sabotage;
