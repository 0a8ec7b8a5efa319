//! The container lifecycle: the operations that change a container's stored state, such as create, start, stop and
//! remove.

mod adopt;
mod backup_pause;
mod change;
mod connect;
mod create;
mod host_shutdown;
mod monitor;
mod oom_events;
mod remove;
mod set_paths;
mod sockets;
mod start;
mod stop;
mod sweep;
mod unreadable;

use crate::config::EngineConfig;
use crate::container::{Execs, Launcher, LogShipper, Registry};
use crate::events::Events;
use crate::image::ImageStore;
use crate::network::Networks;
use crate::paths::Paths;
use crate::shared::Shared;
use crate::sys::kernel::Kernel;
use crate::tasks::Tasks;
use crate::volume::Volumes;
pub(crate) use backup_pause::BackupPause;
use backup_pause::BackupPauses;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

/// The engine components that the container lifecycle uses to launch shims, run execs and send logs to log services.
pub(crate) struct Processes {
    pub(crate) launcher: Arc<Launcher>,
    pub(crate) execs: Arc<Execs>,
    pub(crate) shipper: Arc<LogShipper>,
}

/// Creates, starts, stops and removes containers.
pub(crate) struct Containers {
    registry: Arc<Registry>,
    images: ImageStore,
    networks: Arc<Networks>,
    volumes: Arc<Volumes>,
    launcher: Arc<Launcher>,
    execs: Arc<Execs>,
    shipper: Arc<LogShipper>,
    config: Arc<EngineConfig>,
    kernel: Arc<Kernel>,
    paths: Arc<Paths>,
    events: Arc<Events>,
    tasks: Arc<Tasks>,
    host_shutdown: AtomicBool,
    backup_pauses: BackupPauses,
}

impl Containers {
    pub(crate) fn new(
        shared: &Shared,
        registry: Arc<Registry>,
        images: ImageStore,
        networks: Arc<Networks>,
        volumes: Arc<Volumes>,
        Processes { launcher, execs, shipper }: Processes,
    ) -> Self {
        Self {
            registry,
            images,
            networks,
            volumes,
            launcher,
            execs,
            shipper,
            config: shared.config.clone(),
            kernel: shared.kernel.clone(),
            paths: shared.paths.clone(),
            events: shared.events.clone(),
            tasks: shared.tasks.clone(),
            host_shutdown: AtomicBool::new(false),
            backup_pauses: BackupPauses::default(),
        }
    }
}
