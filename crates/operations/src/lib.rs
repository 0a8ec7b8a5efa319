//! Swarm operations that are shared by the API handlers and the leader's background jobs: choosing which node-built
//! image a service runs, sending requests to other nodes, describing volume backups, storing releases, alerts, and the
//! state of HTTPS certificates.

pub mod access_authority;
pub mod alerts;
pub mod backup;
pub mod certificates;
pub mod mirror_relay;
pub mod node_built_images;
pub mod node_client;
pub mod releases;
