//! The leader's part in copying volumes between nodes: standbys, failover and moves. `skep_cluster` decides what is
//! copied where, and the nodes' engines send the blocks.

mod kept_bind_mounts;
mod mirror;
pub mod mirror_relay;
mod older_nodes;
mod stale_volume_copies;
pub mod standbys;
mod target_checks;
mod volume_moves;

pub use kept_bind_mounts::check_kept_bind_mounts;
pub use stale_volume_copies::update_volume_stale_flag;
pub use target_checks::check_target_of_restore;
pub use volume_moves::run_move_phase;
