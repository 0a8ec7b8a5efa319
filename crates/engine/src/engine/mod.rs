//! The engine's public API. Each operation looks up its container, network or volume and runs to completion even if the
//! caller is cancelled.

mod containers;
mod execs;
mod files;
mod images;
mod networks;
mod open;
mod plugins;
mod volume_backups;
mod volume_copies;
mod volumes;

use crate::build::Builds;
use crate::config::EngineConfig;
use crate::container::{AppArmor, AppArmorStatus, Archives, Containers, Execs, LogShipper, Logs, Registry, Stdio};
use crate::events::Events;
use crate::image::ImageStore;
use crate::image_usage::Images;
use crate::netd::Netd;
use crate::network::Networks;
use crate::plugin::InstalledPlugins;
use crate::plugin_manager::PluginManager;
use crate::shared::Shared;
use crate::sys::kernel::Kernel;
use crate::volume::Volumes;
use futures_util::future::BoxFuture;
pub use images::ImageGuard;
use skep_model::Result;
use skep_model::container::ContainerInfo;
use std::sync::{Arc, Mutex, Weak};
pub use volume_backups::BackupRequest;
pub use volumes::VolumeWatcher;

/// The container engine of this host. Cheap to clone; all clones share one state.
#[derive(Clone)]
pub struct Engine {
    shared: Arc<Shared>,
    registry: Arc<Registry>,
    images: Arc<Images>,
    networks: Arc<Networks>,
    installed: Arc<InstalledPlugins>,
    volumes: Arc<Volumes>,
    containers: Arc<Containers>,
    execs: Arc<Execs>,
    archives: Arc<Archives>,
    logs: Arc<Logs>,
    stdio: Arc<Stdio>,
    shipper: Arc<LogShipper>,
    plugins: Arc<PluginManager>,
    builds: Arc<Builds>,
    apparmor: Arc<AppArmor>,
    guard: Arc<Mutex<Option<Weak<dyn ImageGuard>>>>,
    volume_watcher: Arc<Mutex<Option<Weak<dyn VolumeWatcher>>>>,
}

impl Engine {
    /// Opens the engine: reads the data root, adopts running containers, records exits that happened meanwhile, sends
    /// the local network state to [`Netd`], removes orphaned data and applies restart policies. All container work runs
    /// on the current Tokio runtime, regardless of the caller.
    pub fn open(config: EngineConfig, netd: Arc<dyn Netd>) -> BoxFuture<'static, Result<Self>> {
        Box::pin(async move {
            let engine = Self::assemble(config, netd).await?;
            engine.recover().await?;
            Ok(engine)
        })
    }

    /// Opens the engine in order to stop its containers when the host shuts down. Unlike [`Engine::open`], this starts
    /// no containers.
    pub fn open_for_host_shutdown(config: EngineConfig, netd: Arc<dyn Netd>) -> BoxFuture<'static, Result<Self>> {
        Box::pin(async move {
            let engine = Self::assemble(config, netd).await?;
            engine.begin_host_shutdown();
            engine.recover().await?;
            Ok(engine)
        })
    }

    /// Rejects all further container starts, including restarts by policy.
    pub fn begin_host_shutdown(&self) {
        self.containers.begin_host_shutdown();
    }

    /// Stops the selected containers concurrently, including those of plugins. Each gets its own signal and timeout,
    /// and its restart policy applies at the next boot.
    pub async fn stop_for_host_shutdown(&self, is_selected: impl Fn(&ContainerInfo) -> bool) {
        self.containers.stop_for_host_shutdown(is_selected).await;
    }

    pub fn images(&self) -> &ImageStore {
        self.images.store()
    }

    /// Returns the image builder, which gives access to the build caches.
    pub fn builds(&self) -> &Builds {
        &self.builds
    }

    pub fn events(&self) -> &Events {
        &self.shared.events
    }

    /// Returns the features of the host's kernel.
    pub fn kernel(&self) -> &Kernel {
        &self.shared.kernel
    }

    /// Returns whether containers are confined by AppArmor on this host.
    pub fn apparmor_status(&self) -> AppArmorStatus {
        self.apparmor.status()
    }

    /// Returns the AppArmor profile applied to a container's processes on this host; empty for none.
    pub fn apparmor_profile<'a>(&self, info: &'a ContainerInfo) -> &'a str {
        self.apparmor.displayed_profile(&info.apparmor_profile)
    }

    /// Stops accepting work and waits for operations in progress. Containers keep running.
    pub async fn shutdown(&self) {
        self.shared.tasks.shutdown().await;
    }
}

impl AsRef<Builds> for Engine {
    fn as_ref(&self) -> &Builds {
        &self.builds
    }
}
