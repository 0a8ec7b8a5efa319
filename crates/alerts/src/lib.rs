//! Alerts: finds the swarm's problems, and reports them to a webhook. The rules that need only the store are in
//! `skep_cluster::alerts`.

pub mod disks;
pub mod notifications;
mod observation;
pub mod outages;
pub mod records;
pub mod settings;

pub use observation::observe;
