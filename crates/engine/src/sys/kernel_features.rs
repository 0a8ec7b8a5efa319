//! The kernel's features and our privileges, probed once when the engine opens.

use procfs::{Current, Meminfo};
use skep_cgroup::ProcessorSet;
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

const CGROUP_ROOT: &str = "/sys/fs/cgroup";

/// The kernel's features and the daemon's privileges.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KernelFeatures {
    /// The capabilities that can be granted to a container, as `CAP_...` names.
    pub capabilities: BTreeSet<String>,
    /// Whether the daemon has `CAP_SYS_RESOURCE`, which permits raising hard rlimits and lowering `oom_score_adj`.
    pub sys_resource: bool,
    /// The daemon's hard rlimits by name (such as `nofile`); `u64::MAX` means unlimited.
    pub hard_limits: Vec<(String, u64)>,
    /// The soft limit of open files that the daemon was started with.
    pub open_files: u64,
    pub oom_score_adj: i32,
    /// Whether the host uses the unified cgroup v2 hierarchy.
    pub cgroup_v2: bool,
    /// The available cgroup controllers, such as `memory`, `cpu` and `pids`.
    pub controllers: BTreeSet<String>,
    pub swap_limit: bool,
    /// The set of CPUs available to containers.
    pub processors: ProcessorSet,
    /// The NUMA nodes, which are listed in the same form.
    pub memory_nodes: ProcessorSet,
    pub cpus: usize,
    pub memory_bytes: u64,
    /// The sysfs directories of the CPUs' thermal throttling counters. A container could use them as a side channel to
    /// observe other workloads.
    pub thermal_counters: Vec<String>,
}

/// Checks that the kernel has openat2(2), which is needed to resolve paths in images and is the newest kernel feature
/// that skep requires.
///
/// # Errors
/// The kernel is too old. The message names its release and the required one.
pub fn require_supported_kernel() -> skep_model::Result<()> {
    use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, openat2};
    let opened = openat2(CWD, "/", OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty(), ResolveFlags::empty());
    if !matches!(opened, Err(rustix::io::Errno::NOSYS)) {
        return Ok(());
    }
    let release = rustix::system::uname().release().to_string_lossy().into_owned();
    let text = format!("skep needs Linux 5.10 or later: this is {release}, which has no openat2(2)");
    Err(skep_model::Error::not_implemented(text))
}

/// Counts the CPUs available to containers, regardless of the daemon's own affinity.
pub fn processor_count() -> usize {
    ProcessorSet::available().count()
}

impl KernelFeatures {
    /// Detects the features of the running kernel.
    pub fn probe() -> Self {
        let capabilities = bounding_capabilities();
        let cgroup_v2 = Path::new(CGROUP_ROOT).join("cgroup.controllers").exists();
        let controllers = available_cgroup_controllers(cgroup_v2);
        let swap_limit = if cgroup_v2 {
            supports_swap_limit(Path::new(CGROUP_ROOT))
        } else {
            Path::new("/sys/fs/cgroup/memory/memory.memsw.limit_in_bytes").exists()
        };
        let processors = ProcessorSet::available();
        Self {
            sys_resource: capabilities.contains("CAP_SYS_RESOURCE"),
            capabilities,
            hard_limits: read_hard_rlimits(),
            open_files: rustix::process::getrlimit(rustix::process::Resource::Nofile).current.unwrap_or(u64::MAX),
            oom_score_adj: read_file_or_empty("/proc/self/oom_score_adj").trim().parse().unwrap_or(0),
            cgroup_v2,
            controllers,
            swap_limit,
            cpus: processors.count(),
            processors,
            memory_nodes: ProcessorSet::memory_nodes(),
            memory_bytes: total_memory_bytes(),
            thermal_counters: thermal_throttle_dirs(Path::new("/sys/devices/system/cpu")),
        }
    }

    /// Returns the highest value that the daemon is permitted to set for the named rlimit.
    pub fn hard_rlimit(&self, name: &str) -> u64 {
        if self.sys_resource {
            return u64::MAX;
        }
        self.hard_limits.iter().find(|(known, _)| known == name).map_or(u64::MAX, |(_, hard)| *hard)
    }

    /// Returns the directory of the cgroup `path` in the hierarchy of `controller`.
    pub fn cgroup_dir(&self, controller: &str, path: &str) -> PathBuf {
        let root = Path::new(CGROUP_ROOT);
        let base = if self.cgroup_v2 { root.to_owned() } else { root.join(controller) };
        base.join(path.trim_start_matches('/'))
    }

    /// Lists the cgroup files that set an I/O weight. Not cached, because loading an I/O scheduler module adds its
    /// file.
    pub fn io_weight_files(&self) -> Vec<&'static str> {
        io_weight_files(&self.cgroup_dir("blkio", ""))
    }

    /// Returns the mount points of all cgroup hierarchies.
    pub fn cgroup_mount_points(&self) -> Vec<PathBuf> {
        if self.cgroup_v2 {
            return vec![PathBuf::from(CGROUP_ROOT)];
        }
        let entries = fs::read_dir(CGROUP_ROOT).into_iter().flatten().flatten();
        entries.map(|entry| entry.path()).filter(|path| path.is_dir()).collect()
    }
}

