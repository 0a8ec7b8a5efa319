//! Builds a container's OCI runtime spec as a pure function of its configuration and the host's features.

pub(crate) mod capabilities;
pub(crate) mod confinement;
pub(crate) mod devices;
pub(crate) mod resources;
pub(crate) mod seccomp;

use crate::container::user::ProcessUser;
use crate::container::{cdi, mount_targets};
use crate::sys::kernel_features::KernelFeatures;
use crate::sys::mount_propagation;
use serde_json::{Value, json};
use skep_model::Result;
use skep_model::container::{BindRecursion, ContainerInfo, ExecConfig, MountKind, OverlayfsMountPoint};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

const DEFAULT_PATH: &str = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
const DEFAULT_SHM_BYTES: u64 = 64 * 1024 * 1024;
const OCI_VERSION: &str = "1.0.2";

pub const MASKED_PATHS: [&str; 12] = [
    "/proc/asound",
    "/proc/acpi",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/sys/firmware",
    "/sys/devices/virtual/powercap",
];
pub const READONLY_PATHS: [&str; 5] = ["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];

/// The origin of one of a container's namespaces.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum NamespaceSource {
    /// A new namespace.
    Own,
    /// The container inherits the namespace of the shim, the helper process that launches it. That is the host's
    /// namespace, except for a network namespace that the shim created for the container.
    Inherited,
    /// Another container's namespace, given by its path.
    Of(String),
}

/// The configurable namespaces of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ContainerNamespaces {
    pub(crate) network: NamespaceSource,
    pub(crate) pid: NamespaceSource,
    pub(crate) ipc: NamespaceSource,
    pub(crate) uts: NamespaceSource,
    pub(crate) cgroup: NamespaceSource,
}

/// A host file or directory to bind-mount into the container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct HostBindMount {
    pub(crate) source: String,
    pub(crate) target: String,
    pub(crate) readonly: bool,
}

/// All inputs for building the OCI spec.
pub(crate) struct OciSpecInput<'a> {
    pub(crate) info: &'a ContainerInfo,
    pub(crate) user: &'a ProcessUser,
    pub(crate) kernel: &'a KernelFeatures,
    pub(crate) namespaces: &'a ContainerNamespaces,
    /// Files to mount, such as `/etc/hosts`, secrets and configs.
    pub(crate) files: &'a [HostBindMount],
    /// Extra environment variables as `NAME=value`, such as secrets, that are not stored in the container's state file.
    pub(crate) variables: &'a [String],
    /// For each tmpfs mount target, the permission bits of the image's directory at that path.
    pub(crate) covered_modes: &'a BTreeMap<String, u32>,
    /// The `/dev/shm` directory shared with other containers; `None` gives the container its own.
    pub(crate) shared_memory: Option<&'a Path>,
    pub(crate) cgroup_path: &'a str,
    pub(crate) hostname: &'a str,
    /// Directories with CDI specifications.
    pub(crate) cdi_spec_directories: &'a [PathBuf],
}

