//! The domain types (containers, networks, services, tasks, nodes) and their legal state transitions.
//!
//! Invariants: nothing here does IO, reads a clock or draws a random number; time and ids are always arguments. Every
//! crate may use this one.

// Lets derived code refer to `skep_model` from inside this crate too.
extern crate self as skep_model;

pub mod cluster;
pub mod container;
pub mod error;
pub mod hash;
pub mod host_access;
pub mod https;
pub mod id;
pub mod ignore;
pub mod image;
pub mod inventory;
pub mod level;
pub mod net_trace;
pub mod netstate;
pub mod network;
pub mod node;
pub mod pattern;
pub mod resolv_conf;
pub mod schedule;
pub mod secret;
pub mod service;
pub mod shim;
pub mod stored;
pub mod syslog;
pub mod task;
pub mod time;
pub mod validate;
pub mod volume;
pub mod volume_mounts;

pub use error::{Error, ErrorKind, Result};
pub use time::Timestamp;