/// Whether cgroup v2 supports swap limits on this host. The root cgroup has no swap control files, so its children are
/// checked. If no child has the memory controller, support is assumed, because it is standard since Linux 6.1.
fn supports_swap_limit(root: &Path) -> bool {
    let groups = fs::read_dir(root).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut limited = groups.filter(|group| group.join("memory.max").exists()).peekable();
    limited.peek().is_none() || limited.any(|group| group.join("memory.swap.max").exists())
}

/// Lists the I/O weight files that exist. The root cgroup lacks most of them, so its children are checked too.
fn io_weight_files(root: &Path) -> Vec<&'static str> {
    let children = fs::read_dir(root).into_iter().flatten().flatten().map(|entry| entry.path());
    let groups: Vec<PathBuf> = children.filter(|path| path.is_dir()).chain([root.to_owned()]).collect();
    let exists = |file: &str| groups.iter().any(|group| group.join(file).exists());
    let files = ["io.weight", "io.bfq.weight", "blkio.weight", "blkio.bfq.weight"];
    // The root's `io.cost.qos` implies `io.weight`, even while no cgroup uses the controller.
    files.into_iter().filter(|&file| exists(file) || (file == "io.weight" && exists("io.cost.qos"))).collect()
}

fn thermal_throttle_dirs(processors: &Path) -> Vec<String> {
    let directories = fs::read_dir(processors).into_iter().flatten().flatten();
    let counters = directories.map(|directory| directory.path().join("thermal_throttle")).filter(|path| path.exists());
    let mut counters: Vec<String> = counters.map(|path| path.to_string_lossy().into_owned()).collect();
    counters.sort_unstable();
    counters
}

fn read_file_or_empty(path: &str) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

fn bounding_capabilities() -> BTreeSet<String> {
    let set = caps::read(None, caps::CapSet::Bounding).unwrap_or_default();
    let effective = caps::read(None, caps::CapSet::Effective).unwrap_or_default();
    set.intersection(&effective).map(ToString::to_string).collect()
}

fn read_hard_rlimits() -> Vec<(String, u64)> {
    let text = read_file_or_empty("/proc/self/limits");
    let rows = [
        ("cpu", "Max cpu time"),
        ("fsize", "Max file size"),
        ("data", "Max data size"),
        ("stack", "Max stack size"),
        ("core", "Max core file size"),
        ("rss", "Max resident set"),
        ("nproc", "Max processes"),
        ("nofile", "Max open files"),
        ("memlock", "Max locked memory"),
        ("as", "Max address space"),
        ("locks", "Max file locks"),
        ("sigpending", "Max pending signals"),
        ("msgqueue", "Max msgqueue size"),
        ("nice", "Max nice priority"),
        ("rtprio", "Max realtime priority"),
        ("rttime", "Max realtime timeout"),
    ];
    rows.iter()
        .filter_map(|(name, title)| {
            let rest = text.lines().find_map(|line| line.strip_prefix(title))?;
            let hard = rest.split_ascii_whitespace().nth(1)?;
            Some(((*name).to_owned(), hard.parse().unwrap_or(u64::MAX)))
        })
        .collect()
}

fn available_cgroup_controllers(cgroup_v2: bool) -> BTreeSet<String> {
    if cgroup_v2 {
        return read_file_or_empty("/sys/fs/cgroup/cgroup.controllers")
            .split_ascii_whitespace()
            .map(str::to_owned)
            .collect();
    }
    read_file_or_empty("/proc/self/cgroup")
        .lines()
        .filter_map(|line| line.split(':').nth(1))
        .flat_map(|names| names.split(','))
        .filter(|name| !name.is_empty() && Path::new(CGROUP_ROOT).join(name).is_dir())
        .map(str::to_owned)
        .collect()
}

fn total_memory_bytes() -> u64 {
    let memory = Meminfo::current().inspect_err(|error| tracing::warn!(%error, "cannot read the host's memory size"));
    memory.map_or(0, |memory| memory.mem_total)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_that_limits_memory_says_whether_swap_can_be_limited() {
        let root = tempfile::tempdir().unwrap();
        assert!(supports_swap_limit(root.path()));
        let group = root.path().join("system.slice");
        fs::create_dir(&group).unwrap();
        fs::write(group.join("memory.max"), "max").unwrap();
        assert!(!supports_swap_limit(root.path()));
        fs::write(group.join("memory.swap.max"), "max").unwrap();
        assert!(supports_swap_limit(root.path()));
    }

    #[test]
    fn the_weight_files_are_those_that_any_cgroup_has() {
        let root = tempfile::tempdir().unwrap();
        assert!(io_weight_files(root.path()).is_empty());
        fs::write(root.path().join("io.cost.qos"), "").unwrap();
        fs::create_dir(root.path().join("system.slice")).unwrap();
        fs::write(root.path().join("system.slice/io.bfq.weight"), "").unwrap();
        assert_eq!(io_weight_files(root.path()), ["io.weight", "io.bfq.weight"]);
    }

    #[test]
    fn processors_that_count_their_heat_are_found() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join("cpu1/thermal_throttle")).unwrap();
        fs::create_dir_all(root.path().join("cpu0/cache")).unwrap();
        let expected = root.path().join("cpu1/thermal_throttle").to_string_lossy().into_owned();
        assert_eq!(thermal_throttle_dirs(root.path()), [expected]);
    }
}
