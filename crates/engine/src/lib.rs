//! The single-node engine: this host's images, containers, builds, volumes and local networks, with or without a swarm.
//!
//! It owns everything below the data root and the exec root. It spawns one shim process per running container or exec
//! ([`skep_model::shim_protocol`]), and one task per container that waits for its shim. It knows nothing of HTTP or the
//! swarm and configures the network only through [`Netd`].
//!
//! # Layers
//! From the top down; no module uses one above it.
//!
//! 1. `engine`: the public [`Engine`]. Wires the parts, runs recovery at startup, and runs each operation to
//!    completion.
//! 2. [`build`] and `plugin_manager` run containers; `tag_and_remove_images` protects containers' images from removal.
//! 3. [`container`]: the index and the life cycle, plus execs, archives, logs and stdio.
//! 4. [`image`] and [`rootfs`], [`network`], [`volume`]. They learn of containers only from their arguments
//!    (`ContainersUsingImageFn`, `FindContainerFn`, `VolumeUsageLookup`).
//! 5. [`plugin`]: the protocol and the records of installed plugins, which is all that volumes need.
//! 6. `common_dependencies` ([`config`], `paths`, [`events`], `task_spawner`), `id`, `timeout_stream`, `state_file`, `dir_cleanup` and
//!    [`sys`].

pub mod binfmt_emulators;
pub mod build;
pub mod config;
pub mod container;
mod data_dir_permissions;
pub mod dedicated_thread;
mod dir_cleanup;
mod engine;
pub mod events;
#[cfg(fuzzing)]
pub mod fuzzing;
mod id;
pub mod image;
mod mutex;
pub mod netd;
pub mod network;
mod paths;
pub mod plugin;
mod plugin_manager;
pub mod progress;
pub mod rootfs;
mod shared_engine_context;
mod state_file;
pub mod sys;
mod tag_and_remove_images;
mod task_spawner;
mod timeout_stream;
pub mod volume;

pub use config::{AddressPool, DefaultBridgeConfig, EngineConfig, EngineDefaults, TransferLimits};
pub use engine::{BackupRequest, Engine, HeldVolumes, ImageRetentionPolicy, StagedFiles, VolumeWatcher};
pub use netd::Netd;
