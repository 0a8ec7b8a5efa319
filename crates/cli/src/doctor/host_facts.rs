//! Collects facts about the host, using only files under `/proc`, `/sys` and `/run` and two system calls.

use super::kernel_features::{self, KernelInfo};
use super::swarm_checks::SwarmFacts;
use anyhow::Context;
use chrono::{DateTime, Utc};
use flate2::read::GzDecoder;
use procfs_core::process::MountInfo;
use procfs_core::{FromRead, Meminfo};
use skep_api_types::network::NetworkVerifyResponse;
use skep_api_types::system::Info;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};

/// Maximum size of the kernel config, which is typically about 300 KiB.
const CONFIG_BYTES_MAX: u64 = 16 << 20;
/// Maximum size of a file read from `/proc`.
const FILE_BYTES_MAX: u64 = 8 << 20;
/// State of a listening socket in `/proc/net/tcp`.
const LISTENING: &str = "0A";

/// Which cgroup hierarchies are mounted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CgroupLayout {
    None,
    V1,
    /// Both cgroup versions are mounted, but all controllers belong to v1.
    Hybrid,
    V2,
}

/// The facts about the host and daemon that the checks evaluate.
#[derive(Debug, Clone)]
pub(super) struct HostFacts {
    pub(super) is_root: bool,
    pub(super) kernel: KernelInfo,
    pub(super) cgroups: CgroupLayout,
    pub(super) controllers: BTreeSet<String>,
    /// The response of `/info`, or the error.
    pub(super) daemon: Result<Info, String>,
    /// The swarm's state, if this node is a manager.
    pub(super) swarm: Option<SwarmFacts>,
    /// The response of `/skep/networks/verify`, or an empty one if it is unavailable.
    pub(super) network: NetworkVerifyResponse,
    /// Ports in use with their protocol: `(2377, "tcp")`.
    pub(super) ports: BTreeSet<(u16, &'static str)>,
    /// The driver of each network card, by interface name.
    pub(super) network_drivers: BTreeMap<String, String>,
    pub(super) now: DateTime<Utc>,
    /// Names of the running processes, used to detect time services and conflicting daemons.
    pub(super) programs: BTreeSet<String>,
    /// Whether a time service reports the clock as synchronised.
    pub(super) clock_is_synchronised: bool,
    pub(super) data_root: PathBuf,
    /// The type of the filesystem that holds the data root.
    pub(super) file_system: String,
    /// The size of the data root's filesystem in bytes.
    pub(super) disk_bytes: u64,
    pub(super) disk_free_bytes: u64,
    /// The total number of inodes on the data root's filesystem, or 0 if it has no inode limit. In that case
    /// `inodes_free` is 0 too.
    pub(super) inodes: u64,
    pub(super) inodes_free: u64,
    pub(super) memory_bytes: u64,
    /// This process's limit on open files.
    pub(super) open_files_max: u64,
    pub(super) inotify_instances_max: u64,
    pub(super) docker_socket: bool,
}

/// Collects the host information that `skep doctor` checks. `root` is the directory that contains `proc`, `sys` and
/// `run`, which is `/` except in tests.
///
/// # Errors
/// `statvfs` fails for the data root.
pub(super) fn collect_facts(
    root: &Path,
    data_root: &Path,
    daemon: Result<Info, String>,
    swarm: Option<SwarmFacts>,
    network: NetworkVerifyResponse,
) -> anyhow::Result<HostFacts> {
    let read = |path: &str| read_or_empty(&root.join(path));
    let existing = data_root.ancestors().find(|directory| directory.exists()).unwrap_or_else(|| Path::new("/"));
    let disk = rustix::fs::statvfs(existing).with_context(|| existing.display().to_string())?;
    let fragment = disk.f_frsize;
    let mounts = read("proc/self/mountinfo");
    Ok(HostFacts {
        is_root: nix::unistd::geteuid().is_root(),
        kernel: read_kernel_info(root),
        cgroups: detect_cgroups(&mounts),
        controllers: cgroup_controllers(root, &mounts),
        daemon,
        swarm,
        network,
        ports: listening_ports(root),
        network_drivers: read_nic_drivers(root),
        now: Utc::now(),
        programs: process_names(root),
        clock_is_synchronised: root.join("run/systemd/timesync/synchronized").exists(),
        data_root: data_root.to_owned(),
        file_system: filesystem_type(&mounts, existing),
        disk_bytes: disk.f_blocks * fragment,
        disk_free_bytes: disk.f_bavail * fragment,
        inodes: disk.f_files,
        inodes_free: disk.f_favail,
        memory_bytes: Meminfo::from_read(read("proc/meminfo").as_bytes()).map_or(0, |memory| memory.mem_total),
        open_files_max: parse_soft_limit(&read("proc/self/limits"), "Max open files"),
        inotify_instances_max: read("proc/sys/fs/inotify/max_user_instances").trim().parse().unwrap_or(0),
        docker_socket: ["run/docker.sock", "var/run/docker.sock"]
            .iter()
            .any(|path| fs::symlink_metadata(root.join(path)).is_ok_and(|seen| !seen.is_symlink())),
    })
}

/// Reads a file as text. Invalid UTF-8 is replaced, because mount paths can contain any bytes. An unreadable file
/// yields an empty string, which the checks treat as a missing file.
fn read_or_empty(path: &Path) -> String {
    let mut bytes = Vec::new();
    let read = fs::File::open(path).and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes));
    if read.is_ok() { String::from_utf8_lossy(&bytes).into_owned() } else { String::new() }
}

