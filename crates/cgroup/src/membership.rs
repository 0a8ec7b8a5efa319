//! Temporary membership in the cgroups that libcontainer does not create.

use crate::Hierarchy;
use std::fs;
use std::io::{Error, ErrorKind, Result};
use std::path::{Path, PathBuf};

/// Temporarily moves this process into a container's cgroups in the hierarchies that libcontainer skips: named ones
/// (`name=systemd`), v2 in hybrid mode, and controllers newer than its list. Children forked meanwhile start there;
/// otherwise the container would share the daemon's cgroups.
#[derive(Debug)]
pub struct TemporaryMembership {
    /// This process's original cgroups, to which it returns afterwards.
    origin: Vec<PathBuf>,
}

impl TemporaryMembership {
    /// Creates and joins the cgroup `path` in each of the `hierarchies` that libcontainer skips.
    ///
    /// # Errors
    /// A cgroup cannot be created or joined. The process may have joined some of them already.
    pub fn begin(hierarchies: &[Hierarchy], path: &Path) -> Result<Self> {
        let mut visit = Self { origin: Vec::new() };
        let here = fs::read_to_string("/proc/self/cgroup")?;
        create_unified_parent(hierarchies, path)?;
        for hierarchy in hierarchies.iter().filter(|hierarchy| !hierarchy.is_managed()) {
            let Some(group) = hierarchy.group(path) else { continue };
            match fs::create_dir_all(&group) {
                // Skip hierarchies that are mounted read-only.
                Err(error) if error.kind() == ErrorKind::ReadOnlyFilesystem => continue,
                made => made.map_err(|error| with_cgroup_context(&group, &error))?,
            }
            let origin = here.lines().find_map(|line| hierarchy.directory_of_line(line));
            join_cgroup(&group)?;
            visit.origin.extend(origin);
        }
        Ok(visit)
    }

    /// Moves this process back to its original cgroups.
    ///
    /// # Errors
    /// A cgroup cannot be joined.
    pub fn end(self) -> Result<()> {
        self.origin.iter().try_for_each(|group| join_cgroup(group))
    }
}

/// On cgroup v2, creates the parent cgroup before libcontainer tries to. Libcontainer checks for the directory and then
/// creates it, so when the first two containers after boot race, one can fail with "File exists". On v1, libcontainer
/// tolerates an existing directory.
fn create_unified_parent(hierarchies: &[Hierarchy], path: &Path) -> Result<()> {
    let unified = hierarchies.iter().find(|hierarchy| hierarchy.is_managed() && !hierarchy.is_version_1());
    let group = unified.and_then(|hierarchy| hierarchy.group(path));
    let Some(parent) = group.as_deref().and_then(Path::parent) else { return Ok(()) };
    match fs::create_dir_all(parent) {
        // libcontainer reports that itself.
        Err(error) if error.kind() == ErrorKind::ReadOnlyFilesystem => Ok(()),
        created => created.map_err(|error| with_cgroup_context(parent, &error)),
    }
}

fn join_cgroup(group: &Path) -> Result<()> {
    // `0` means the writing process.
    fs::write(crate::Entry::of(group).file, "0").map_err(|error| with_cgroup_context(group, &error))
}

fn with_cgroup_context(group: &Path, error: &Error) -> Error {
    Error::new(error.kind(), format!("control group {}: {error}", group.display()))
}
