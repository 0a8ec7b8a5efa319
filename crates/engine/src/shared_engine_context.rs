//! The dependencies that all components of the engine have in common, such as the configuration and the event bus.

use crate::config::EngineConfig;
use crate::events::EventBus;
use crate::paths::EnginePaths;
use crate::sys::kernel_features::KernelFeatures;
use crate::task_spawner::AsyncTaskSpawner;
use std::sync::Arc;

/// The dependencies that the engine's components have in common, such as the configuration and the event bus. Each
/// component's constructor takes the parts it needs.
pub(crate) struct SharedEngineContext {
    pub(crate) config: Arc<EngineConfig>,
    pub(crate) kernel: Arc<KernelFeatures>,
    pub(crate) paths: Arc<EnginePaths>,
    pub(crate) events: Arc<EventBus>,
    pub(crate) tasks: Arc<AsyncTaskSpawner>,
}

impl SharedEngineContext {
    pub(crate) fn new(config: EngineConfig) -> Self {
        Self {
            kernel: Arc::new(KernelFeatures::probe()),
            paths: Arc::new(EnginePaths::new(&config)),
            events: Arc::default(),
            tasks: Arc::new(AsyncTaskSpawner::on_current_runtime()),
            config: Arc::new(config),
        }
    }
}
