//! Volume affinity: keeps each replica on the node that has its volumes.
//!
//! [`volume_records`] keeps the swarm's records of volumes up to date, [`placement`] uses those records to find the
//! node on which a task may run, and [`volume_moves`] moves volumes away from a node that their tasks must leave.
//! [`standbys`] creates and removes standbys, and [`standby_nodes`] chooses their nodes.

mod automatic_failover;
mod diagnostics;
mod disk_restore;
mod placement;
mod reuse_warnings;
mod standby_diagnostics;
mod standby_nodes;
mod standbys;
mod volume_moves;
mod volume_records;

pub use automatic_failover::{AutomaticFailover, decide_automatic_failover, run_obstacle};
pub(super) use diagnostics::explain_volume_problems;
pub(super) use disk_restore::follow_volumes_after_disk_restore;
pub(super) use placement::{
    VolumePlacement, decide_volume_placement, has_conflicting_volume_on_node, warn_of_other_user,
};
pub use reuse_warnings::volume_reuse_warnings;
pub use standby_nodes::standby_node_problem;
pub(super) use standbys::reconcile_standbys;
pub use volume_moves::drain_blocked_reason;
pub(crate) use volume_moves::manual_move_rejection_reason;
pub(super) use volume_moves::{
    VolumeMoveRequestOutcome, ensure_volume_move_started, move_volumes_for_constraints, reconcile_volume_moves,
};
pub use volume_records::create_missing_volume_records;
pub(super) use volume_records::{
    bind_task_to_volume_copies, preferred_scale_up_slots, record_service_volumes, relink_volumes_of_rejoined_nodes,
    update_volume_records_of_nodes, uses_superseded_volume_copy,
};
