//! What is backed up. `service` and `swarm` each implement [`crate::driver::Source`].

mod replica;
pub(crate) mod service;
pub(crate) mod swarm;
