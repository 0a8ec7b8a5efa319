//! Temporarily moves this process into those of a container's cgroups that libcontainer does not create, so that the
//! container inherits them.

use crate::Hierarchy;
use std::fs;
use std::io::{Error, ErrorKind, Result};
use std::path::{Path, PathBuf};

/// This process's temporary membership in a container's cgroups, in those hierarchies that libcontainer does not
/// manage. The container's process is forked during this time, so it inherits these cgroups instead of staying in the
/// daemon's.
///
/// Libcontainer does not manage named hierarchies (`name=systemd`), the v2 hierarchy in hybrid mode, or newer
/// controllers that it does not know.
#[derive(Debug)]
pub struct TemporarilyJoinedCgroups {
    /// This process's original cgroups, to which it returns afterwards.
    origin: Vec<PathBuf>,
}

impl TemporarilyJoinedCgroups {
    /// Creates and joins the cgroup `path` in each of the `hierarchies` that libcontainer skips.
    ///
    /// # Errors
    /// A cgroup cannot be created or joined. The process may have joined some of them already.
    pub fn join_cgroups(hierarchies: &[Hierarchy], path: &Path) -> Result<Self> {
        let mut visit = Self { origin: Vec::new() };
        let here = fs::read_to_string("/proc/self/cgroup")?;
        for hierarchy in hierarchies.iter().filter(|hierarchy| !hierarchy.is_managed_by_libcontainer()) {
            let Some(group) = hierarchy.cgroup_dir(path) else { continue };
            match fs::create_dir_all(&group) {
                // Skip hierarchies that are mounted read-only.
                Err(error) if error.kind() == ErrorKind::ReadOnlyFilesystem => continue,
                made => made.map_err(|error| add_cgroup_path_to_error(&group, &error))?,
            }
            let origin = here.lines().find_map(|line| hierarchy.dir_from_proc_cgroup_line(line));
            join_cgroup(&group)?;
            visit.origin.extend(origin);
        }
        Ok(visit)
    }

    /// Moves this process back to its original cgroups.
    ///
    /// # Errors
    /// A cgroup cannot be joined.
    pub fn return_to_original_cgroups(self) -> Result<()> {
        self.origin.iter().try_for_each(|group| join_cgroup(group))
    }
}

fn join_cgroup(group: &Path) -> Result<()> {
    // `0` means the writing process.
    fs::write(crate::CgroupMembershipFile::for_cgroup_dir(group).file, "0")
        .map_err(|error| add_cgroup_path_to_error(group, &error))
}

fn add_cgroup_path_to_error(group: &Path, error: &Error) -> Error {
    Error::new(error.kind(), format!("control group {}: {error}", group.display()))
}
