//! Maintains the absolute host paths in a container's state file. They are recomputed on load, so that the data root
//! can be moved. They are stored nonetheless, because older versions of skep read them.

use super::ContainerLifecycle;
use skep_model::container::{ContainerInfo, MountKind};
use std::path::{Path, PathBuf};

impl ContainerLifecycle {
    /// Stores in `info` the host paths of the container's own files and of its image's layer directories (`layers`).
    pub(super) fn set_storage_paths(&self, info: &mut ContainerInfo, layers: &[PathBuf]) {
        let text = |path: PathBuf| path.to_string_lossy().into_owned();
        let dir = self.paths.container_dir(&info.id);
        let overlay = self.paths.overlay_dir(&info.id);
        // A salvaged record has the path without the driver.
        if info.host.log_config.driver == "json-file" || !info.log_path.is_empty() {
            info.log_path = text(self.paths.log_path(info));
        }
        info.hostname_path = text(dir.join("hostname"));
        info.hosts_path = text(dir.join("hosts"));
        info.resolv_conf_path = text(dir.join("resolv.conf"));
        info.lower_dir = layers.iter().map(|path| path.to_string_lossy()).collect::<Vec<_>>().join(":");
        info.merged_dir = text(overlay.join("merged"));
        info.upper_dir = text(overlay.join("diff"));
        info.work_dir = text(overlay.join("work"));
    }

    /// Rewrites the host paths in a container's loaded state so that they point into the current data root, which may
    /// have been moved. Bind mount sources are left alone. Returns whether anything changed.
    pub(super) fn rebase_paths_on_data_root(&self, info: &mut ContainerInfo) -> bool {
        if self.paths.is_in_memory(&info.id) {
            return false;
        }
        // `<data root>/containers/<id>/hosts`
        let old_root = Path::new(&info.hosts_path).ancestors().nth(3).unwrap_or(&self.config.data_root).to_owned();
        let mut changed = old_root != self.config.data_root;
        if changed {
            self.set_storage_paths(info, &self.images.layer_dirs(&info.image_id).unwrap_or_default());
        }
        for point in info.mounts.iter_mut().filter(|point| point.kind == MountKind::Volume) {
            if let Some(source) =
                self.volumes.rebase_mount_source_on_data_root(&point.name, Path::new(&point.source), &old_root)
            {
                point.source = source.to_string_lossy().into_owned();
                changed = true;
            }
        }
        changed
    }
}
