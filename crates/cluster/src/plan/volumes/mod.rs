//! Volume affinity: keeps each replica on the node that has its volumes.
//!
//! [`records`] keeps the swarm's records of volumes up to date, [`placement`] uses those records to find the
//! node on which a task may run, and [`moves`] moves volumes away from a node that their tasks must leave.

mod disk_restore;
pub(super) mod move_targets;
mod moves;
pub(super) mod placement;
mod records;

pub(super) use disk_restore::follow_volumes_after_disk_restore;
pub(crate) use move_targets::reason_to_abandon_move;
pub use move_targets::tasks_after_move;
pub(super) use move_targets::{tasks_on_the_move, tasks_stopped_for_restores};
pub use moves::drain_blocked_reason;
pub(crate) use moves::manual_move_rejection_reason;
pub(super) use moves::{
    VolumeMoveRequestOutcome, ensure_volume_move_started, move_volumes_for_constraints, reconcile_volume_moves,
    volumes_on_excluded_node,
};
pub(super) use placement::{
    VolumePlacement, decide_volume_placement, has_conflicting_volume_on_node, warn_of_other_user,
};
pub use records::create_missing_volume_records;
pub(super) use records::{
    bind_task_to_volume_copies, preferred_scale_up_slots, record_service_volumes, relink_volumes_of_rejoined_nodes,
    update_volume_records_of_nodes, uses_superseded_volume_copy,
};

#[cfg(test)]
mod current_copy_tests;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod writers_tests;
