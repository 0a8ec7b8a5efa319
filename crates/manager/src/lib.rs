//! The manager runtime around `skep_cluster`: replicates its commands through Raft, runs its planners on the leader,
//! dispatches assignments and issues certificates.
//!
//! Spawns per manager: openraft's core, the flush thread of the log, the leader loop, the dispatcher loop, the
//! listener, and a task per open agent stream. If a loop dies, the manager stops ([`Manager::failed`]). Only [`raft`]
//! proposes; only committed commands change the store. Never touches containers or the network of this node.

mod admission;
mod autolock;
mod blocking;
mod ca;
mod caller;
mod chunk_size;
mod config;
pub mod control;
mod dispatch;
mod event_log;
mod grpc_status;
mod ids;
mod leader;
mod listener;
mod manager;
mod member_reconciler;
#[cfg(test)]
mod member_tests;
mod new_swarm;
mod node_name;
#[cfg(test)]
mod partition_tests;
mod raft;
mod recovery;
#[cfg(skep_simulated)]
mod sabotage;
mod store_handle;
pub mod timings;

pub use config::{ManagerConfig, SwarmInit};
pub use control::{BackupPlan, backup_plan, follow_period, labels_without_effect, routes, volumes};
pub use control::{Control, JoinTokens, Move, Moves, RotateFlags, TaskReason, Why};
pub use manager::Manager;
pub use raft::{DumpSummary, RaftState};
#[cfg(skep_simulated)]
pub use sabotage::Sabotage;
