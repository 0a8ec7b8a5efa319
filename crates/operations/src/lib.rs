//! Swarm operations that both the API, for a user, and the leader's background jobs perform: choosing the build of an
//! image that a service runs, sending requests to other nodes, and describing volume backups.

pub mod backup;
pub mod node_client;
pub mod pin;
