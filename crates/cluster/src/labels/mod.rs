//! Parses the `skep.*` labels of services and of the swarm. `skep_settings` has the table of the settings.

pub(crate) mod autoscaling;
pub(crate) mod forks;
pub(crate) mod lookup;
pub mod proxy;
pub mod references;
pub(crate) mod request_watch;
pub(crate) mod routes;
pub mod service;
pub mod standbys;
