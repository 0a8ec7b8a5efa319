//! The engine's public face: each verb finds its container, network or volume, and
//! runs to its end even if the caller goes away.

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
use crate::container::{AppArmor, AppArmorStatus, Archives, Containers, Execs, Logs, Registry, Shipper, Stdio};
use crate::events::Events;
use crate::image::ImageStore;
use crate::image_usage::Images;
use crate::netd::Netd;
use crate::network::Networks;
use crate::plugin::Installed;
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

/// Everything of this machine. Cheap to clone; all clones are one engine.
#[derive(Clone)]
pub struct Engine {
    shared: Arc<Shared>,
    registry: Arc<Registry>,
    images: Arc<Images>,
    networks: Arc<Networks>,
    installed: Arc<Installed>,
    volumes: Arc<Volumes>,
    containers: Arc<Containers>,
    execs: Arc<Execs>,
    archives: Arc<Archives>,
    logs: Arc<Logs>,
    stdio: Arc<Stdio>,
    shipper: Arc<Shipper>,
    plugins: Arc<PluginManager>,
    builds: Arc<Builds>,
    apparmor: Arc<AppArmor>,
    guard: Arc<Mutex<Option<Weak<dyn ImageGuard>>>>,
    volume_watcher: Arc<Mutex<Option<Weak<dyn VolumeWatcher>>>>,
}

impl Engine {
    /// Reads the data root, adopts the containers whose shims live, records the exits
    /// of those that ended meanwhile, tells [`Netd`] the resulting local state,
    /// removes what nothing refers to, and applies restart policies. Work on
    /// containers runs on the present runtime, whoever asks for it.
    pub fn open(config: EngineConfig, netd: Arc<dyn Netd>) -> BoxFuture<'static, Result<Self>> {
        Box::pin(async move {
            let engine = Self::assemble(config, netd).await?;
            engine.recover().await?;
            Ok(engine)
        })
    }

    /// Opens the engine only to stop its containers: as [`Engine::open`], but nothing is started.
    pub fn open_for_host_shutdown(config: EngineConfig, netd: Arc<dyn Netd>) -> BoxFuture<'static, Result<Self>> {
        Box::pin(async move {
            let engine = Self::assemble(config, netd).await?;
            engine.begin_host_shutdown();
            engine.recover().await?;
            Ok(engine)
        })
    }

    /// Refuses all starts from now on, restarts by policy included.
    pub fn begin_host_shutdown(&self) {
        self.containers.begin_host_shutdown();
    }

    /// Stops the selected containers, those of plugins among them, side by side. Each gets its own signal and
    /// timeout, and its restart policy applies at the next boot.
    pub async fn stop_for_host_shutdown(&self, is_selected: impl Fn(&ContainerInfo) -> bool) {
        self.containers.stop_for_host_shutdown(is_selected).await;
    }

    pub fn images(&self) -> &ImageStore {
        self.images.store()
    }

    /// Returns the builder, for its caches.
    pub fn builds(&self) -> &Builds {
        &self.builds
    }

    pub fn events(&self) -> &Events {
        &self.shared.events
    }

    /// Returns the features of this machine's kernel.
    pub fn kernel(&self) -> &Kernel {
        &self.shared.kernel
    }

    /// Says whether containers are confined by AppArmor on this machine.
    pub fn apparmor_status(&self) -> AppArmorStatus {
        self.apparmor.status()
    }

    /// Returns the AppArmor profile that a container's processes get on this machine; empty for none.
    pub fn apparmor_profile<'a>(&self, info: &'a ContainerInfo) -> &'a str {
        self.apparmor.shown(&info.apparmor_profile)
    }

    /// Stops accepting work and waits for what is under way. Containers go on.
    pub async fn shutdown(&self) {
        self.shared.tasks.shutdown().await;
    }
}

impl AsRef<Builds> for Engine {
    fn as_ref(&self) -> &Builds {
        &self.builds
    }
}