/// Returns the OCI spec, and warnings about settings that this host cannot apply.
///
/// # Errors
/// A setting is invalid.
pub(crate) fn build_oci_spec(input: &OciSpecInput<'_>) -> Result<(Value, Vec<String>)> {
    let host = &input.info.host;
    mount_targets::validate_proc_and_sys_targets(input.info)?;
    let security = confinement::parse_security_options(&host.security_opt)?;
    let mut warnings = security.warnings.clone();
    let (devices, device_rules) = devices::oci_devices_and_cgroup_rules(host)?;
    let (resources, more) = resources::oci_resource_limits(host, device_rules, input.kernel);
    warnings.extend(more);
    let (process, more) = build_oci_process(input, &security)?;
    warnings.extend(more);
    // Capabilities and seccomp are omitted, because the shim applies them itself.
    let mut linux = json!({
        "cgroupsPath": input.cgroup_path,
        "namespaces": oci_namespaces(input.namespaces),
        "resources": resources,
        "devices": devices,
    });
    let paths = |list: &Option<Vec<String>>, default: &[&str], more: &[String]| -> Vec<String> {
        match list {
            Some(list) => list.clone(),
            None if host.privileged => Vec::new(),
            None => default.iter().map(|&path| path.to_owned()).chain(more.iter().cloned()).collect(),
        }
    };
    if input.info.mounts.iter().any(|point| mount_propagation::propagates_to_host(&point.propagation)) {
        // Otherwise all mounts become slaves of the host's before they enter the container.
        linux["rootfsPropagation"] = "shared".into();
    }
    linux["maskedPaths"] = paths(&host.masked_paths, &MASKED_PATHS, &input.kernel.thermal_counters).into();
    linux["readonlyPaths"] = paths(&host.readonly_paths, &READONLY_PATHS, &[]).into();
    let sysctls: serde_json::Map<String, Value> = host
        .sysctls
        .iter()
        // The shim sets the `net.` sysctls of a network namespace that it creates.
        .filter(|(name, _)| !name.starts_with("net.") || matches!(input.namespaces.network, NamespaceSource::Of(_)))
        .map(|(name, value)| (name.clone(), value.clone().into()))
        .collect();
    if !sysctls.is_empty() {
        linux["sysctl"] = sysctls.into();
    }
    let mut spec = json!({
        "ociVersion": OCI_VERSION,
        "process": process,
        "root": {"path": "rootfs", "readonly": host.readonly_rootfs},
        "mounts": oci_mounts(input, security.writable_cgroups),
        "linux": linux,
    });
    cdi::collect_container_edits(host, input.cdi_spec_directories)?.apply_to_oci_spec(&mut spec)?;
    if input.namespaces.uts == NamespaceSource::Own {
        spec["hostname"] = input.hostname.into();
        if !input.info.config.domainname.is_empty() {
            spec["domainname"] = input.info.config.domainname.clone().into();
        }
    }
    Ok((spec, warnings))
}

fn build_oci_process(
    input: &OciSpecInput<'_>,
    security: &confinement::SecurityOptions,
) -> Result<(Value, Vec<String>)> {
    let ContainerInfo { path, args, config, host, .. } = input.info;
    let mut command = vec![path.clone()];
    command.extend(args.iter().cloned());
    let (limits, mut warnings) = resources::oci_rlimits(&host.ulimits, input.kernel)?;
    let (score, warning) = resources::clamp_oom_score_adj(host.oom_score_adj, input.kernel);
    warnings.extend(warning);
    let mut process = json!({
        "terminal": config.tty,
        "user": oci_user(input.user),
        "args": command,
        "env": build_process_env(input.hostname, config.tty, &config.env, input.variables, &input.user.home),
        "cwd": if config.working_dir.is_empty() { "/" } else { &config.working_dir },
        "rlimits": limits,
    });
    // Set it only if it differs, because writing the score needs a privilege even when unchanged.
    if score != input.kernel.oom_score_adj {
        process["oomScoreAdj"] = score.into();
    }
    if security.no_new_privileges {
        process["noNewPrivileges"] = true.into();
    }
    Ok((process, warnings))
}

/// Returns the OCI process of an exec, with the same limits as the container's main process.
pub(crate) fn oci_process_for_exec(
    info: &ContainerInfo,
    exec: &ExecConfig,
    user_of_exec: &ProcessUser,
    hostname: &str,
    kernel: &KernelFeatures,
) -> Result<Value> {
    let security = confinement::parse_security_options(&info.host.security_opt)?;
    let cwd = [exec.working_dir.as_str(), info.config.working_dir.as_str(), "/"];
    let (limits, _) = resources::oci_rlimits(&info.host.ulimits, kernel)?;
    let (score, _) = resources::clamp_oom_score_adj(info.host.oom_score_adj, kernel);
    let mut process = json!({
        "terminal": exec.tty,
        "user": oci_user(user_of_exec),
        "args": exec.cmd,
        "env": build_process_env(hostname, exec.tty, &info.config.env, &exec.env, &user_of_exec.home),
        "cwd": cwd.iter().find(|path| !path.is_empty()),
        "rlimits": limits,
    });
    if score != kernel.oom_score_adj {
        process["oomScoreAdj"] = score.into();
    }
    if security.no_new_privileges {
        process["noNewPrivileges"] = true.into();
    }
    Ok(process)
}

/// Returns the `user` object of an OCI process. The primary group is also listed as a supplementary group. Otherwise
/// the process could drop that group and so bypass file permissions that deny access to it.
fn oci_user(user: &ProcessUser) -> Value {
    let mut groups = vec![user.gid];
    groups.extend(user.groups.iter().filter(|&&gid| gid != user.gid));
    json!({"uid": user.uid, "gid": user.gid, "additionalGids": groups})
}

