//! Rejects mount targets in `/proc` and `/sys` where a mount would give programs false kernel information, or where no
//! mount point can be created.

use skep_model::container::{ContainerInfo, MountKind};
use skep_model::{Error, Result};
use std::path::Path;

/// The files in `/proc` over which a container is allowed to mount. Tools such as lxcfs replace them to show the
/// container's resources instead of the host's.
const OVERRIDABLE_PROC_FILES: [&str; 11] = [
    "/proc/cpuinfo",
    "/proc/diskstats",
    "/proc/loadavg",
    "/proc/meminfo",
    "/proc/net/dev",
    "/proc/slabinfo",
    "/proc/stat",
    "/proc/swaps",
    "/proc/uptime",
    "/proc/sys/crypto/fips_enabled",
    "/proc/sys/kernel/ns_last_pid",
];
const CGROUP_ROOT: &str = "/sys/fs/cgroup";

/// Checks a container's mount targets in `/proc` and `/sys`.
///
/// # Errors
/// A target is not allowed. The message names the source, target and reason.
pub(super) fn validate_proc_and_sys_targets(info: &ContainerInfo) -> Result<()> {
    let binds = info.mounts.iter().filter(|point| point.kind != MountKind::Tmpfs);
    let binds = binds.map(|point| (point.source.as_str(), point.destination.as_str()));
    let short = info.host.tmpfs.keys().map(String::as_str);
    let long = info.host.mounts.iter().filter(|mount| mount.kind == MountKind::Tmpfs).map(|one| one.target.as_str());
    let mounts: Vec<(&str, &Path)> =
        binds.chain(short.chain(long).map(|target| ("tmpfs", target))).map(|(a, b)| (a, Path::new(b))).collect();
    for (source, place) in &mounts {
        let is_below_another = mounts.iter().any(|(_, other)| place != other && place.starts_with(other));
        let why = match is_below_another {
            true => None,
            false => forbidden_target_reason(source, place),
        };
        if let Some(why) = why {
            let place = place.display();
            return Err(Error::invalid(format!("error mounting \"{source}\" to rootfs at \"{place}\": {why}")));
        }
    }
    Ok(())
}

fn forbidden_target_reason(source: &str, place: &Path) -> Option<String> {
    let is_proc = || rustix::fs::statfs(source).is_ok_and(|found| found.f_type == rustix::fs::PROC_SUPER_MAGIC);
    if place == Path::new("/proc") {
        // Programs cannot start without a real procfs.
        return (!is_proc()).then(|| "it cannot be mounted because it is not of type proc".to_owned());
    }
    if place.starts_with("/proc") {
        let may_be = OVERRIDABLE_PROC_FILES.iter().any(|known| place == Path::new(known));
        return (!may_be).then(|| "it cannot be mounted because it is inside /proc".to_owned());
    }
    // Directories cannot be created in sysfs. `/sys/fs/cgroup` is a separate mount of ours.
    let is_missing = place.starts_with("/sys") && !place.starts_with(CGROUP_ROOT) && !place.exists();
    is_missing.then(|| format!("mkdir {}: operation not permitted", place.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::container::{HostConfig, MountPoint};

    fn checked(mounts: &[(&str, &str)], tmpfs: &[&str]) -> Result<()> {
        let point = |(source, destination): &(&str, &str)| MountPoint {
            kind: MountKind::Bind,
            source: (*source).into(),
            destination: (*destination).into(),
            ..MountPoint::default()
        };
        let tmpfs = tmpfs.iter().map(|target| ((*target).to_owned(), String::new())).collect();
        let host = HostConfig { tmpfs, ..HostConfig::default() };
        validate_proc_and_sys_targets(&ContainerInfo {
            mounts: mounts.iter().map(point).collect(),
            host,
            ..ContainerInfo::default()
        })
    }

    #[test]
    fn the_kernels_files_are_replaced_one_by_one_or_as_a_whole() {
        checked(&[("/tmp", "/data"), ("/tmp/x", "/proc/meminfo"), ("/proc", "/proc"), ("/tmp", "/sys/fs")], &["/run"])
            .unwrap();
        checked(&[("/tmp", "/sys/fs/cgroup/new"), ("/sys", "/sys"), ("/tmp", "/sys/no-such-folder")], &[]).unwrap();
        for (mounts, tmpfs, expect) in [
            (&[("/tmp", "/proc")][..], &[][..], "\"/proc\": it cannot be mounted because it is not of type proc"),
            (&[("/tmp", "/proc/acpi")], &[], "inside /proc"),
            (&[], &["/proc/sys"], "error mounting \"tmpfs\" to rootfs at \"/proc/sys\""),
            (&[("/tmp", "/sys/no-such-folder")], &[], "mkdir /sys/no-such-folder: operation not permitted"),
        ] {
            let message = checked(mounts, tmpfs).unwrap_err().message;
            assert!(message.contains(expect), "{message}");
        }
    }
}
