//! Prepares the OCI bundle for libcontainer: the runtime spec, with changes for two mounts that libcontainer would get
//! wrong.
//!
//! * **cgroup v1.** Libcontainer mounts each hierarchy without the options in the spec, and guesses the cgroup from
//!   that of its parent. The shim instead builds the tree in its own mount namespace, with the container's cgroups and
//!   the right options, and passes it as one bind mount.
//! * **A user-supplied `/dev`.** Libcontainer needs `/dev/null` and `/dev/ptmx`, which that directory may lack. The
//!   shim covers it with a temporary filesystem, which is unmounted before the process runs.

use crate::device_mounts::prefer_mounts_to_devices;
use crate::error::{LaunchError, ShimError};
use crate::file_limit::take_low_file_limit;
use crate::mount_destinations::{follow_dangling_links, follow_links_in_binds, remove_links_to_streams};
use crate::old_kernel_mounts;
use crate::user_namespace::UserNamespace;
use libcontainer::oci_spec::runtime::{
    LinuxNamespaceBuilder, LinuxNamespaceType, Mount, MountBuilder, PosixRlimit, Spec,
};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use skep_cgroup::{Hierarchy, TemporarilyJoinedCgroups};
use skep_fs::detached_mounts::has_mount_setattr;
use skep_monitor::write_json_atomically;
use std::os::fd::{AsRawFd, RawFd};
use std::path::{Path, PathBuf};

const DEVICES: &str = "/dev";
/// The subdirectory of the shim's run directory in which the container's view of `/sys/fs/cgroup` is assembled on
/// cgroup v1.
const GROUPS: &str = "cgroup";
/// The subdirectory of the shim's run directory that holds the modified OCI spec which the shim passes to libcontainer.
const REVISED: &str = "bundle";

/// An OCI bundle whose spec and mounts [`OciBundle::prepare`] has adapted for libcontainer.
pub(crate) struct OciBundle {
    /// The directory that contains the `config.json` for libcontainer.
    pub(crate) path: PathBuf,
    /// The process's working directory, if changing into it has to wait until [`unmount_tmpfs_over_dev`] has run.
    ///
    /// This is set if the user mounts something at `/dev`. A temporary tmpfs then hides that mount during container
    /// creation, and the working directory could be inside it.
    pub(crate) covered: Option<PathBuf>,
    /// The working directory, if it has yet to be created in a tmpfs.
    pub(crate) cwd_in_tmpfs: Option<PathBuf>,
    /// The limit of open files, if it has yet to be set.
    pub(crate) file_limit: Option<PosixRlimit>,
    visit: TemporarilyJoinedCgroups,
    groups: Option<PathBuf>,
}

impl OciBundle {
    /// Adapts the OCI `spec` for libcontainer and creates the mount sources that the adapted spec needs.
    ///
    /// In the cgroup hierarchies that libcontainer does not manage, this also moves the calling process into the
    /// container's cgroups, so that the container inherits them. [`OciBundle::leave_and_unmount_cgroups`] undoes that
    /// move.
    pub(crate) fn prepare(
        run_dir: &Path,
        spec: &Spec,
        users: Option<&UserNamespace>,
        apparmor_profile: Option<&str>,
    ) -> Result<Self, LaunchError> {
        let group = spec.linux().as_ref().and_then(|linux| linux.cgroups_path().clone()).unwrap_or_default();
        let hierarchies = Hierarchy::list_mounted();
        let visit =
            TemporarilyJoinedCgroups::join_cgroups(&hierarchies, &group).map_err(LaunchError::runtime_failure)?;
        let mut revised = spec.clone();
        let file_limit = take_low_file_limit(&mut revised);
        let path = run_dir.to_owned();
        let mut bundle = Self { path, covered: None, cwd_in_tmpfs: None, file_limit, visit, groups: None };
        if !has_dev_bind_mount(spec) {
            prefer_mounts_to_devices(&mut revised);
        }
        if let Some(users) = users {
            apply_user_namespace(users, &mut revised, run_dir)?;
        }
        let version_1: Vec<Hierarchy> = hierarchies.into_iter().filter(Hierarchy::is_cgroup_v1).collect();
        if let Some(mounts) = revised.mounts_mut()
            && let Some(wanted) = mounts.iter_mut().find(|mount| mount.typ().as_deref() == Some("cgroup"))
            && !version_1.is_empty()
        {
            let tree = users.map_or(run_dir, UserNamespace::mount_staging_dir).join(GROUPS);
            mount_cgroup_tree(&tree, &version_1, &group, wanted.options().as_deref().unwrap_or_default())
                .map_err(ShimError::for_failed_step("mount control groups"))
                .map_err(LaunchError::runtime_failure)?;
            *wanted = cgroup_tree_bind_mount(&tree, wanted)?;
            bundle.groups = Some(tree);
        }
        bundle.cwd_in_tmpfs = crate::workdir::take_working_dir_in_tmpfs(&mut revised);
        if let Some(rootfs) = revised.root().as_ref().map(|root| run_dir.join(root.path())) {
            let mounts = revised.mounts_mut().as_deref_mut().unwrap_or_default();
            remove_links_to_streams(&rootfs, mounts)
                .map_err(ShimError::for_failed_step("replace a link with a mount point"))
                .map_err(LaunchError::runtime_failure)?;
            follow_links_in_binds(mounts);
            follow_dangling_links(&rootfs, mounts);
        }
        if has_dev_bind_mount(spec) {
            bundle.covered = Some(mount_tmpfs_over_dev(&mut revised)?);
        }
        if let Some(process) = revised.process_mut() {
            process.set_apparmor_profile(apparmor_profile.map(str::to_owned));
        }
        if !has_mount_setattr() {
            old_kernel_mounts::replace_mounts_with_hook(&mut revised, run_dir)?;
        }
        if revised != *spec {
            bundle.path = run_dir.join(REVISED);
            write_patched_oci_spec(run_dir, &bundle.path, revised)?;
        }
        Ok(bundle)
    }

