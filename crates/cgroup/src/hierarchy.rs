//! The mounted cgroup hierarchies.

use crate::{ROOT, relative_to_cgroup_root};
use std::fs;
use std::path::{Path, PathBuf};

/// The cgroup v1 controllers for which libcontainer creates groups.
const MANAGED: [&str; 12] = [
    "cpu",
    "cpuacct",
    "cpuset",
    "devices",
    "freezer",
    "memory",
    "pids",
    "blkio",
    "hugetlb",
    "perf_event",
    "net_cls",
    "net_prio",
];

/// One mounted cgroup hierarchy: `memory`, `cpu,cpuacct`, `name=systemd`, or the unified v2 hierarchy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hierarchy {
    /// The hierarchy's mount point.
    point: PathBuf,
    /// The cgroup visible at the mount point. Differs from `/` if the host is itself a container.
    root: PathBuf,
    /// The mount options of a cgroup v1 hierarchy, which include its controller names or its `name=...`. Empty for
    /// cgroup v2.
    names: Vec<String>,
}

impl Hierarchy {
    /// Returns the hierarchies mounted below `/sys/fs/cgroup`, without duplicates.
    #[must_use]
    pub fn list_mounted() -> Vec<Self> {
        // Without `/proc`, no hierarchy can be found. The paths of unrelated mounts need not be UTF-8.
        let mountinfo = fs::read("/proc/self/mountinfo").unwrap_or_default();
        Self::parse_mountinfo(&String::from_utf8_lossy(&mountinfo))
    }

    /// Extracts the cgroup hierarchies from the text of `mountinfo`. Parsed by hand, because depending on `procfs`
    /// would enlarge the monitor binary, which links this crate and runs once per container.
    fn parse_mountinfo(mountinfo: &str) -> Vec<Self> {
        let mut found: Vec<Self> = Vec::new();
        for hierarchy in mountinfo.lines().filter_map(Self::parse_mount_line) {
            // A later mount hides an earlier one at the same path. A hierarchy mounted twice is listed once.
            found.retain(|known| known.point != hierarchy.point);
            if !found.iter().any(|known| known.names == hierarchy.names) {
                found.push(hierarchy);
            }
        }
        found
    }

    /// Parses a mountinfo line such as `34 32 0:31 / /sys/fs/cgroup/cpu rw,relatime - cgroup cgroup rw,cpu,cpuacct`.
    fn parse_mount_line(line: &str) -> Option<Self> {
        let (mount, file_system) = line.split_once(" - ")?;
        let mut mount = mount.split(' ').skip(3);
        let root = PathBuf::from(mount.next()?);
        let point = PathBuf::from(mount.next()?);
        let mut file_system = file_system.split(' ');
        let names = match file_system.next()? {
            "cgroup2" => Vec::new(),
            "cgroup" => {
                // Options such as `xattr` stay in the list. They are harmless because they are never looked up.
                file_system.nth(1)?.split(',').filter(|name| !matches!(*name, "rw" | "ro")).map(str::to_owned).collect()
            }
            _ => return None,
        };
        point.starts_with(ROOT).then_some(Self { point, root, names })
    }

    /// Whether libcontainer creates a per-container cgroup in this hierarchy.
    #[must_use]
    pub fn is_managed_by_libcontainer(&self) -> bool {
        self.point == Path::new(ROOT) || self.names.iter().any(|name| MANAGED.contains(&name.as_str()))
    }

    /// Returns the directory of the cgroup `path` in this hierarchy. Returns `None` if `path` is the root cgroup or
    /// contains `..`.
    #[must_use]
    pub fn cgroup_dir(&self, path: &Path) -> Option<PathBuf> {
        Some(self.point.join(relative_to_cgroup_root(path)?))
    }

    /// Returns the last component of the mount point, such as `cpu,cpuacct`.
    #[must_use]
    pub fn mount_dir_name(&self) -> Option<&Path> {
        self.point.file_name().map(Path::new)
    }

    /// Whether this is a cgroup v1 hierarchy.
    #[must_use]
    pub fn is_cgroup_v1(&self) -> bool {
        !self.names.is_empty()
    }

