//! Paths of containers and plugins below the data root, the exec root and the parent cgroup.

use crate::config::EngineConfig;
use skep_fs::normalize_absolute_path;
use skep_model::container::ContainerInfo;
use skep_model::id::ContainerId;
use std::path::PathBuf;

/// How many characters of a container's ID are used to name its run directory. The number is small because the
/// directory holds Unix sockets, whose paths have a length limit.
const RUN_DIR_ID_LENGTH: usize = 16;

#[derive(Debug)]
pub(crate) struct EnginePaths {
    data_root: PathBuf,
    exec_root: PathBuf,
    cgroup_parent: String,
}

impl EnginePaths {
    pub(crate) fn new(config: &EngineConfig) -> Self {
        Self {
            data_root: config.data_root.clone(),
            exec_root: config.exec_root.clone(),
            cgroup_parent: config.cgroup_parent.clone(),
        }
    }

    pub(crate) fn memory_roots_parent(&self) -> PathBuf {
        self.exec_root.join("memory")
    }

    /// Returns what takes the place of the data root for a container that was created on a full disk.
    pub(crate) fn memory_root(&self, id: &ContainerId) -> PathBuf {
        self.memory_roots_parent().join(&id.0)
    }

    pub(crate) fn is_in_memory(&self, id: &ContainerId) -> bool {
        self.memory_root(id).exists()
    }

    fn storage_root(&self, id: &ContainerId) -> PathBuf {
        if self.is_in_memory(id) { self.memory_root(id) } else { self.data_root.clone() }
    }

    pub(crate) fn container_dir(&self, id: &ContainerId) -> PathBuf {
        self.storage_root(id).join("containers").join(&id.0)
    }

    pub(crate) fn overlay_dir(&self, id: &ContainerId) -> PathBuf {
        self.storage_root(id).join("overlay").join(&id.0)
    }

    pub(crate) fn run_dirs_parent(&self) -> PathBuf {
        self.exec_root.join("c")
    }

    pub(crate) fn container_run_dir(&self, id: &ContainerId) -> PathBuf {
        self.run_dirs_parent().join(id.0.get(..RUN_DIR_ID_LENGTH).unwrap_or(&id.0))
    }

    pub(crate) fn exec_run_dir(&self, container: &ContainerId, exec: &str) -> PathBuf {
        self.container_run_dir(container).join("exec").join(exec.get(..RUN_DIR_ID_LENGTH).unwrap_or(exec))
    }

    /// Returns libcontainer's state directory.
    pub(crate) fn libcontainer_state_dir(&self) -> PathBuf {
        self.exec_root.join("runtime")
    }

    pub(crate) fn cgroup_path(&self, info: &ContainerInfo) -> String {
        let parent = match info.host.cgroup_parent.as_str() {
            "" => self.cgroup_parent.as_str(),
            own => own,
        };
        normalize_absolute_path(&format!("/{parent}/{}", info.id))
    }

    /// Returns the path of a container's log file. API clients are shown this path only if the log driver is json-file.
    pub(crate) fn log_path(&self, info: &ContainerInfo) -> PathBuf {
        self.container_dir(&info.id).join(format!("{}-json.log", info.id))
    }

    pub(crate) fn plugin_run_dirs_parent(&self) -> PathBuf {
        self.exec_root.join("p")
    }

    pub(crate) fn plugin_run_dir(&self, id: &str) -> PathBuf {
        self.plugin_run_dirs_parent().join(id.get(..RUN_DIR_ID_LENGTH).unwrap_or(id))
    }
}
