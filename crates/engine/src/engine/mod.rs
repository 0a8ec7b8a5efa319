//! The engine's public API. Each operation looks up its container, network or volume and runs to completion even if the
//! caller is cancelled.

mod container_files;
mod containers;
mod disk_users;
mod execs;
mod images;
mod log_history;
mod networks;
mod plugins;
mod startup;
mod volume_backups;
mod volume_downloads;
mod volume_import;
mod volume_mirror_promotion;
mod volume_mirrors;
mod volume_restore_and_move;
mod volumes;

use crate::build_step_containers::BuildStepContainers;
use crate::config::EngineConfig;
use crate::container::{
    AppArmorProfiles, AppArmorStatus, ContainerFileOperations, ContainerIndex, ContainerLifecycle, ContainerLogReader,
    ContainerStdio, ExecRunner, LogHistory, LogShipper,
};
use crate::events::EventBus;
use crate::netd::Netd;
use crate::network::NetworkManager;
use crate::plugin::InstalledPlugins;
use crate::plugin_manager::PluginManager;
use crate::shared_engine_context::SharedEngineContext;
use crate::sys::kernel_features::KernelFeatures;
use crate::tag_and_remove_images::ImageManager;
use crate::volume::VolumeManager;
pub use disk_users::DiskUser;
use futures_util::future::BoxFuture;
pub use images::ImageRetentionPolicy;
use skep_build::ImageBuilder;
use skep_image::ImageStore;
use skep_model::Result;
use skep_model::container::ContainerInfo;
use std::path::Path;
use std::sync::{Arc, Mutex, Weak};
pub use volume_backups::{BackupRequest, ForkCopy, HeldVolumes, StagedFiles};
pub use volume_downloads::VolumeDownload;
pub use volume_import::VolumeImport;
pub use volumes::VolumeWatcher;

/// The container engine of this host. Cheap to clone; all clones share one state.
#[derive(Clone)]
pub struct Engine {
    shared: Arc<SharedEngineContext>,
    registry: Arc<ContainerIndex>,
    images: Arc<ImageManager>,
    networks: Arc<NetworkManager>,
    installed: Arc<InstalledPlugins>,
    volumes: Arc<VolumeManager>,
    containers: Arc<ContainerLifecycle>,
    execs: Arc<ExecRunner>,
    archives: Arc<ContainerFileOperations>,
    logs: Arc<ContainerLogReader>,
    log_history: Arc<LogHistory>,
    stdio: Arc<ContainerStdio>,
    shipper: Arc<LogShipper>,
    plugins: Arc<PluginManager>,
    builds: Arc<ImageBuilder>,
    build_steps: Arc<BuildStepContainers>,
    apparmor: Arc<AppArmorProfiles>,
    guard: Arc<Mutex<Option<Weak<dyn ImageRetentionPolicy>>>>,
    volume_watcher: Arc<Mutex<Option<Weak<dyn VolumeWatcher>>>>,
}

impl Engine {
    /// Starts the engine from the state in the data root. This resumes monitoring the running containers, records exits
    /// that happened while the daemon was down, sends the local networks to the network daemon ([`Netd`]), removes
    /// orphaned data and applies restart policies.
    ///
    /// All later container operations run on the Tokio runtime that made this call, whichever runtime they are called
    /// from.
    pub fn open(config: EngineConfig, netd: Arc<dyn Netd>) -> BoxFuture<'static, Result<Self>> {
        Box::pin(async move {
            let engine = Self::create_components(config, netd).await?;
            engine.recover_previous_state().await?;
            engine.log_history.start_upkeep(&engine.shared.tasks);
            Ok(engine)
        })
    }

    /// Opens the engine in order to stop its containers when the host shuts down. Unlike [`Engine::open`], this starts
    /// no containers.
    pub fn open_for_host_shutdown(config: EngineConfig, netd: Arc<dyn Netd>) -> BoxFuture<'static, Result<Self>> {
        Box::pin(async move {
            let engine = Self::create_components(config, netd).await?;
            engine.begin_host_shutdown();
            engine.recover_previous_state().await?;
            Ok(engine)
        })
    }

    /// Rejects all further container starts, including restarts by policy.
    pub fn begin_host_shutdown(&self) {
        self.containers.begin_host_shutdown();
    }

    /// Stops the containers for which `is_selected` returns `true` concurrently, including those that run plugins. Each
    /// gets its own stop signal and timeout, and its restart policy applies again at the next boot.
    pub async fn stop_for_host_shutdown(&self, is_selected: impl Fn(&ContainerInfo) -> bool) {
        self.containers.stop_for_host_shutdown(is_selected).await;
    }

    pub fn data_root(&self) -> &Path {
        &self.shared.config.data_root
    }

    pub fn images(&self) -> &ImageStore {
        self.images.store()
    }

    /// Returns the image builder, which gives access to the build caches.
    pub fn image_builder(&self) -> &ImageBuilder {
        &self.builds
    }

    pub fn events(&self) -> &EventBus {
        &self.shared.events
    }

    /// Returns the features of the host's kernel.
    pub fn kernel_features(&self) -> &KernelFeatures {
        &self.shared.kernel
    }

    /// Returns whether containers are confined by AppArmor on this host.
    pub fn apparmor_status(&self) -> AppArmorStatus {
        self.apparmor.status()
    }

    /// Returns the AppArmor profile applied to a container's processes on this host; empty for none.
    pub fn apparmor_profile<'a>(&self, info: &'a ContainerInfo) -> &'a str {
        self.apparmor.profile_for_inspect(&info.apparmor_profile)
    }

    /// Stops accepting work and waits for operations in progress. Containers keep running.
    pub async fn shutdown(&self) {
        self.shared.tasks.shutdown().await;
    }
}

impl AsRef<ImageBuilder> for Engine {
    fn as_ref(&self) -> &ImageBuilder {
        &self.builds
    }
}