/// Builds a process's environment from defaults such as `PATH`, then the `NAME=value` entries in `base`, then those in
/// `own`. A later entry overrides an earlier one with the same name and takes its position in the list.
fn build_process_env(hostname: &str, tty: bool, base: &[String], own: &[String], home: &str) -> Vec<String> {
    let mut out = vec![DEFAULT_PATH.to_owned(), format!("HOSTNAME={hostname}")];
    if tty {
        out.push("TERM=xterm".into());
    }
    let key = |entry: &str| entry.split_once('=').map_or(entry, |(key, _)| key).to_owned();
    for entry in base.iter().chain(own) {
        let position = out.iter().position(|known| key(known) == key(entry));
        match (position, entry.contains('=')) {
            (Some(index), true) => out[index].clone_from(entry),
            (Some(index), false) => {
                out.remove(index);
            }
            (None, true) => out.push(entry.clone()),
            (None, false) => {}
        }
    }
    out.retain(|entry| entry != "HOME=");
    if !out.iter().any(|entry| entry.starts_with("HOME=")) {
        out.push(format!("HOME={home}"));
    }
    out
}

fn oci_namespaces(wanted: &ContainerNamespaces) -> Vec<Value> {
    let mut out = vec![json!({"type": "mount"})];
    let mut add = |kind: &str, namespace: &NamespaceSource| match namespace {
        NamespaceSource::Own => out.push(json!({"type": kind})),
        NamespaceSource::Of(path) => out.push(json!({"type": kind, "path": path})),
        NamespaceSource::Inherited => {}
    };
    add("network", &wanted.network);
    add("pid", &wanted.pid);
    add("ipc", &wanted.ipc);
    add("uts", &wanted.uts);
    add("cgroup", &wanted.cgroup);
    out
}

fn oci_mounts(input: &OciSpecInput<'_>, writable_cgroups: bool) -> Vec<Value> {
    let host = &input.info.host;
    let mount = |target: &str, kind: &str, source: &str, options: &[&str]| json!({"destination": target, "type": kind, "source": source, "options": options});
    let access = |is_open: bool| if host.privileged || is_open { "rw" } else { "ro" };
    let mut out = vec![
        mount("/proc", "proc", "proc", &["nosuid", "noexec", "nodev"]),
        mount("/dev", "tmpfs", "tmpfs", &["nosuid", "strictatime", "mode=755", "size=65536k"]),
        mount(
            "/dev/pts",
            "devpts",
            "devpts",
            &["nosuid", "noexec", "newinstance", "ptmxmode=0666", "mode=0620", "gid=5"],
        ),
        mount("/sys", "sysfs", "sysfs", &["nosuid", "noexec", "nodev", access(false)]),
        mount("/sys/fs/cgroup", "cgroup", "cgroup", &[access(writable_cgroups), "nosuid", "noexec", "nodev"]),
        mount("/dev/mqueue", "mqueue", "mqueue", &["nosuid", "noexec", "nodev"]),
    ];
    let size = if host.shm_size == 0 { DEFAULT_SHM_BYTES } else { host.shm_size };
    let shm_size = format!("size={size}");
    if host.ipc_mode == "host" {
        out.push(mount("/dev/shm", "bind", "/dev/shm", &["rbind"]));
    } else if let Some(shared) = input.shared_memory {
        out.push(mount("/dev/shm", "bind", &shared.to_string_lossy(), &["bind"]));
    } else if host.ipc_mode != "none" {
        out.push(mount("/dev/shm", "tmpfs", "shm", &["nosuid", "noexec", "nodev", "mode=1777", &shm_size]));
    }
    let mut own = oci_file_bind_mounts(input);
    own.extend(user_requested_mounts(input.info, input.covered_modes));
    // Sort parents first so that no mount is hidden. A user's mount replaces ours. Of two at the same depth, a
    // link such as `/var/run` can make the tmpfs the parent.
    own.sort_by_key(|mount| {
        let depth = mount["destination"].as_str().map_or(0, |path| path.trim_end_matches('/').matches('/').count());
        (depth, mount["type"] != "tmpfs")
    });
    // Drop default mounts that a user's mount would hide, to avoid creating needless mount points.
    let path = |mount: &Value| PathBuf::from(mount["destination"].as_str().unwrap_or_default());
    out.retain(|default| !own.iter().any(|mount| path(default).starts_with(path(mount))));
    out.extend(own);
    out
}

