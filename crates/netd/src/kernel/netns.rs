//! Opens, creates and removes network namespaces, and runs code inside them.

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use procfs::FromRead;
use procfs::process::Stat;
use skep_model::network_state::DesiredEndpoint;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Path of the calling thread's network namespace.
pub const OWN: &str = "/proc/thread-self/ns/net";
const NSFS_MAGIC: i64 = 0x6e73_6673;

/// An open network namespace. The handle keeps the namespace alive, so a container's namespace is held for only one
/// operation at a time.
pub struct NetworkNamespace {
    file: File,
}

impl NetworkNamespace {
    /// Opens the network namespace at `path`. To change that of a container, use [`ContainerNamespace::open`].
    ///
    /// Returns `None` if the path does not exist, is no longer a namespace (an unmounted bind mount leaves a plain
    /// file), or refers to the caller's own namespace.
    ///
    /// # Errors
    /// The path cannot be opened for another reason.
    pub fn open(path: &Path) -> io::Result<Option<Self>> {
        let file = match File::open(path) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            // `/proc/PID/ns/net` of a process that just exited.
            Err(error) if error.raw_os_error() == Some(nix::libc::ESRCH) => return Ok(None),
            Err(error) => return Err(error),
        };
        let kind = nix::sys::statfs::fstatfs(&file)?.filesystem_type().0;
        let namespace = Self { file };
        let is_foreign = kind == NSFS_MAGIC && namespace.inode()? != std::fs::metadata(OWN)?.ino();
        Ok(is_foreign.then_some(namespace))
    }

    /// Returns the inode, which identifies the namespace.
    ///
    /// # Errors
    /// A system call failed.
    pub fn inode(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.ino())
    }

    /// Creates a network namespace, kept alive by a bind mount at `path`.
    ///
    /// # Errors
    /// A system call failed.
    pub fn create(path: &Path) -> io::Result<Self> {
        if let Some(directory) = path.parent() {
            std::fs::create_dir_all(directory)?;
        }
        File::create(path)?;
        run_on_temporary_thread(|| {
            unshare(CloneFlags::CLONE_NEWNET)?;
            let source = format!("/proc/self/task/{}/ns/net", nix::unistd::gettid());
            mount(Some(source.as_str()), path, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
            Ok(())
        })?;
        Self::open(path)?.ok_or_else(|| io::Error::other("the namespace disappeared during its creation"))
    }

    /// Unmounts and removes `path`. A missing path is not an error.
    ///
    /// # Errors
    /// A system call failed.
    pub fn remove(path: &Path) -> io::Result<()> {
        match umount2(path, MntFlags::MNT_DETACH) {
            Ok(()) | Err(nix::errno::Errno::EINVAL | nix::errno::Errno::ENOENT) => {}
            Err(error) => return Err(error.into()),
        }
        match std::fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Runs `work` inside the namespace on the calling thread, because spawning a thread would cost more than the work.
    /// Calls must not be nested.
    ///
    /// # Errors
    /// The namespace cannot be entered, or `work` fails.
    pub fn run_inside_netns<T>(&self, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let _home = RestoreNamespaceGuard(File::open(OWN)?);
        setns(&self.file, CloneFlags::CLONE_NEWNET)?;
        work()
    }

    pub fn raw_fd(&self) -> RawFd {
        self.file.as_raw_fd()
    }
}

/// Names a container's network namespace through a process that is in it. The path alone is not enough, because the
/// kernel reuses both the PID and the namespace's inode number once the container has ended.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ContainerNamespace {
    /// `/proc/PID/ns/net`.
    pub path: PathBuf,
    /// The process's start time in clock ticks since the boot. It is not checked if it is 0.
    pub start_ticks: u64,
}

impl ContainerNamespace {
    /// Returns the namespace of an endpoint's container.
    pub fn of(endpoint: &DesiredEndpoint) -> Self {
        Self { path: endpoint.netns.clone(), start_ticks: endpoint.netns_start_ticks }
    }

    /// Opens the namespace, or returns `None` if the process has ended.
    ///
    /// # Errors
    /// The path cannot be opened for another reason.
    pub fn open(&self) -> io::Result<Option<NetworkNamespace>> {
        let Some(namespace) = NetworkNamespace::open(&self.path)? else { return Ok(None) };
        // Checked after opening: a process that is still there had the PID all along.
        Ok((self.start_ticks == 0 || self.present_start_ticks()? == Some(self.start_ticks)).then_some(namespace))
    }

    /// Returns the start time of the process that has the PID now, if there is one.
    fn present_start_ticks(&self) -> io::Result<Option<u64>> {
        let Some(process) = self.path.ancestors().nth(2) else { return Ok(None) };
        match std::fs::read(process.join("stat")) {
            Ok(text) => Ok(Some(Stat::from_read(text.as_slice()).map_err(io::Error::other)?.starttime)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) if error.raw_os_error() == Some(nix::libc::ESRCH) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// Returns whether two paths refer to the same namespace.
pub fn is_same_namespace(one: &Path, other: &Path) -> bool {
    let file = |path: &Path| std::fs::metadata(path).ok().map(|facts| (facts.dev(), facts.ino()));
    file(one).is_some_and(|found| Some(found) == file(other))
}

/// Bind-mounts a namespace at an additional path.
///
/// # Errors
/// A system call failed.
pub fn bind_mount_namespace(namespace: &Path, path: &Path) -> io::Result<()> {
    File::create(path)?;
    mount(Some(namespace), path, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
    Ok(())
}

/// Guard that returns the thread to its original network namespace on drop, including after a panic.
struct RestoreNamespaceGuard(File);

impl Drop for RestoreNamespaceGuard {
    fn drop(&mut self) {
        if setns(&self.0, CloneFlags::CLONE_NEWNET).is_err() {
            // Continuing inside a container's namespace would damage it. The restarted netd begins in the right one.
            tracing::error!("cannot return to the host's network namespace");
            std::process::abort();
        }
    }
}

/// Runs `work` on a temporary thread. Namespaces are per thread, and a thread that changed its namespace must not do
/// other work.
fn run_on_temporary_thread<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    std::thread::scope(|scope| {
        let thread =
            std::thread::Builder::new().name("netns".into()).stack_size(256 * 1024).spawn_scoped(scope, work)?;
        thread.join().unwrap_or_else(|_| Err(io::Error::other("a namespace thread panicked")))
    })
}
