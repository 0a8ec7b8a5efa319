//! Stops containers because the host is going down. Unlike a user's `stop`, this leaves restart policies in force
//! for the next boot.

use super::ContainerLifecycle;
use crate::container::index::Container;
use futures_util::future::join_all;
use skep_model::container::ContainerInfo;
use skep_model::{Error, Result};
use std::sync::Arc;
use std::sync::atomic::Ordering;

impl ContainerLifecycle {
    /// Rejects all further container starts, including restarts by policy.
    pub(crate) fn begin_host_shutdown(&self) {
        self.host_shutdown.store(true, Ordering::SeqCst);
    }

    pub(super) fn is_host_shutting_down(&self) -> bool {
        self.host_shutdown.load(Ordering::SeqCst)
    }

    /// Fails if the host is shutting down. Call this with the container's lock held, so that a container start cannot
    /// race with the shutdown's stopping of all containers.
    pub(super) fn reject_if_host_shutting_down(&self) -> Result<()> {
        if self.is_host_shutting_down() {
            return Err(Error::unavailable("cannot start a container: the host is shutting down"));
        }
        Ok(())
    }

    /// Stops the selected containers concurrently, each with its own stop signal and timeout.
    pub(crate) async fn stop_for_host_shutdown(self: &Arc<Self>, is_selected: impl Fn(&ContainerInfo) -> bool) {
        let selected = self.registry.list_all().into_iter().filter(|container| is_selected(&container.info()));
        join_all(selected.map(|container| self.stop_container_for_shutdown(container))).await;
    }

    async fn stop_container_for_shutdown(self: &Arc<Self>, container: Arc<Container>) {
        container.cancel_restart();
        if self.cancel_pending_restart(&container).await {
            return;
        }
        let stopped = self.signal_and_wait_for_exit(&container, None, None).await;
        let info = container.info();
        match stopped {
            Ok(()) => {
                self.events.emit_container_event(&info, "stop", &[]);
                tracing::info!(container = info.name, exit_code = info.state.exit_code, "stopped a container");
            }
            Err(error) => tracing::error!(container = info.name, %error, "cannot stop a container"),
        }
    }
}