fn oci_file_bind_mounts(input: &OciSpecInput<'_>) -> Vec<Value> {
    let taken = |target: &str| input.info.mounts.iter().any(|mount| mount.destination == target);
    let files = input.files.iter().filter(|file| !taken(&file.target));
    files
        .map(|file| {
            let access = if file.readonly { "ro" } else { "rw" };
            json!({
                "destination": file.target, "type": "bind", "source": file.source,
                "options": ["rbind", "rprivate", access],
            })
        })
        .collect()
}

/// Returns the targets of tmpfs mounts without a mode. Each inherits the mode of the directory it covers.
pub(crate) fn tmpfs_targets_without_mode(info: &ContainerInfo) -> impl Iterator<Item = &str> {
    let short = info.host.tmpfs.iter().filter(|(_, options)| !options.split(',').any(|one| one.starts_with("mode=")));
    let long = info.host.mounts.iter().filter(|mount| mount.kind == MountKind::Tmpfs && mount.tmpfs_mode == 0);
    short.map(|(target, _)| target.as_str()).chain(long.map(|mount| mount.target.as_str()))
}

fn user_requested_mounts(info: &ContainerInfo, covered_modes: &BTreeMap<String, u32>) -> Vec<Value> {
    let mode_of = |target: &str| covered_modes.get(target).copied().unwrap_or(0o1777);
    let mut out = Vec::new();
    for point in &info.mounts {
        if point.kind == MountKind::Tmpfs {
            continue;
        }
        // By default a mount follows the host, so that a bind of `/` keeps no unmounted volume or disk busy.
        let propagation = match point.propagation.as_str() {
            "" | "rprivate" => "rslave",
            chosen => chosen,
        };
        let mut options = vec![if point.reach == BindRecursion::Alone { "bind" } else { "rbind" }, propagation];
        options.push(if point.rw { "rw" } else { "ro" });
        if !point.rw && point.reach == BindRecursion::Whole && skep_fs::detached_mounts::has_mount_setattr() {
            // Otherwise submounts of the source would stay writable.
            options.push("rro");
        }
        out.push(json!({
            "destination": point.destination, "type": "bind", "source": point.source, "options": options,
        }));
    }
    out.extend(info.host.overlays.iter().map(overlay_mount));
    for (target, options) in &info.host.tmpfs {
        let mut own: Vec<String> = options.split(',').filter(|option| !option.is_empty()).map(str::to_owned).collect();
        if !own.iter().any(|option| option.starts_with("mode=")) {
            own.push(format!("mode={:o}", mode_of(target)));
        }
        out.push(tmpfs_mount(target, own));
    }
    for mount in info.host.mounts.iter().filter(|mount| mount.kind == MountKind::Tmpfs) {
        let mut options = Vec::new();
        if mount.tmpfs_size_bytes > 0 {
            options.push(format!("size={}", mount.tmpfs_size_bytes));
        }
        let mode = if mount.tmpfs_mode == 0 { mode_of(&mount.target) } else { mount.tmpfs_mode };
        options.push(format!("mode={mode:o}"));
        if mount.readonly {
            options.push("ro".into());
        }
        options.extend(mount.tmpfs_options.iter().cloned());
        out.push(tmpfs_mount(&mount.target, options));
    }
    out
}

/// Returns an OCI overlay mount. Each layer gets its own mount option, because the runtime passes options to the kernel
/// one at a time and each is limited to 255 bytes.
fn overlay_mount(point: &OverlayfsMountPoint) -> Value {
    let mut options: Vec<String> = point.lower.iter().map(|path| format!("lowerdir+={}", path.display())).collect();
    match &point.writable {
        Some((upper, work)) => {
            options.push(format!("upperdir={}", upper.display()));
            options.push(format!("workdir={}", work.display()));
        }
        None => options.push("ro".into()),
    }
    json!({"destination": point.target, "type": "overlay", "source": "overlay", "options": options})
}

