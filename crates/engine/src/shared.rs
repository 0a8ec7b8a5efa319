//! State shared by all components of the engine.

use crate::config::EngineConfig;
use crate::events::Events;
use crate::paths::Paths;
use crate::sys::kernel::Kernel;
use crate::tasks::Tasks;
use std::sync::Arc;

/// The dependencies that the engine's components have in common, such as the configuration and the event bus. Each
/// component's constructor takes the parts it needs.
pub(crate) struct Shared {
    pub(crate) config: Arc<EngineConfig>,
    pub(crate) kernel: Arc<Kernel>,
    pub(crate) paths: Arc<Paths>,
    pub(crate) events: Arc<Events>,
    pub(crate) tasks: Arc<Tasks>,
}

impl Shared {
    pub(crate) fn new(config: EngineConfig) -> Self {
        Self {
            kernel: Arc::new(Kernel::probe()),
            paths: Arc::new(Paths::new(&config)),
            events: Arc::default(),
            tasks: Arc::new(Tasks::on_current_runtime()),
            config: Arc::new(config),
        }
    }
}
