//! Lets another component confine a container before its process starts, and freeze it without the engine.

use super::ContainerLifecycle;
use crate::container::shim_client::{ShimAwaitingStart, read_main_pid_and_start_time};
use async_trait::async_trait;
use skep_cgroup::Freezer;
use skep_model::Result;
use skep_model::container::{ContainerInfo, ContainerStatus};
use skep_os::lock_ignoring_poison;
use std::io;
use std::path::PathBuf;
use std::sync::Weak;

/// What another process needs to freeze a container and to block its traffic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerHandles {
    /// A process that is in the container's network namespace for as long as the container runs.
    pub pid: u32,
    /// That process's start time in clock ticks since the boot.
    pub start_ticks: u64,
    pub freezer_dir: PathBuf,
    /// This file exists while the engine needs the container frozen for a snapshot. The engine creates it first, and
    /// then refuses the snapshot if the container is frozen already. It is empty until a watchdog ends the pause.
    pub snapshot_marker: PathBuf,
}

/// Is asked before the process of each container starts, when its network is connected.
#[async_trait]
pub trait ContainerStartGuard: Send + Sync {
    /// An error fails the start.
    async fn admit(&self, info: &ContainerInfo, handles: ContainerHandles) -> Result<()>;
}

impl ContainerLifecycle {
    pub(crate) fn set_start_guard(&self, guard: Weak<dyn ContainerStartGuard>) {
        *lock_ignoring_poison(&self.start_guard) = Some(guard);
    }

    pub(super) async fn ask_start_guard(&self, info: &ContainerInfo, shim: &ShimAwaitingStart) -> Result<()> {
        let guard = lock_ignoring_poison(&self.start_guard).as_ref().and_then(Weak::upgrade);
        match guard {
            Some(guard) => guard.admit(info, self.container_handles(info, shim.pid, shim.start_ticks)).await,
            None => Ok(()),
        }
    }

    pub(crate) fn handles_of_running_container(&self, info: &ContainerInfo) -> ContainerHandles {
        // No process has the start time `MAX`, so a container that has ended cannot be taken for another.
        let started = read_main_pid_and_start_time(&self.paths.container_run_dir(&info.id), info);
        self.container_handles(info, info.state.pid, started.map_or(u64::MAX, |started| started.pid_start_ticks))
    }

    fn container_handles(&self, info: &ContainerInfo, pid: u32, start_ticks: u64) -> ContainerHandles {
        let snapshot_marker = self.backup_pause_marker_dir().join(info.id.as_str());
        ContainerHandles { pid, start_ticks, freezer_dir: self.freezer_dir(info), snapshot_marker }
    }

    pub(super) fn freezer_dir(&self, info: &ContainerInfo) -> PathBuf {
        self.kernel.cgroup_dir("freezer", &self.paths.cgroup_path(info))
    }

    /// Whether a container is frozen although the engine has not paused it.
    pub(super) fn is_frozen_externally(&self, info: &ContainerInfo) -> bool {
        // A cgroup that cannot be read has been removed with the container's processes.
        info.state.status == ContainerStatus::Running && Freezer(&self.freezer_dir(info)).is_frozen().unwrap_or(false)
    }

    /// Completes a SIGKILL, which cgroup v1 does not deliver to frozen processes.
    pub(super) fn kill_if_frozen_externally(&self, info: &ContainerInfo) -> Result<()> {
        if !self.is_frozen_externally(info) {
            return Ok(());
        }
        match Freezer(&self.freezer_dir(info)).kill_frozen_processes() {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error.into()),
            _ => Ok(()),
        }
    }
}