fn tmpfs_mount(target: &str, own: Vec<String>) -> Value {
    let mut options: Vec<String> = ["noexec", "nosuid", "nodev"]
        .iter()
        .filter(|&&name| !own.iter().any(|option| option.as_str() == name.trim_start_matches("no")))
        .map(|&name| name.to_owned())
        .collect();
    options.extend(own);
    json!({"destination": target, "type": "tmpfs", "source": "tmpfs", "options": options})
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::container::{ContainerConfig, HostConfig, MountPoint};

    fn build_for(info: &ContainerInfo) -> Value {
        let namespaces = ContainerNamespaces {
            network: NamespaceSource::Inherited,
            pid: NamespaceSource::Own,
            ipc: NamespaceSource::Own,
            uts: NamespaceSource::Own,
            cgroup: NamespaceSource::Inherited,
        };
        let input = OciSpecInput {
            info,
            user: &ProcessUser { home: "/root".into(), ..Default::default() },
            kernel: &resources::tests::kernel(),
            namespaces: &namespaces,
            files: &[],
            variables: &[],
            covered_modes: &[("/root".to_owned(), 0o700)].into(),
            shared_memory: None,
            cgroup_path: "/skep/x",
            hostname: "abc",
            cdi_spec_directories: &[],
        };
        build_oci_spec(&input).unwrap().0
    }

    #[test]
    fn environment_has_defaults_and_own_values_in_order() {
        let own = ["PATH=/x".to_owned(), "A=1".to_owned()];
        assert_eq!(
            build_process_env("h", true, &[], &own, "/root"),
            ["PATH=/x", "HOSTNAME=h", "TERM=xterm", "A=1", "HOME=/root"]
        );
    }

    #[test]
    fn a_tmpfs_looks_like_the_directory_that_it_covers() {
        let tmpfs = [("/root", ""), ("/new", "size=1m"), ("/own", "mode=0711")];
        let tmpfs = tmpfs.map(|(target, options)| (target.to_owned(), options.to_owned())).into();
        let info = ContainerInfo { host: HostConfig { tmpfs, ..Default::default() }, ..Default::default() };
        assert_eq!(tmpfs_targets_without_mode(&info).collect::<Vec<_>>(), ["/new", "/root"]);
        let spec = build_for(&info);
        let mode = |target: &str| {
            let mount = spec["mounts"].as_array().unwrap().iter().find(|mount| mount["destination"] == target).unwrap();
            let options = mount["options"].as_array().unwrap().iter().map(|option| option.as_str().unwrap());
            options.filter(|option| option.starts_with("mode=")).collect::<Vec<_>>().join(",")
        };
        assert_eq!(["/root", "/new", "/own"].map(mode), ["mode=700", "mode=1777", "mode=0711"]);
    }

    #[test]
    fn a_bind_mount_follows_the_host_by_default() {
        for (stored, applied) in [("", "rslave"), ("rprivate", "rslave"), ("private", "private"), ("shared", "shared")]
        {
            let point = MountPoint { propagation: stored.into(), ..Default::default() };
            let info = ContainerInfo { mounts: vec![point], ..Default::default() };
            assert_eq!(user_requested_mounts(&info, &BTreeMap::new())[0]["options"][1], applied);
        }
    }

    #[test]
    fn a_privileged_container_has_no_masks() {
        let info = ContainerInfo { host: HostConfig { privileged: true, ..Default::default() }, ..Default::default() };
        let spec = build_for(&info);
        assert_eq!(spec["linux"]["maskedPaths"], json!([]));
        let plain = build_for(&ContainerInfo::default());
        let masked = plain["linux"]["maskedPaths"].as_array().unwrap();
        assert!(masked.contains(&json!("/proc/kcore")) && masked.contains(&json!("/sys/hot")));
        assert!(plain["process"].get("noNewPrivileges").is_none());
    }

    #[test]
    fn mounts_come_parents_first_and_replace_defaults() {
        let point = |destination: &str| MountPoint {
            destination: destination.into(),
            source: "/s".into(),
            rw: true,
            ..Default::default()
        };
        let info = ContainerInfo {
            mounts: vec![point("/a/b"), point("/a"), point("/dev/shm"), point("/sys")],
            config: ContainerConfig::default(),
            ..Default::default()
        };
        let spec = build_for(&info);
        let targets: Vec<&str> =
            spec["mounts"].as_array().unwrap().iter().map(|m| m["destination"].as_str().unwrap()).collect();
        assert_eq!(targets.iter().filter(|&&target| target == "/dev/shm").count(), 1);
        let position = |target: &str| targets.iter().position(|&known| known == target).unwrap();
        assert!(position("/a") < position("/a/b"));
        assert!(targets.contains(&"/dev/pts") && !targets.contains(&"/sys/fs/cgroup"));
    }
}
