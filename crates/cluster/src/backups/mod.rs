//! What the store says about backups. `skep_backup` makes them.

pub mod swarm_plan;
pub mod unfinished_restore;
pub mod volume_plan;
