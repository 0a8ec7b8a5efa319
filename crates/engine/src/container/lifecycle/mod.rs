//! The container lifecycle: the operations that change a container's stored state, such as create, start, stop and
//! remove.

mod api_socket_remount;
mod backup_pause;
mod create;
mod data_root_paths;
mod docker_paths;
mod exit_handling;
mod host_shutdown;
mod network_endpoints;
mod oom_events;
mod orphan_cleanup;
mod remove;
mod rename_update_commit;
mod restore_at_startup;
mod start;
mod start_guard;
mod stop;
mod unreadable_state_files;

use crate::config::EngineConfig;
use crate::container::{ContainerIndex, ExecRunner, LogHistory, LogShipper, ShimLauncher};
use crate::events::EventBus;
use crate::network::NetworkManager;
use crate::paths::EnginePaths;
use crate::shared_engine_context::SharedEngineContext;
use crate::sys::kernel_features::KernelFeatures;
use crate::task_spawner::AsyncTaskSpawner;
use crate::volume::VolumeManager;
pub(crate) use backup_pause::BackupPauseHandle;
use backup_pause::{BackupPauses, ThawWatchdogs};
use skep_image::ImageStore;
pub use start_guard::{ContainerHandles, ContainerStartGuard};
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, Weak};

/// The engine components that the container lifecycle uses to launch shims, run execs and send logs to log services.
pub(crate) struct LifecycleDependencies {
    pub(crate) launcher: Arc<ShimLauncher>,
    pub(crate) execs: Arc<ExecRunner>,
    pub(crate) shipper: Arc<LogShipper>,
    pub(crate) log_history: Arc<LogHistory>,
}

/// Creates, starts, stops and removes containers.
pub(crate) struct ContainerLifecycle {
    registry: Arc<ContainerIndex>,
    images: ImageStore,
    networks: Arc<NetworkManager>,
    volumes: Arc<VolumeManager>,
    launcher: Arc<ShimLauncher>,
    execs: Arc<ExecRunner>,
    shipper: Arc<LogShipper>,
    log_history: Arc<LogHistory>,
    config: Arc<EngineConfig>,
    kernel: Arc<KernelFeatures>,
    paths: Arc<EnginePaths>,
    events: Arc<EventBus>,
    tasks: Arc<AsyncTaskSpawner>,
    host_shutdown: AtomicBool,
    /// Whether `registry` has every container that is on disk. It lacks some while the daemon starts.
    are_all_loaded: AtomicBool,
    backup_pauses: BackupPauses,
    thaw_watchdogs: ThawWatchdogs,
    start_guard: Mutex<Option<Weak<dyn ContainerStartGuard>>>,
    /// The first Unix socket that the API listens on.
    api_socket: Mutex<Option<PathBuf>>,
}

impl ContainerLifecycle {
    pub(crate) fn new(
        shared: &SharedEngineContext,
        registry: Arc<ContainerIndex>,
        images: ImageStore,
        networks: Arc<NetworkManager>,
        volumes: Arc<VolumeManager>,
        LifecycleDependencies { launcher, execs, shipper, log_history }: LifecycleDependencies,
    ) -> Self {
        Self {
            registry,
            images,
            networks,
            volumes,
            launcher,
            execs,
            shipper,
            log_history,
            config: shared.config.clone(),
            kernel: shared.kernel.clone(),
            paths: shared.paths.clone(),
            events: shared.events.clone(),
            tasks: shared.tasks.clone(),
            host_shutdown: AtomicBool::new(false),
            are_all_loaded: AtomicBool::new(false),
            backup_pauses: BackupPauses::default(),
            thaw_watchdogs: ThawWatchdogs::default(),
            start_guard: Mutex::default(),
            api_socket: Mutex::default(),
        }
    }
}
