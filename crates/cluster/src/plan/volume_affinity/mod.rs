//! Volume affinity: keeps each slot on the node that has its volumes.
//!
//! [`record`] keeps the swarm's records of volumes up to date, [`placement`] finds the node on which a task may run by
//! those records, and [`relocate`] moves volumes away from a node that their tasks must leave.

mod diagnostics;
mod placement;
mod record;
mod relocate;
mod takeover;

pub(super) use diagnostics::explain_volume_problems;
pub(super) use placement::{VolumePlacement, must_avoid_node, volume_placement};
pub use record::adopt_volumes;
pub(super) use record::{
    claim, of_service, preferred_slots, reattach_records, update_node_records, uses_superseded_copy,
};
pub use relocate::drain_obstacle;
pub(crate) use relocate::refusal;
pub(super) use relocate::{RelocationOutcome, reconcile_moves, relocate, relocate_for_constraint};
pub use takeover::takeover_warnings;