fn read_kernel_info(root: &Path) -> KernelInfo {
    let release = read_or_empty(&root.join("proc/sys/kernel/osrelease")).trim().to_owned();
    let directory = root.join("lib/modules").join(&release);
    let mut available = kernel_features::parse_modules(&read_or_empty(&directory.join("modules.dep")));
    available.extend(kernel_features::parse_modules(&read_or_empty(&directory.join("modules.builtin"))));
    let listed = read_or_empty(&root.join("proc/modules"));
    let mut loaded: BTreeSet<String> =
        listed.lines().filter_map(|line| Some(line.split(' ').next()?.to_owned())).collect();
    loaded.extend(kernel_features::parse_modules(&read_or_empty(&directory.join("modules.builtin"))));
    KernelInfo { options: read_kernel_config(root, &release), loaded, available, release }
}

fn read_kernel_config(root: &Path, release: &str) -> Option<BTreeMap<String, String>> {
    let mut packed = String::new();
    let archive = fs::File::open(root.join("proc/config.gz")).ok();
    let unpacked =
        archive.and_then(|file| GzDecoder::new(file).take(CONFIG_BYTES_MAX).read_to_string(&mut packed).ok());
    if unpacked.is_none() {
        packed = read_or_empty(&root.join(format!("boot/config-{release}")));
    }
    (!packed.is_empty()).then(|| kernel_features::parse_kernel_config(&packed))
}

/// Parses `mountinfo`, skipping malformed lines.
fn parse_mountinfo(mounts: &str) -> impl Iterator<Item = MountInfo> {
    mounts.lines().flat_map(MountInfo::from_line)
}

fn detect_cgroups(mounts: &str) -> CgroupLayout {
    let below = |kind: &str| {
        parse_mountinfo(mounts).any(|mount| mount.fs_type == kind && mount.mount_point.starts_with("/sys/fs/cgroup"))
    };
    match (below("cgroup"), below("cgroup2")) {
        (false, false) => CgroupLayout::None,
        (true, false) => CgroupLayout::V1,
        (true, true) => CgroupLayout::Hybrid,
        (false, true) => CgroupLayout::V2,
    }
}

fn cgroup_controllers(root: &Path, mounts: &str) -> BTreeSet<String> {
    if detect_cgroups(mounts) == CgroupLayout::V2 {
        let listed = read_or_empty(&root.join("sys/fs/cgroup/cgroup.controllers"));
        return listed.split_whitespace().map(str::to_owned).collect();
    }
    let enabled = |line: &str| {
        let words: Vec<&str> = line.split_whitespace().collect();
        match words.as_slice() {
            [name, hierarchy, _, "1"] if *hierarchy != "0" => Some((*name).to_owned()),
            _ => None,
        }
    };
    let listed = read_or_empty(&root.join("proc/cgroups"));
    // A controller without a v1 hierarchy may still be available in v2.
    let of_v2 = read_or_empty(&root.join("sys/fs/cgroup/unified/cgroup.controllers"));
    listed.lines().filter_map(enabled).chain(of_v2.split_whitespace().map(str::to_owned)).collect()
}

fn listening_ports(root: &Path) -> BTreeSet<(u16, &'static str)> {
    let mut all = BTreeSet::new();
    for (file, protocol) in [("tcp", "tcp"), ("tcp6", "tcp"), ("udp", "udp"), ("udp6", "udp")] {
        for line in read_or_empty(&root.join("proc/net").join(file)).lines().skip(1) {
            let words: Vec<&str> = line.split_whitespace().collect();
            let (Some(local), Some(state)) = (words.get(1), words.get(3)) else { continue };
            let port = local.rsplit(':').next().and_then(|port| u16::from_str_radix(port, 16).ok());
            if let Some(port) = port.filter(|_| protocol == "udp" || *state == LISTENING) {
                all.insert((port, protocol));
            }
        }
    }
    all
}

fn read_nic_drivers(root: &Path) -> BTreeMap<String, String> {
    let of_card = |card: fs::DirEntry| {
        let driver = fs::read_link(card.path().join("device/driver")).ok()?;
        Some((card.file_name().into_string().ok()?, driver.file_name()?.to_str()?.to_owned()))
    };
    fs::read_dir(root.join("sys/class/net")).into_iter().flatten().flatten().filter_map(of_card).collect()
}