    /// Cleans up after libcontainer has created the container: unmounts the shim's copy of the container's
    /// `/sys/fs/cgroup`, and moves the shim back to its own cgroups.
    pub(crate) fn leave_and_unmount_cgroups(self) -> Result<(), LaunchError> {
        if let Some(tree) = &self.groups {
            // The container has copies of these mounts.
            umount2(tree, MntFlags::MNT_DETACH)
                .map_err(ShimError::for_failed_step("unmount control groups"))
                .map_err(LaunchError::runtime_failure)?;
        }
        self.visit.return_to_original_cgroups().map_err(LaunchError::runtime_failure)
    }
}

/// Revises the spec so that libcontainer joins the container's user namespace and uses paths that the remapped users
/// can access.
fn apply_user_namespace(users: &UserNamespace, revised: &mut Spec, run_dir: &Path) -> Result<(), LaunchError> {
    for mount in revised.mounts_mut().iter_mut().flatten() {
        let is_bind = mount.typ().as_deref() == Some("bind");
        if let Some(source) = mount.source().clone().filter(|_| is_bind) {
            mount.set_source(Some(
                users.make_bind_source_accessible(&source, run_dir).map_err(LaunchError::runtime_failure)?,
            ));
        }
    }
    if let Some(root) = revised.root_mut() {
        root.set_path(users.rootfs_mount_point());
    }
    let namespace =
        LinuxNamespaceBuilder::default().typ(LinuxNamespaceType::User).path(proc_fd_path(users.namespace.as_raw_fd()));
    let namespace = namespace.build().map_err(LaunchError::runtime_failure)?;
    let mut devices = Vec::new();
    if let Some(linux) = revised.linux_mut() {
        for other in linux.namespaces_mut().iter_mut().flatten() {
            // Open the namespace now: this container's users cannot access another container's processes.
            if let Some(path) = other.path().clone() {
                other.set_path(Some(proc_fd_path(
                    users.keep_namespace_open(&path).map_err(LaunchError::runtime_failure)?,
                )));
            }
        }
        linux.namespaces_mut().get_or_insert_default().push(namespace);
        devices = linux.devices().clone().unwrap_or_default();
        // Only the host's root can create device nodes, so they are bind-mounted instead.
        linux.set_devices(None);
    }
    for device in devices {
        let source = users.create_device_node(&device).map_err(LaunchError::runtime_failure)?;
        let options = vec!["bind".to_owned()];
        let mount = MountBuilder::default().destination(device.path()).typ("bind").source(source).options(options);
        revised.mounts_mut().get_or_insert_default().push(mount.build().map_err(LaunchError::runtime_failure)?);
    }
    Ok(())
}

/// Returns the `/proc/self/fd` path of a descriptor. The path is also valid in the processes that libcontainer forks.
fn proc_fd_path(fd: RawFd) -> PathBuf {
    format!("/proc/self/fd/{fd}").into()
}

/// Writes the modified OCI spec to `config.json` in `directory`. The rootfs path is made absolute first, because a
/// relative path would be resolved against that new directory.
fn write_patched_oci_spec(run_dir: &Path, directory: &Path, mut revised: Spec) -> Result<(), LaunchError> {
    if let Some(root) = revised.root_mut() {
        let path = run_dir.join(root.path());
        root.set_path(path);
    }
    std::fs::create_dir_all(directory).map_err(LaunchError::runtime_failure)?;
    write_json_atomically(directory, "config.json", &revised).map_err(LaunchError::runtime_failure)
}

