//! Reacts to changes of nodes: their roles, and the tasks that they can no longer run.

pub(super) mod eviction;
pub(super) mod roles;
pub(super) mod stranded_tasks;

#[cfg(test)]
mod stranded_tests;
