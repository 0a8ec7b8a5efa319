//! Removes orphaned container data at engine startup. Nothing is removed based on an incomplete listing, so that an I/O
//! error cannot make user data look orphaned.

use super::ContainerLifecycle;
use crate::container::shim_launcher::remove_run_dir;
use crate::container::{memory_storage, shim_client};
use crate::dir_cleanup::{REMOVING_SUFFIX, list_subdirectories, remove_dir_tree};
use crate::id::is_full_hex_id;
use crate::sys::process;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

impl ContainerLifecycle {
    /// Removes the directories and cgroups that no container record refers to.
    pub(crate) async fn remove_orphaned_data(self: &Arc<Self>) {
        let all = self.registry.list_container_infos();
        let known: BTreeSet<&str> = all.iter().map(|info| info.id.as_str()).collect();
        // A container with an unreadable record may be running, so treat it as alive.
        let alive = || all.iter().filter(|info| info.state.status.is_running() || info.unreadable.is_some());
        let run_names: BTreeSet<PathBuf> = alive().map(|info| self.paths.container_run_dir(&info.id)).collect();
        self.remove_orphaned_run_dirs(&run_names);
        let mut over: BTreeSet<String> = known.iter().map(|id| (*id).to_owned()).collect();
        for info in alive() {
            over.remove(info.id.as_str());
        }
        for root in ["containers", "overlay"] {
            over.extend(remove_orphaned_dirs(&self.config.data_root.join(root), &known));
        }
        let memory_roots = self.paths.memory_roots_parent();
        for id in list_subdirs(&memory_roots).iter().filter(|id| !known.contains(id.as_str())) {
            memory_storage::remove(&memory_roots.join(id));
        }
        for volume in self.volumes.list() {
            if !volume.made_for.is_empty() && !known.contains(volume.made_for.as_str()) {
                self.volumes.remove_if_anonymous(&volume.name, &*self.registry).await;
            }
        }
        let using = alive().map(|info| info.id.0.clone()).collect();
        self.volumes.release_stale_mounts(&using).await;
        self.remove_leftover_cgroups(&over);
    }

    fn remove_orphaned_run_dirs(&self, alive: &BTreeSet<PathBuf>) {
        for name in list_subdirs(&self.paths.run_dirs_parent()) {
            let dir = self.paths.run_dirs_parent().join(name);
            if !alive.contains(&dir) {
                let dir = move_orphaned_run_dir_aside(&dir);
                kill_orphaned_container(&dir);
                remove_run_dir(&dir);
            }
        }
    }

    /// Removes the empty cgroups of the stopped or removed containers whose IDs are in `over`. Other cgroups are left
    /// alone, because another daemon may share the parent cgroup.
    fn remove_leftover_cgroups(&self, over: &BTreeSet<String>) {
        let parent = self.config.cgroup_parent.trim_matches('/');
        if parent.is_empty() {
            return;
        }
        for root in self.kernel.cgroup_mount_points() {
            let dir = root.join(parent);
            // Removal fails harmlessly for a cgroup that is gone or in use.
            for name in list_subdirs(&dir).iter().filter(|name| over.contains(*name)) {
                let _ = std::fs::remove_dir(dir.join(name));
            }
        }
    }
}

/// Removes each container directory in `root` whose ID is not in `known`, and returns the removed IDs.
fn remove_orphaned_dirs(root: &Path, known: &BTreeSet<&str>) -> Vec<String> {
    let mut swept = Vec::new();
    for name in list_subdirs(root) {
        let id = name.strip_suffix(REMOVING_SUFFIX).unwrap_or(&name).trim_start_matches('.');
        if !is_full_hex_id(id) || known.contains(name.as_str()) {
            continue;
        }
        match remove_dir_tree(&root.join(&name)) {
            Ok(()) => swept.push(id.to_owned()),
            Err(error) => tracing::warn!(%name, %error, "cannot remove orphaned container files"),
        }
    }
    swept
}

/// Renames a run directory that belongs to no known container, and returns its new path.
///
/// A leftover shim (the helper process that launches a container) could still be about to start that container. After
/// the rename, the shim cannot write its start record to the directory, and therefore kills the container. If it wrote
/// the record before the rename, the caller can use the record to find the container.
fn move_orphaned_run_dir_aside(run_dir: &Path) -> PathBuf {
    let aside = run_dir.with_extension("aside");
    match std::fs::rename(run_dir, &aside) {
        Ok(()) => aside,
        Err(_) => run_dir.to_owned(),
    }
}

/// Kills the container that was started from `run_dir` but that the engine no longer knows. Its shim then exits too.
fn kill_orphaned_container(run_dir: &Path) {
    let Ok(Some(started)) = shim_client::read_start_record(run_dir) else { return };
    process::kill_unless_pid_reused(started.pid, started.pid_start_ticks);
}

/// Lists the names of the subdirectories of `dir`. An I/O error only shortens the list, because the next startup's
/// cleanup covers the missed ones.
fn list_subdirs(dir: &Path) -> Vec<String> {
    let (names, complete) = list_subdirectories(dir);
    if let Err(error) = complete {
        tracing::warn!(dir = %dir.display(), %error, "cannot list all orphaned container files");
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_directories_of_unknown_containers_are_swept() {
        let root = tempfile::tempdir().unwrap();
        let known = "a".repeat(64);
        let lost_exit_record = "b".repeat(64);
        let dying = "c".repeat(64);
        for name in [&known, &lost_exit_record, &format!(".{dying}{REMOVING_SUFFIX}"), "lost+found", "backup"] {
            std::fs::create_dir(root.path().join(name)).unwrap();
        }
        let mut swept = remove_orphaned_dirs(root.path(), &[known.as_str()].into());
        swept.sort();
        assert_eq!(swept, [lost_exit_record, dying]);
        let (mut left, complete) = list_subdirectories(root.path());
        complete.unwrap();
        left.sort();
        assert_eq!(left, [known, "backup".to_owned(), "lost+found".to_owned()]);
        assert!(matches!(list_subdirectories(&root.path().join("nosuch")), (names, Ok(())) if names.is_empty()));
        std::fs::write(root.path().join("file"), "").unwrap();
        assert!(list_subdirectories(&root.path().join("file")).1.is_err());
    }
}
