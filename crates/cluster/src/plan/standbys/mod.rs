//! Standbys of volumes: which exist, on which nodes, and when the swarm fails over to one.

pub(super) mod automatic_failover;
pub(super) mod placement;
pub(super) mod reconcile;

#[cfg(test)]
mod tests;
