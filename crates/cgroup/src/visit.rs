//! Membership in groups that libcontainer does not make.

use crate::Hierarchy;
use std::fs;
use std::io::{Error, ErrorKind, Result};
use std::path::{Path, PathBuf};

/// This process in a container's groups of named hierarchies (`name=systemd`), of version 2 beside
/// version 1, and of controllers that are younger than libcontainer's list. What it forks meanwhile
/// is born there; without that a container would share the groups of its daemon.
#[derive(Debug)]
pub struct Visit {
    /// The groups where it came from.
    origin: Vec<PathBuf>,
}

impl Visit {
    /// Makes the groups `path` in the `hierarchies` that need it, and enters them.
    ///
    /// # Errors
    /// The kernel's error, with the group's name. This process may be in some of them then.
    pub fn begin(hierarchies: &[Hierarchy], path: &Path) -> Result<Self> {
        let mut visit = Self { origin: Vec::new() };
        let here = fs::read_to_string("/proc/self/cgroup")?;
        create_unified_parent(hierarchies, path)?;
        for hierarchy in hierarchies.iter().filter(|hierarchy| !hierarchy.is_managed()) {
            let Some(group) = hierarchy.group(path) else { continue };
            match fs::create_dir_all(&group) {
                // Nobody can be moved where a machine shows a tree for reading only.
                Err(error) if error.kind() == ErrorKind::ReadOnlyFilesystem => continue,
                made => made.map_err(|error| named(&group, &error))?,
            }
            let origin = here.lines().find_map(|line| hierarchy.directory_of_line(line));
            enter(&group)?;
            visit.origin.extend(origin);
        }
        Ok(visit)
    }

    /// Goes back.
    ///
    /// # Errors
    /// The kernel's error, with the group's name.
    pub fn end(self) -> Result<()> {
        self.origin.iter().try_for_each(|group| enter(group))
    }
}

/// libcontainer checks for a parent group and then creates it, so of two containers that start first after a boot, one
/// can fail with "File exists". On version 1 it tolerates an existing directory.
fn create_unified_parent(hierarchies: &[Hierarchy], path: &Path) -> Result<()> {
    let unified = hierarchies.iter().find(|hierarchy| hierarchy.is_managed() && !hierarchy.is_version_1());
    let group = unified.and_then(|hierarchy| hierarchy.group(path));
    let Some(parent) = group.as_deref().and_then(Path::parent) else { return Ok(()) };
    match fs::create_dir_all(parent) {
        // libcontainer reports that itself.
        Err(error) if error.kind() == ErrorKind::ReadOnlyFilesystem => Ok(()),
        created => created.map_err(|error| named(parent, &error)),
    }
}

fn enter(group: &Path) -> Result<()> {
    // `0` is the writer.
    fs::write(crate::Entry::of(group).file, "0").map_err(|error| named(group, &error))
}

fn named(group: &Path, error: &Error) -> Error {
    Error::new(error.kind(), format!("control group {}: {error}", group.display()))
}
