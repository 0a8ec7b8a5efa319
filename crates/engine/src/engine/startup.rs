//! Wires up the engine's components and recovers the state left by the previous daemon.

use super::Engine;
use crate::build_step_containers::BuildStepContainers;
use crate::config::EngineConfig;
use crate::container::{
    ContainerFileOperations, ContainerIndex, ContainerLifecycle, ContainerLogReader, ContainerRootfsProvider,
    ContainerStdio, ExecRunner, LifecycleDependencies, LogHistory, LogShipper, ShimLauncher,
};
use crate::data_dir_permissions;
use crate::netd::Netd;
use crate::network::{self, NetworkManager};
use crate::plugin::InstalledPlugins;
use crate::plugin_manager::PluginManager;
use crate::shared_engine_context::SharedEngineContext;
use crate::tag_and_remove_images::ImageManager;
use crate::volume::VolumeManager;
use skep_build::ImageBuilder;
use skep_image::ImageStore;
use skep_model::Result;
use skep_registry::RegistrySettings;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

impl Engine {
    /// Creates the engine's components in dependency order. Each refers only to those created before it, so there are
    /// no reference cycles.
    pub(super) async fn create_components(config: EngineConfig, netd: Arc<dyn Netd>) -> Result<Self> {
        data_dir_permissions::create_data_and_exec_roots(&config.data_root, &config.exec_root)?;
        network::repair_networks_file(&config.data_root)?;
        let registries = RegistrySettings {
            insecure: config.insecure_registries.clone(),
            mirrors: config.registry_mirrors.clone(),
            certificates: config.registry_certificates.clone(),
            transfers: config.transfers,
        };
        let store = ImageStore::open(&config.data_root, registries).await?;
        let shared = Arc::new(SharedEngineContext::new(config));
        let networks = Arc::new(NetworkManager::open(&shared, netd)?);
        let installed = Arc::new(InstalledPlugins::open(&shared)?);
        let volumes = Arc::new(VolumeManager::open(&shared, installed.clone())?);

        let registry = Arc::new(ContainerIndex::default());
        let overlays = Arc::new(ContainerRootfsProvider::new(&shared, store.clone()));
        let launcher = Arc::new(ShimLauncher::new(&shared, registry.clone(), overlays.clone()));
        let apparmor = launcher.apparmor().clone();
        let execs = Arc::new(ExecRunner::new(&shared, registry.clone(), launcher.clone()));
        let archives = Arc::new(ContainerFileOperations::new(&shared, registry.clone(), overlays, volumes.clone()));
        let logs = Arc::new(ContainerLogReader::new(&shared, registry.clone()));
        let stdio = Arc::new(ContainerStdio::new(&shared, registry.clone(), logs.clone()));
        let shipper = Arc::new(LogShipper::new(&shared, registry.clone(), logs.clone()));
        let log_history = Arc::new(LogHistory::new(&shared.config.data_root, shared.config.defaults.log_history));
        let processes = LifecycleDependencies {
            launcher,
            execs: execs.clone(),
            shipper: shipper.clone(),
            log_history: log_history.clone(),
        };
        let containers = Arc::new(ContainerLifecycle::new(
            &shared,
            registry.clone(),
            store.clone(),
            networks.clone(),
            volumes.clone(),
            processes,
        ));

        let images = Arc::new(ImageManager::new(&shared, store.clone(), registry.clone()));
        let plugins = Arc::new(PluginManager::new(
            &shared,
            installed.clone(),
            registry.clone(),
            containers.clone(),
            logs.clone(),
            images.clone(),
            volumes.clone(),
        ));
        let build_steps = Arc::new(BuildStepContainers::new(
            &shared,
            registry.clone(),
            containers.clone(),
            stdio.clone(),
            store.clone(),
        ));
        let builds = Arc::new(ImageBuilder::open(
            &shared.config.data_root,
            store,
            images.clone(),
            build_steps.clone(),
            shared.tasks.runtime().clone(),
        ));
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
            log_history,
            stdio,
            shipper,
            plugins,
            builds,
            build_steps,
            apparmor,
            guard: Arc::default(),
            volume_watcher: Arc::default(),
        })
    }

    /// Recovers the previous daemon's state: resumes monitoring its containers and removes its leftovers. Plugins are
    /// started before containers, which may need their volumes.
    pub(super) async fn recover_previous_state(&self) -> Result<()> {
        match self.containers.load_all_from_disk().await {
            Ok(()) => {
                self.containers.remove_orphaned_data().await;
                self.plugins.clean_up_at_startup().await;
            }
            Err(error) => {
                tracing::error!(%error, "cannot list all containers: skipping the cleanup of unused data");
            }
        }
        self.clean_up_interrupted_transfers().await;
        self.shipper.ship_stopped_container_logs();
        self.networks.send_desired_state_to_netd(&self.registry.list_container_infos()).await?;
        let plugins_ready = CancellationToken::new();
        self.plugins.start_enabled_plugins(plugins_ready.clone());
        self.containers.apply_restart_and_autoremove(plugins_ready).await;
        self.build_steps.remove_leftover_containers().await;
        Ok(())
    }
}
