//! Process helpers: running the shim without exposing our binary to containers, and handling PID reuse.

use procfs::FromRead;
use procfs::process::Stat;
use rustix::mount::{MountFlags, OpenTreeFlags, mount_bind, mount_remount, open_tree};
use skep_fs::detached_mounts;
use skep_fs::old_kernel_overlayfs;
use std::fs;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::OnceLock;

/// A handle to skep's executable, from which the engine spawns shims, the helper processes that launch containers.
///
/// A container's first process is forked from a shim, so it runs this executable until it calls `execve`. Meanwhile,
/// other processes in the container can open the executable through `/proc/1/exe`. It is therefore run from a detached
/// read-only mount, so that they cannot overwrite it.
pub(crate) struct ShimBinary {
    path: PathBuf,
    readonly: Option<OwnedFd>,
    monitor_bytes: &'static [u8],
    /// A memfd with the monitor, the small supervisor program that each shim process executes once its container runs.
    /// The memfd is created on first use and shared, so that all monitors use the same memory pages.
    monitor: OnceLock<Option<fs::File>>,
}

impl ShimBinary {
    /// Opens the shim executable at `path` through a read-only mount, or directly if mounting is not permitted.
    /// `monitor_bytes` is the small program that a shim executes once its container runs.
    pub(crate) fn open(path: &Path, monitor_bytes: &'static [u8]) -> Self {
        let readonly = create_detached_readonly_mount(path)
            .inspect_err(|error| tracing::warn!(%error, "cannot protect the shim's binary from containers"))
            .ok();
        Self { path: path.to_owned(), readonly, monitor_bytes, monitor: OnceLock::new() }
    }

    /// Returns a memfd with the monitor, the small supervisor program that a shim process executes once its container
    /// runs. The memfd is passed to a new shim as its stdout. If it cannot be created, this returns `/dev/null`, and
    /// the shim then supervises the container itself.
    pub(crate) fn monitor_binary_as_stdio(&self) -> std::io::Result<Stdio> {
        let file = self.monitor.get_or_init(|| {
            skep_os::create_executable_memfd(c"skep-monitor", self.monitor_bytes)
                .inspect_err(
                    |error| tracing::warn!(%error, "cannot execute the monitor from a memfd: shims use more memory"),
                )
                .ok()
        });
        file.as_ref().map_or_else(|| Ok(Stdio::null()), |file| file.try_clone().map(Stdio::from))
    }

    /// Returns the path to execute in order to start a shim.
    pub(crate) fn executable_path(&self) -> PathBuf {
        match &self.readonly {
            Some(fd) => PathBuf::from(format!("/proc/self/fd/{}", fd.as_raw_fd())),
            None => self.path.clone(),
        }
    }
}

fn create_detached_readonly_mount(path: &Path) -> std::io::Result<OwnedFd> {
    if !detached_mounts::has_mount_setattr() {
        return create_readonly_mount_via_remount(path);
    }
    let mount = clone_mount(path)?;
    detached_mounts::set_mount_readonly(&mount, false)?;
    Ok(mount)
}

fn clone_mount(path: &Path) -> std::io::Result<OwnedFd> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    Ok(open_tree(rustix::fs::CWD, path, flags)?)
}

/// Creates a detached read-only mount on kernels before 5.12, by remounting it in a temporary thread's mount namespace
/// and cloning the result.
fn create_readonly_mount_via_remount(path: &Path) -> std::io::Result<OwnedFd> {
    let work = || {
        old_kernel_overlayfs::unshare_mount_namespace()?;
        mount_bind(path, path)?;
        mount_remount(path, MountFlags::BIND | MountFlags::RDONLY, c"")?;
        clone_mount(path)
    };
    let joined = std::thread::scope(|scope| scope.spawn(work).join());
    joined.unwrap_or_else(|_| Err(std::io::Error::other("a mounting thread panicked")))
}

/// Returns a process's start time in clock ticks since boot, or `None` if it has exited.
pub(crate) fn process_start_time_ticks(pid: u32) -> Option<u64> {
    // Reading fails once the process has been reaped.
    let stat = Stat::from_file(format!("/proc/{pid}/stat")).ok()?;
    let has_exited = matches!(stat.state, 'Z' | 'X');
    (!has_exited).then_some(stat.starttime)
}

/// Whether the process with this PID and start time is still running.
pub(crate) fn is_alive(pid: u32, ticks: u64) -> bool {
    pid != 0 && process_start_time_ticks(pid) == Some(ticks)
}

/// Opens a pidfd, which keeps referring to the same process even if the PID is reused.
pub(crate) fn open_pidfd(pid: u32) -> std::io::Result<OwnedFd> {
    let pid = libc::pid_t::try_from(pid).map_err(|_| std::io::Error::from(std::io::ErrorKind::InvalidInput))?;
    // SAFETY: takes two integers and returns a new descriptor.
    let fd = unsafe { libc::syscall(libc::SYS_pidfd_open, pid, 0) };
    if fd < 0 {
        return Err(std::io::Error::last_os_error());
    }
    let fd = i32::try_from(fd).map_err(|_| std::io::Error::from(std::io::ErrorKind::InvalidData))?;
    // SAFETY: the descriptor is new and owned by no one else.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Makes the kernel kill the child when this process dies (`PR_SET_PDEATHSIG`). This stops applying once the child
/// daemonizes.
pub(crate) fn kill_on_parent_death(command: &mut tokio::process::Command) {
    let end = || Ok(nix::sys::prctl::set_pdeathsig(nix::sys::signal::Signal::SIGKILL)?);
    // SAFETY: one system call, which is allowed between fork and exec.
    unsafe { command.pre_exec(end) };
}

/// Sends SIGKILL to the process with this PID and start time, never to one that reused the PID.
pub(crate) fn kill_unless_pid_reused(pid: u32, ticks: u64) {
    let Ok(process) = open_pidfd(pid) else { return };
    if is_alive(pid, ticks) {
        // Fails only with ESRCH, when the process has ended by itself.
        let _ = rustix::process::pidfd_send_signal(&process, rustix::process::Signal::KILL);
    }
}

/// Registers a descriptor with the Tokio runtime for readiness events.
pub(crate) fn register_async_fd(
    fd: OwnedFd,
    interest: tokio::io::Interest,
) -> std::io::Result<tokio::io::unix::AsyncFd<OwnedFd>> {
    // SAFETY: an `OwnedFd` names the same open file until it is dropped, and it is
    // dropped only after it was taken off the runtime's list.
    let watched = unsafe { tokio::io::unix::AsyncFd::register_with_interest(fd, interest) };
    watched.map_err(std::io::Error::from)
}
