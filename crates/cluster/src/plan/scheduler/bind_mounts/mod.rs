//! Places tasks by their bind mounts; see [`crate::bind_mounts`].

mod after_restore;
#[cfg(test)]
mod failed_update_tests;
mod homes;
mod moves;
mod placement;
#[cfg(test)]
mod tests;

pub(crate) use after_restore::find_stale_directory;
pub(in crate::plan) use homes::{explain_bind_mounts, record_bind_mount_homes};
pub(in crate::plan) use moves::follow_move_of_removed_service;
pub(super) use placement::{BindMountPlacement, decide_bind_mount_placement};