    /// Returns the individual controller names if several share this hierarchy, such as `cpu` and `cpuacct`. These are
    /// needed because programs also look for the hierarchy under each of these names.
    pub fn co_mounted_controllers(&self) -> impl Iterator<Item = &str> {
        let name = self.mount_dir_name().and_then(Path::to_str).filter(|name| name.contains(','));
        name.into_iter().flat_map(|name| name.split(','))
    }

    /// Returns the cgroup directory named by a line of `/proc/PID/cgroup`, or `None` if the line is about another
    /// hierarchy.
    pub(crate) fn dir_from_proc_cgroup_line(&self, line: &str) -> Option<PathBuf> {
        let mut parts = line.splitn(3, ':');
        let _hierarchy_id = parts.next()?;
        let controllers = parts.next()?;
        let path = parts.next()?;
        let is_this_hierarchy = match controllers {
            "" => self.names.is_empty(),
            controllers => controllers.split(',').all(|wanted| self.names.iter().any(|name| name == wanted)),
        };
        let path = Path::new(path);
        let below = path.strip_prefix(&self.root).or_else(|_| path.strip_prefix("/")).ok()?;
        is_this_hierarchy.then(|| self.point.join(below))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HYBRID: &str = "\
32 23 0:29 / /sys/fs/cgroup rw,relatime - tmpfs tmpfs rw,mode=755
33 32 0:30 / /sys/fs/cgroup/cpu,cpuacct rw,relatime shared:9 - cgroup cgroup rw,cpu,cpuacct
41 32 0:38 / /sys/fs/cgroup/systemd rw,relatime - cgroup cgroup rw,xattr,name=systemd
42 32 0:39 / /sys/fs/cgroup/unified rw,relatime - cgroup2 cgroup2 rw,nsdelegate
43 32 0:40 / /sys/fs/cgroup/misc rw,relatime - cgroup cgroup rw,misc
99 23 0:30 /x /run/other/cpu rw,relatime - cgroup cgroup rw,cpu,cpuacct
";

    #[test]
    fn hierarchies_are_known_by_what_they_control() {
        let found = Hierarchy::parse_mountinfo(HYBRID);
        let managed: Vec<bool> = found.iter().map(Hierarchy::is_managed_by_libcontainer).collect();
        assert_eq!(managed, [true, false, false, false]);
        assert_eq!(found[0].co_mounted_controllers().collect::<Vec<_>>(), ["cpu", "cpuacct"]);
        assert_eq!(found[1].co_mounted_controllers().count(), 0);
        let directory = |line: &str| found.iter().find_map(|hierarchy| hierarchy.dir_from_proc_cgroup_line(line));
        assert_eq!(directory("4:cpuacct,cpu:/a/b"), Some("/sys/fs/cgroup/cpu,cpuacct/a/b".into()));
        assert_eq!(directory("9:name=systemd:/a"), Some("/sys/fs/cgroup/systemd/a".into()));
        assert_eq!(directory("0::/a"), Some("/sys/fs/cgroup/unified/a".into()));
        assert_eq!(directory("3:memory:/a"), None);
        assert_eq!(directory("garbage"), None);
    }

    #[test]
    fn version_2_alone_is_managed() {
        let found =
            Hierarchy::parse_mountinfo("30 23 0:26 / /sys/fs/cgroup rw shared:4 - cgroup2 cgroup2 rw,nsdelegate\n");
        assert!(found.len() == 1 && found[0].is_managed_by_libcontainer() && !found[0].is_cgroup_v1());
    }

    #[test]
    fn a_machine_that_is_a_container_sees_its_own_group_as_the_root() {
        let line = "33 32 0:30 /docker/x /sys/fs/cgroup/memory ro,relatime - cgroup cgroup rw,memory\n";
        let found = Hierarchy::parse_mountinfo(line);
        assert_eq!(
            found[0].dir_from_proc_cgroup_line("3:memory:/docker/x/skep/y"),
            Some("/sys/fs/cgroup/memory/skep/y".into())
        );
    }
}