/// Builds a container's view of `/sys/fs/cgroup` on a tmpfs at `tree`. The view has a directory for each hierarchy,
/// which shows only the container's cgroup `group`. For a hierarchy with several controllers, such as `cpu,cpuacct`,
/// each controller's name becomes a symlink to that directory, as on a host.
fn mount_cgroup_tree(tree: &Path, hierarchies: &[Hierarchy], group: &Path, options: &[String]) -> std::io::Result<()> {
    std::fs::create_dir_all(tree)?;
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    mount(Some("tmpfs"), tree, Some("tmpfs"), flags, Some("mode=755"))?;
    let restrictions = restrictive_mount_flags(options);
    for hierarchy in hierarchies {
        let (Some(group), Some(name)) = (hierarchy.cgroup_dir(group), hierarchy.mount_dir_name()) else { continue };
        match std::fs::create_dir_all(&group) {
            Err(error) if error.kind() == std::io::ErrorKind::ReadOnlyFilesystem => continue,
            made => made?,
        }
        let place = tree.join(name);
        std::fs::create_dir(&place)?;
        mount(Some(&group), &place, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
        // A bind mount's options take effect only on a remount.
        let again = MsFlags::MS_BIND | MsFlags::MS_REMOUNT | restrictions;
        mount(None::<&str>, &place, None::<&str>, again, None::<&str>)?;
        for alias in hierarchy.co_mounted_controllers() {
            std::os::unix::fs::symlink(name, tree.join(alias))?;
        }
    }
    Ok(())
}

fn restrictive_mount_flags(options: &[String]) -> MsFlags {
    let flag = |option: &String| match option.as_str() {
        "ro" => MsFlags::MS_RDONLY,
        "nosuid" => MsFlags::MS_NOSUID,
        "nodev" => MsFlags::MS_NODEV,
        "noexec" => MsFlags::MS_NOEXEC,
        _ => MsFlags::empty(),
    };
    options.iter().map(flag).collect()
}

fn cgroup_tree_bind_mount(tree: &Path, wanted: &Mount) -> Result<Mount, LaunchError> {
    let mut options = vec!["rbind".to_owned(), "rprivate".to_owned()];
    options.extend(wanted.options().iter().flatten().cloned());
    let mount = MountBuilder::default().destination(wanted.destination()).typ("bind").source(tree).options(options);
    mount.build().map_err(LaunchError::runtime_failure)
}

/// Returns whether the spec bind-mounts a host directory at `/dev`.
fn has_dev_bind_mount(spec: &Spec) -> bool {
    spec.mounts().iter().flatten().any(is_dev_bind_mount)
}

fn is_dev_bind_mount(mount: &Mount) -> bool {
    mount.destination() == Path::new(DEVICES) && mount.typ().as_deref() == Some("bind")
}

/// Adds a tmpfs over the user's own `/dev` mount to the spec, so that libcontainer has a place for the device nodes
/// that it needs. Returns the process's original working directory, to enter once the tmpfs is unmounted.
fn mount_tmpfs_over_dev(revised: &mut Spec) -> Result<PathBuf, LaunchError> {
    let cover = |place: &str, kind: &str, options: &[&str]| {
        let options: Vec<String> = options.iter().map(|&option| option.to_owned()).collect();
        let mount = MountBuilder::default().destination(place).typ(kind).source(kind).options(options);
        mount.build().map_err(LaunchError::runtime_failure)
    };
    let above = [
        cover(DEVICES, "tmpfs", &["nosuid", "noexec", "mode=755", "size=64k"])?,
        // Needed if the process gets a terminal.
        cover("/dev/pts", "devpts", &["nosuid", "noexec", "newinstance", "ptmxmode=0666", "mode=0620", "gid=5"])?,
    ];
    let mounts = revised.mounts_mut().get_or_insert_default();
    // Libcontainer creates no nodes if it finds a bind mount at `/dev`. A relative path names the same directory.
    for mount in mounts.iter_mut().filter(|mount| is_dev_bind_mount(mount)) {
        mount.set_destination("dev".into());
    }
    mounts.extend(above);
    if let Some(linux) = revised.linux_mut() {
        linux.set_devices(None);
    }
    let Some(process) = revised.process_mut() else { return Ok(PathBuf::from("/")) };
    let cwd = process.cwd().clone();
    process.set_cwd(PathBuf::from("/"));
    Ok(cwd)
}

/// Unmounts the tmpfs that covers the user-supplied `/dev` in the container's mount namespace, then enters `cwd`.
pub(crate) fn unmount_tmpfs_over_dev(cwd: &Path) -> Result<(), LaunchError> {
    umount2(DEVICES, MntFlags::MNT_DETACH)
        .map_err(ShimError::for_failed_step("uncover /dev"))
        .map_err(LaunchError::runtime_failure)?;
    crate::workdir::enter_working_dir(cwd)
}
