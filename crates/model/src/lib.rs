//! The domain types (containers, networks, services, tasks, nodes) and their legal state transitions.
//!
//! Invariants: nothing here does IO, reads a clock or draws a random number; time and ids are always arguments. Every
//! crate may use this one.

// Lets derived code refer to `skep_model` from inside this crate too.
extern crate self as skep_model;

pub mod access;
pub mod access_log;
pub mod address_records;
pub mod alerts;
pub mod autoscaling;
pub mod backup_status;
pub mod bind_mounts;
pub mod certificate_orders;
pub mod cluster;
pub mod container;
pub mod dockerignore;
pub mod error;
pub mod feature_level;
pub mod fnv_hash;
pub mod fork;
pub mod glob;
pub mod history;
pub mod host_privileges;
pub mod https_routing;
pub mod id;
pub mod image;
pub mod job_records;
pub mod job_schedule;
pub mod lease;
pub mod name_validation;
pub mod network;
pub mod network_state;
pub mod node;
pub mod node_images_and_volumes;
pub mod node_link;
pub mod operation;
pub mod packet_path_trace;
pub mod project_paths;
pub mod release;
pub mod request_watch;
pub mod resolv_conf;
pub mod rollback;
pub mod route_labels;
pub mod route_settings;
pub mod secret;
pub mod service;
pub mod shim_protocol;
pub mod stack;
pub mod standby;
pub mod stored;
pub mod syslog;
pub mod task;
pub mod task_bind_mounts;
pub mod task_template;
pub mod time;
pub mod tunnel_problem;
pub mod volume;
pub mod volume_mirror;
pub mod volume_mounts;
pub mod xattr_names;

pub use error::{Error, ErrorKind, Result};
pub use time::Timestamp;
