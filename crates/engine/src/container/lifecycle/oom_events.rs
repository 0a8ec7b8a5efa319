//! Emits a container's `oom` event when the OOM kill happens, rather than at exit.

use super::ContainerLifecycle;
use crate::container::index::Container;
use skep_cgroup::CgroupDirs;
use std::path::Path;
use std::sync::Arc;
use tokio::io::Interest;
use tokio_util::sync::CancellationToken;

impl ContainerLifecycle {
    /// Reports a kill between the start of a container and [`Self::watch_for_oom_kills`], which sees only later ones.
    pub(super) fn report_early_oom_kill(&self, container: &Container) {
        let info = container.info();
        if info.host.resources.memory_bytes > 0
            && CgroupDirs::from_cgroup_path(Path::new(&self.paths.cgroup_path(&info))).oom_kill_count() > 0
            && !container.mark_oom_reported()
        {
            self.events.emit_container_event(&info, "oom", &[]);
        }
    }

    /// Watches a container that has a memory limit for OOM kills until it exits.
    pub(super) fn watch_for_oom_kills(self: &Arc<Self>, container: &Arc<Container>, run_ended: &CancellationToken) {
        container.reset_oom_reported();
        let info = container.info();
        if info.host.resources.memory_bytes <= 0 {
            return;
        }
        let watched = CgroupDirs::from_cgroup_path(Path::new(&self.paths.cgroup_path(&info))).watch_oom_kills();
        let watched = watched
            .and_then(|(memory, fd)| Ok((memory, crate::sys::process::register_async_fd(fd, Interest::READABLE)?)));
        let (mut memory, events) = match watched {
            Ok(watched) => watched,
            // An OOM kill is then reported at exit instead.
            Err(error) => return tracing::debug!(id = %info.id, %error, "cannot watch a container for OOM events"),
        };
        let this = self.clone();
        let container = container.clone();
        let run_ended = run_ended.clone();
        self.tasks.spawn_background(async move {
            loop {
                let ready = tokio::select! {
                    () = run_ended.cancelled() => return,
                    ready = events.readable() => ready,
                };
                let Ok(mut ready) = ready else { return };
                // Drain the descriptor; its content is irrelevant.
                let _ = rustix::io::read(events.get_ref(), &mut [0; 4096]);
                ready.clear_ready();
                if memory.check_for_new_oom_kill() && !run_ended.is_cancelled() {
                    container.mark_oom_reported();
                    this.events.emit_container_event(&container.info(), "oom", &[]);
                }
            }
        });
    }
}
