//! The single-node engine: this host's images, containers, builds, volumes and local networks, with or without a swarm.
//!
//! It owns everything below the data root and the exec root. It spawns one shim process per running container or exec
//! ([`skep_model::shim_protocol`]), and one task per container that waits for its shim. It knows nothing of HTTP or the
//! swarm and configures the network only through [`Netd`]. It keeps images in the store of [`skep_image`], and runs the
//! steps of [`skep_build`].
//!
//! # Layers
//! From the top down; no module uses one above it.
//!
//! 1. `engine`: the public [`Engine`]. Wires the parts, runs recovery at startup, and runs each operation to
//!    completion.
//! 2. `build_step_containers` and `plugin_manager` run containers; `tag_and_remove_images` protects containers' images
//!    from removal.
//! 3. [`container`]: the index and the life cycle, plus execs, archives, logs and stdio.
//! 4. [`rootfs`], [`network`], [`volume`]. They learn of containers only from their arguments (`FindContainerFn`,
//!    `VolumeUsageLookup`).
//! 5. [`plugin`]: the protocol and the records of installed plugins, which is all that volumes need.
//! 6. `shared_engine_context` ([`config`], `paths`, [`events`], `task_spawner`), `id`, `dir_cleanup` and [`sys`].

mod build_step_containers;
mod build_step_limits;
pub mod config;
pub mod container;
mod data_dir_permissions;
mod dir_cleanup;
mod engine;
pub mod events;
#[cfg(fuzzing)]
pub mod fuzzing;
mod id;
pub mod netd;
pub mod network;
mod paths;
pub mod plugin;
mod plugin_manager;
pub mod rootfs;
mod shared_engine_context;
pub mod sys;
mod tag_and_remove_images;
mod task_spawner;
pub mod volume;

pub use config::{AddressPool, DefaultBridgeConfig, EngineConfig, EngineDefaults, TransferLimits};
pub use engine::{
    BackupRequest, DiskUser, Engine, ForkCopy, HeldVolumes, ImageRetentionPolicy, StagedFiles, VolumeDownload,
    VolumeImport, VolumeWatcher,
};
pub use netd::Netd;
pub use volume::downloads::DownloadState;
