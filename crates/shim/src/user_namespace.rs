//! User namespace remapping: the container's users, including root, map to unprivileged users on the host.

use crate::error::ShimError;
use crate::syscalls;
use libcontainer::oci_spec::runtime::{LinuxDevice, LinuxDeviceType};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns};
use nix::sys::signal::{Signal, kill};
use nix::sys::stat::{Mode, SFlag, makedev, mknod};
use nix::sys::wait::waitpid;
use nix::unistd::{ForkResult, Pid, pipe2};
use rustix::fs::CWD;
use rustix::mount::{MoveMountFlags, OpenTreeFlags, move_mount, open_tree};
use skep_model::shim_protocol::{ImageMount, OverlayMount, SubpathMount, UserNamespaceConfig};
use std::cell::{Cell, RefCell};
use std::fs::{File, Permissions};
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown};
use std::path::{Path, PathBuf};

/// Name of the root filesystem's mount point in the container's staging directory.
const ROOTFS: &str = "rootfs";

/// The user namespace of a container, and its settings.
pub(crate) struct UserNamespace {
    settings: UserNamespaceConfig,
    /// The user namespace that the container's processes run in.
    pub(crate) namespace: OwnedFd,
    /// A second user namespace, in which no process runs. It only supplies the ID mapping for ID-mapped mounts. Besides
    /// the container's users it also maps the host's root, because overlayfs accesses the layers with root's
    /// credentials.
    files: OwnedFd,
    /// Number of mount points created so far.
    mount_count: Cell<usize>,
    /// The mount points of image mounts.
    images: RefCell<Vec<PathBuf>>,
    subpaths: Vec<SubpathMount>,
    /// Open descriptors of the other containers' namespaces that this container joins.
    held_namespaces: RefCell<Vec<File>>,
}

/// A child process that only keeps namespaces alive.
struct NamespaceHolderProcess(Pid);

impl NamespaceHolderProcess {
    /// Forks a child that creates the namespaces in `flags`. If `of` is given, the child first joins that user
    /// namespace. The calling process must be single-threaded.
    fn start(of: Option<&OwnedFd>, flags: CloneFlags) -> io::Result<Self> {
        let (ready, ready_writer) = pipe2(nix::fcntl::OFlag::O_CLOEXEC)?;
        match syscalls::fork_single_threaded()? {
            ForkResult::Child => {
                let entered = of.map_or(Ok(()), |other| setns(other, CloneFlags::CLONE_NEWUSER));
                if entered.and_then(|()| nix::sched::unshare(flags)).is_ok() {
                    // Fails only with EPIPE, if the parent is gone.
                    let _ = nix::unistd::write(&ready_writer, b"y");
                    nix::unistd::pause();
                }
                syscalls::exit_without_cleanup(1);
            }
            ForkResult::Parent { child } => {
                drop(ready_writer);
                let holder = Self(child);
                let count = File::from(ready).read(&mut [0])?;
                if count == 1 {
                    Ok(holder)
                } else {
                    Err(io::Error::other("this kernel does not allow a new user namespace"))
                }
            }
        }
    }

    fn write_uid_and_gid_maps(&self, lines: &str) -> io::Result<()> {
        ["uid_map", "gid_map"].iter().try_for_each(|name| std::fs::write(self.proc_file_path(name), lines))
    }

    fn open_namespace(&self, namespace: &str) -> io::Result<OwnedFd> {
        File::open(self.proc_file_path(&format!("ns/{namespace}"))).map(OwnedFd::from)
    }

    fn proc_file_path(&self, name: &str) -> String {
        format!("/proc/{}/{name}", self.0)
    }
}

impl Drop for NamespaceHolderProcess {
    fn drop(&mut self) {
        // Both calls fail only if the process is already gone.
        let _ = kill(self.0, Signal::SIGKILL);
        let _ = waitpid(self.0, None);
    }
}

