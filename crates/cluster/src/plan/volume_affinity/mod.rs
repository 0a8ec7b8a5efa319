//! Volume affinity: keeps each slot on the node that has its volumes.
//!
//! [`record`] keeps the swarm's records of volumes up to date, [`choose`] finds the node on which a task may run by
//! those records, and [`relocate`] moves volumes away from a node that their tasks must leave.

mod advice;
mod choose;
mod record;
mod relocate;
mod takeover;

pub(super) use advice::advice;
pub(super) use choose::{VolumePlacement, home, is_unusable};
pub use record::adopt_volumes;
pub(super) use record::{claim, of_nodes, of_service, preferred_slots, reattach, uses_superseded_copy};
pub use relocate::drain_obstacle;
pub(crate) use relocate::refusal;
pub(super) use relocate::{Relocation, follow_constraint, reconcile_moves, relocate};
pub use takeover::takeover_warnings;