/// Returns the `comm` names of all processes, which the kernel truncates to 15 characters.
fn process_names(root: &Path) -> BTreeSet<String> {
    let entries = fs::read_dir(root.join("proc")).into_iter().flatten().flatten();
    let processes =
        entries.filter(|entry| entry.file_name().to_string_lossy().bytes().all(|byte| byte.is_ascii_digit()));
    processes
        .map(|entry| read_or_empty(&entry.path().join("comm")).trim().to_owned())
        .filter(|name| !name.is_empty())
        .collect()
}

/// Returns the filesystem type of a directory, from its longest matching mount point.
fn filesystem_type(mounts: &str, directory: &Path) -> String {
    let directory = directory.canonicalize().unwrap_or_else(|_| directory.to_owned());
    let above = parse_mountinfo(mounts).filter(|mount| directory.starts_with(&mount.mount_point));
    // Of two mounts on the same point, the later one hides the earlier.
    above.max_by_key(|mount| mount.mount_point.as_os_str().len()).map(|mount| mount.fs_type).unwrap_or_default()
}

/// Parses a soft limit from `/proc/self/limits`. `unlimited` is `u64::MAX`.
fn parse_soft_limit(text: &str, name: &str) -> u64 {
    let line = text.lines().find_map(|line| line.strip_prefix(name));
    let soft = line.and_then(|line| line.split_whitespace().next()).unwrap_or_default();
    if soft == "unlimited" { u64::MAX } else { soft.parse().unwrap_or(0) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HYBRID: &str = "25 1 8:1 / / rw - ext4 /dev/sda rw\n30 25 0:1 / /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory\n31 25 0:2 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw\n40 25 0:3 / /var/lib rw - xfs /dev/sdb rw\n";

    #[test]
    fn a_mount_path_that_is_not_utf8_hides_no_other_mount() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, [b"50 25 0:4 / /caf\xe9 rw - tmpfs tmpfs rw\n", HYBRID.as_bytes()].concat()).unwrap();
        assert_eq!(detect_cgroups(&read_or_empty(file.path())), CgroupLayout::Hybrid);
    }

    #[test]
    fn mounts_show_cgroups_and_file_systems() {
        assert_eq!(detect_cgroups(HYBRID), CgroupLayout::Hybrid);
        assert_eq!(detect_cgroups("30 25 0:1 / /sys/fs/cgroup rw - cgroup2 cgroup2 rw"), CgroupLayout::V2);
        assert_eq!(detect_cgroups(""), CgroupLayout::None);
        assert_eq!(filesystem_type(HYBRID, Path::new("/var/lib")), "xfs");
        assert_eq!(filesystem_type(HYBRID, Path::new("/usr")), "ext4");
    }

    #[test]
    fn a_machine_is_read_from_its_files() {
        let root = std::env::temp_dir().join(format!("skep-doctor-{}", std::process::id()));
        let write = |path: &str, text: &str| {
            let path = root.join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        write("proc/cgroups", "#subsys_name hierarchy num enabled\nmemory 4 9 1\npids 0 9 1\ncpu 3 9 0\n");
        let header = "  sl  local_address rem_address   st\n";
        write(
            "proc/net/tcp",
            &format!("{header}   0: 0100007F:0949 00000000:0000 0A\n   1: 0100007F:1F90 00000000:0000 01\n"),
        );
        write("proc/net/udp6", &format!("{header}   0: 0:12B5 0:0000 07\n"));
        write("proc/7/comm", "dockerd\n");
        write("proc/sys/kernel/osrelease", "6.1.0\n");
        write("lib/modules/6.1.0/modules.dep", "kernel/vxlan.ko:\n");
        write("boot/config-6.1.0", "CONFIG_VXLAN=m\n");
        assert_eq!(cgroup_controllers(&root, HYBRID).into_iter().collect::<Vec<_>>(), ["memory"]);
        assert_eq!(listening_ports(&root), BTreeSet::from([(2377, "tcp"), (4789, "udp")]));
        assert_eq!(process_names(&root), BTreeSet::from(["dockerd".to_owned()]));
        write("sys/class/net/lo/mtu", "65536\n");
        write("sys/class/net/ens192/device/vendor", "0x15ad\n");
        std::os::unix::fs::symlink("../drivers/vmxnet3", root.join("sys/class/net/ens192/device/driver")).unwrap();
        assert_eq!(read_nic_drivers(&root), [("ens192".to_owned(), "vmxnet3".to_owned())].into());
        let kernel = read_kernel_info(&root);
        assert!(kernel.available.contains("vxlan") && kernel.options.unwrap()["VXLAN"] == "m");
        fs::remove_dir_all(&root).unwrap();
    }

    #[test]
    fn soft_limits_are_parsed() {
        assert_eq!(
            parse_soft_limit(
                "Max open files            1024                 4096                 files\n",
                "Max open files"
            ),
            1024
        );
        assert_eq!(parse_soft_limit("Max open files   unlimited  unlimited files\n", "Max open files"), u64::MAX);
    }
}