impl UserNamespace {
    /// Creates the container's user namespace. With `new_network`, this process also enters a new network namespace
    /// owned by it.
    pub(crate) fn create(
        settings: &UserNamespaceConfig,
        subpaths: &[SubpathMount],
        new_network: bool,
    ) -> Result<Self, ShimError> {
        let range = settings.range;
        let at = ShimError::for_failed_step::<io::Error>;
        let own = format!("0 {} {}\n", range.first, range.count);
        let files =
            NamespaceHolderProcess::start(None, CloneFlags::CLONE_NEWUSER).map_err(at("make a user namespace"))?;
        files.write_uid_and_gid_maps(&format!("{own}{} 0 1\n", range.count)).map_err(at("map owners of files"))?;
        let files = files.open_namespace("user").map_err(at("open a user namespace"))?;
        let namespace = match &settings.namespace {
            Some(other) => File::open(other).map(OwnedFd::from).map_err(at("open a user namespace"))?,
            None => {
                let holder = NamespaceHolderProcess::start(None, CloneFlags::CLONE_NEWUSER)
                    .map_err(at("make a user namespace"))?;
                holder.write_uid_and_gid_maps(&own).map_err(at("map users"))?;
                holder.open_namespace("user").map_err(at("open a user namespace"))?
            }
        };
        if new_network {
            let holder = NamespaceHolderProcess::start(Some(&namespace), CloneFlags::CLONE_NEWNET);
            let holder = holder.map_err(at("make a network namespace"))?;
            let network = holder.open_namespace("net").map_err(at("open a network namespace"))?;
            setns(&network, CloneFlags::CLONE_NEWNET)
                .map_err(ShimError::for_failed_step("enter a network namespace"))?;
        }
        // Mount a tmpfs on top, because the directory's own mode denies access to the container's users.
        mount(Some("tmpfs"), &settings.place, Some("tmpfs"), MsFlags::MS_NOSUID, Some("mode=755,size=1m"))
            .map_err(ShimError::for_failed_step("mount a place for the container's files"))?;
        let users = Self {
            settings: settings.clone(),
            namespace,
            files,
            mount_count: Cell::default(),
            images: RefCell::default(),
            subpaths: subpaths.to_vec(),
            held_namespaces: RefCell::default(),
        };
        std::fs::create_dir(users.rootfs_mount_point()).map_err(at("create the root directory"))?;
        Ok(users)
    }

    /// Returns the directory in which the shim mounts the container's root file system and mount sources, so that its
    /// remapped users can access them.
    pub(crate) fn mount_staging_dir(&self) -> &Path {
        &self.settings.place
    }

    /// Returns the mount point of the container's root filesystem.
    pub(crate) fn rootfs_mount_point(&self) -> PathBuf {
        self.settings.place.join(ROOTFS)
    }

    /// Returns the overlay with its layers ID-mapped, so that the image's files are owned by the container's users.
    pub(crate) fn idmap_overlay_layers(&self, overlay: &OverlayMount) -> Result<OverlayMount, ShimError> {
        let lower = overlay.lower.iter().map(|layer| self.mount_idmapped(layer)).collect::<Result<_, _>>()?;
        // The upper and work directories must be on the same mount.
        let directory = overlay.upper.parent().unwrap_or(&overlay.upper);
        let writable = self.mount_idmapped(directory)?;
        let inside = |path: &Path| writable.join(path.strip_prefix(directory).unwrap_or(path));
        Ok(OverlayMount { lower, upper: inside(&overlay.upper), work: inside(&overlay.work) })
    }

    /// Returns an image mount with its layers ID-mapped to the container's users.
    pub(crate) fn idmap_image_mount(&self, image: &ImageMount) -> Result<ImageMount, ShimError> {
        let lower = image.lower.iter().map(|layer| self.mount_idmapped(layer)).collect::<Result<_, _>>()?;
        self.images.borrow_mut().push(image.target.clone());
        Ok(ImageMount { lower, ..image.clone() })
    }

    /// Makes a bind mount's `source` available at a path that the container's remapped users can reach, and returns
    /// that path. This is needed because those users cannot enter directories that only the host's root can access.
    /// `run_dir` is the directory in which the engine wrote this container's runtime files.
    pub(crate) fn make_bind_source_accessible(&self, source: &Path, run_dir: &Path) -> Result<PathBuf, ShimError> {
        let is_image = self.images.borrow().iter().any(|image| source.starts_with(image));
        // A volume subpath is mounted in the run directory, but is treated like its volume.
        let subpath = self.subpaths.iter().find(|mount| mount.target == source);
        let origin = subpath.map_or(source, |mount| &mount.root);
        if origin.starts_with(run_dir) && !is_image {
            self.chown_to_remapped_ids(source)
                .map_err(ShimError::for_failed_step("give a file to the container's users"))?;
        } else if origin.starts_with(&self.settings.own_files) {
            return self.mount_idmapped(source);
        }
        let target = self.create_mount_point(source)?;
        attach_mount(&clone_mount(source).map_err(ShimError::for_failed_step("copy a mount"))?, &target)?;
        Ok(target)
    }

