//! Keeps the right number of tasks for replicated and global services.

pub(super) mod global;
pub(super) mod replicated;
