//! The single-node engine: images, containers, builds, volumes and local networks of
//! this machine, with or without a swarm.
//!
//! Owns everything below the data root and the exec root. Spawns one shim process per
//! running container or exec ([`skep_model::shim`]), and per container one task that
//! waits for its shim. Knows no HTTP and no swarm; reaches the network only through
//! [`Netd`].
//!
//! # Layers
//! From the top down; no module uses one above it.
//!
//! 1. `engine`: the public [`Engine`]. Wires the parts, orders the recovery at a start, and runs each verb to its end.
//! 2. [`build`] and `plugin_manager` run containers; `image_usage` keeps the images of containers from removal.
//! 3. [`container`]: the registry and the life cycle, and beside them execs, archives, logs and stdio.
//! 4. [`image`] and [`rootfs`], [`network`], [`volume`]. They learn of containers only from their arguments
//!    (`InUse`, `FindContainer`, `VolumeUsers`).
//! 5. [`plugin`]: the protocol, and the records of installed plugins, which is all that volumes need of them.
//! 6. `shared` ([`config`], `paths`, [`events`], `tasks`), `id`, `patient`, `state_file`, `folders` and [`sys`].

pub mod build;
pub mod config;
pub mod container;
pub mod emulators;
mod engine;
pub mod events;
mod folders;
#[cfg(fuzzing)]
pub mod fuzzing;
mod id;
pub mod image;
mod image_usage;
mod mutex;
pub mod netd;
pub mod network;
pub mod own_thread;
mod paths;
mod patient;
pub mod plugin;
mod plugin_manager;
pub mod progress;
pub mod rootfs;
mod roots;
mod shared;
mod state_file;
pub mod sys;
mod tasks;
pub mod volume;

pub use config::{AddressPool, DefaultBridge, Defaults, EngineConfig, Transfers};
pub use engine::{BackupRequest, Engine, ImageGuard, VolumeWatcher};
pub use netd::Netd;