    /// Keeps a namespace open for as long as this process lives, and returns its descriptor.
    pub(crate) fn keep_namespace_open(&self, namespace: &Path) -> Result<RawFd, ShimError> {
        let file = File::open(namespace).map_err(ShimError::for_failed_step("open a namespace"))?;
        let fd = file.as_raw_fd();
        self.held_namespaces.borrow_mut().push(file);
        Ok(fd)
    }

    /// Creates a device node that the container's users can access, and returns its path.
    pub(crate) fn create_device_node(&self, device: &LinuxDevice) -> Result<PathBuf, ShimError> {
        let at = ShimError::for_failed_step::<nix::errno::Errno>;
        let number = |number: i64| u64::try_from(number).unwrap_or_default();
        let kind = match device.typ() {
            LinuxDeviceType::B => SFlag::S_IFBLK,
            LinuxDeviceType::P => SFlag::S_IFIFO,
            _ => SFlag::S_IFCHR,
        };
        let path = self.next_mount_staging_path();
        let mode = Mode::from_bits_truncate(device.file_mode().unwrap_or(0o666));
        mknod(&path, kind, mode, makedev(number(device.major()), number(device.minor())))
            .map_err(at("make a device"))?;
        let owner = |id: Option<u32>| Some(self.settings.range.to_host_id(id.unwrap_or(0)));
        lchown(&path, owner(device.uid()), owner(device.gid())).map_err(ShimError::for_failed_step("make a device"))?;
        // `mknod` applied the umask, so set the mode again.
        std::fs::set_permissions(&path, Permissions::from_mode(mode.bits()))
            .map_err(ShimError::for_failed_step("make a device"))?;
        Ok(path)
    }

    fn next_mount_staging_path(&self) -> PathBuf {
        let number = self.mount_count.replace(self.mount_count.get() + 1);
        self.settings.place.join(number.to_string())
    }

    fn create_mount_point(&self, source: &Path) -> Result<PathBuf, ShimError> {
        let target = self.next_mount_staging_path();
        let made = if source.is_dir() { std::fs::create_dir(&target) } else { File::create(&target).map(drop) };
        made.map_err(ShimError::for_failed_step("make a mount point")).map(|()| target)
    }

    /// Creates an ID-mapped mount of a directory or file, so that the container's users own it. Returns the mount
    /// point.
    fn mount_idmapped(&self, source: &Path) -> Result<PathBuf, ShimError> {
        let tree = clone_mount(source).map_err(ShimError::for_failed_step("copy a mount"))?;
        syscalls::make_mount_idmapped(&tree, self.files.as_fd()).map_err(|error| match error.raw_os_error() {
            Some(libc::EINVAL) => ShimError::System {
                step: "map owners of files: --userns-remap needs Linux 5.19, and a file system that supports idmapped mounts",
                source: error,
            },
            _ => ShimError::for_failed_step("map owners of files")(error),
        })?;
        let target = self.create_mount_point(source)?;
        attach_mount(&tree, &target)?;
        Ok(target)
    }

    /// Recursively changes the owners of files created for the container to the corresponding remapped host IDs.
    fn chown_to_remapped_ids(&self, path: &Path) -> io::Result<()> {
        let found = std::fs::symlink_metadata(path)?;
        let range = self.settings.range;
        lchown(path, Some(range.to_host_id(found.uid())), Some(range.to_host_id(found.gid())))?;
        if found.is_dir() {
            for entry in std::fs::read_dir(path)? {
                self.chown_to_remapped_ids(&entry?.path())?;
            }
        }
        Ok(())
    }
}

fn clone_mount(path: &Path) -> rustix::io::Result<OwnedFd> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_RECURSIVE;
    open_tree(CWD, path, flags)
}

fn attach_mount(tree: &OwnedFd, target: &Path) -> Result<(), ShimError> {
    move_mount(tree, "", CWD, target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)
        .map_err(ShimError::for_failed_step("place a mount"))
}
