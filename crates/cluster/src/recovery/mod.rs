//! How a swarm goes on with new managers, after a restore or the loss of its quorum.

pub mod former_managers;
pub mod restored_managers;
