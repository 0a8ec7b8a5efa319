//! Wires up the engine's components and recovers the state left by the previous daemon.

use super::Engine;
use crate::build::{self, Builds, StepContainers};
use crate::config::EngineConfig;
use crate::container::{Archives, Containers, Execs, Launcher, LogShipper, Logs, Overlays, Processes, Registry, Stdio};
use crate::image::ImageStore;
use crate::image_usage::Images;
use crate::netd::Netd;
use crate::network::{self, Networks};
use crate::plugin::InstalledPlugins;
use crate::plugin_manager::PluginManager;
use crate::root_dirs;
use crate::shared::Shared;
use crate::volume::Volumes;
use skep_model::Result;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

impl Engine {
    /// Creates the engine's components in dependency order. Each refers only to those created before it, so there are
    /// no reference cycles.
    pub(super) async fn assemble(config: EngineConfig, netd: Arc<dyn Netd>) -> Result<Self> {
        root_dirs::prepare(&config.data_root, &config.exec_root)?;
        network::repair(&config.data_root)?;
        let store = ImageStore::open(&config).await?;
        let shared = Arc::new(Shared::new(config));
        let networks = Arc::new(Networks::open(&shared, netd)?);
        let installed = Arc::new(InstalledPlugins::open(&shared)?);
        let volumes = Arc::new(Volumes::open(&shared, installed.clone())?);

        let registry = Arc::new(Registry::default());
        let overlays = Arc::new(Overlays::new(&shared, store.clone()));
        let launcher = Arc::new(Launcher::new(&shared, registry.clone(), overlays.clone()));
        let apparmor = launcher.apparmor().clone();
        let execs = Arc::new(Execs::new(&shared, registry.clone(), launcher.clone()));
        let archives = Arc::new(Archives::new(&shared, registry.clone(), overlays, volumes.clone()));
        let logs = Arc::new(Logs::new(&shared, registry.clone()));
        let stdio = Arc::new(Stdio::new(&shared, registry.clone(), logs.clone()));
        let shipper = Arc::new(LogShipper::new(&shared, registry.clone(), logs.clone()));
        let processes = Processes { launcher, execs: execs.clone(), shipper: shipper.clone() };
        let containers = Arc::new(Containers::new(
            &shared,
            registry.clone(),
            store.clone(),
            networks.clone(),
            volumes.clone(),
            processes,
        ));

        let images = Arc::new(Images::new(&shared, store, registry.clone()));
        let plugins = Arc::new(PluginManager::new(
            &shared,
            installed.clone(),
            registry.clone(),
            containers.clone(),
            logs.clone(),
            images.clone(),
            volumes.clone(),
        ));
        let steps = Arc::new(StepContainers::new(&shared, registry.clone(), containers.clone(), stdio.clone()));
        let builds = Arc::new(Builds::open(&shared, images.clone(), steps));
        Ok(Self {
            shared,
            registry,
            images,
            networks,
            installed,
            volumes,
            containers,
            execs,
            archives,
            logs,
            stdio,
            shipper,
            plugins,
            builds,
            apparmor,
            guard: Arc::default(),
            volume_watcher: Arc::default(),
        })
    }

    /// Recovers the previous daemon's state: resumes monitoring its containers and removes its leftovers. Plugins are
    /// started before containers, which may need their volumes.
    pub(super) async fn recover(&self) -> Result<()> {
        match self.containers.load().await {
            Ok(()) => {
                self.containers.sweep().await;
                self.plugins.sweep().await;
            }
            Err(error) => {
                tracing::error!(%error, "cannot list all containers: skipping the cleanup of unused data");
            }
        }
        self.clean_up_interrupted_copies().await;
        self.shipper.ship_stopped_containers();
        self.networks.sync(&self.registry.infos()).await?;
        let plugins_ready = CancellationToken::new();
        self.plugins.start_enabled(plugins_ready.clone());
        self.containers.apply_policies(plugins_ready).await;
        build::remove_leftovers(&self.builds).await;
        Ok(())
    }
}
