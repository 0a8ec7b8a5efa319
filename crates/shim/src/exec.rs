//! Runs an additional process inside a running container (`exec`).
//!
//! A single forked child joins the namespaces and cgroups of the container's init. Libcontainer's own exec support (its
//! tenant builder) is not used, because it looks up every namespace through procfs and forks twice.

use crate::caps_and_seccomp::ProcessConfinement;
use crate::error::LaunchError;
use crate::exec_error_pipe::{read_launch_error, write_launch_error};
use crate::launch::execve_or_report_failure;
use crate::process_start_time::start_time_ticks;
use crate::stdio::{self, ChildPipeEnds};
use crate::syscalls;
use crate::workdir::enter_working_dir;
use libcontainer::oci_spec::runtime::{PosixRlimitType, Process};
use nix::fcntl::OFlag;
use nix::sched::{CloneFlags, setns};
use nix::sys::socket::{AddressFamily, ControlMessage, MsgFlags, SockFlag, SockType, sendmsg, socketpair};
use nix::unistd::{ForkResult, Pid, pipe2};
use skep_cgroup::{CgroupDirs, CgroupMembershipFile};
use skep_model::shim_protocol::{ProcessStartRecord, ShimConfig};
use skep_monitor::{ShimStdioFds, read_json, set_window_size};
use std::fs::{File, OpenOptions};
use std::io::{IoSlice, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::Path;

/// The namespaces that an exec joins, in the order in which it joins them, each with its name in `/proc/PID/ns`.
const NAMESPACES: [(&str, CloneFlags); 6] = [
    // The user namespace grants the privileges to join the others.
    ("user", CloneFlags::CLONE_NEWUSER),
    ("ipc", CloneFlags::CLONE_NEWIPC),
    ("uts", CloneFlags::CLONE_NEWUTS),
    ("net", CloneFlags::CLONE_NEWNET),
    ("cgroup", CloneFlags::CLONE_NEWCGROUP),
    ("mnt", CloneFlags::CLONE_NEWNS),
];

/// Everything that an exec's child process needs to enter the container, opened before the fork.
struct PreparedExec<'a> {
    namespaces: Vec<(File, CloneFlags)>,
    /// The open cgroup v1 files that the exec's process writes to in order to join the container's cgroups.
    groups: Vec<File>,
    unified_cgroup: Option<ContainerCgroupV2>,
    process: &'a Process,
    confinement: ProcessConfinement,
    apparmor_profile: Option<&'a str>,
    streams: ExecStdio,
    status: OwnedFd,
    console_size: (u16, u16),
}

/// The cgroup v2 of the container's init process. An exec's process is created directly in it with `CLONE_INTO_CGROUP`,
/// because moving an existing process takes a slow kernel lock (see [`CgroupMembershipFile`]).
struct ContainerCgroupV2 {
    directory: File,
    /// The file that the exec's process writes to in order to join the cgroup after the fork. It is needed on kernels
    /// before 5.7, which lack `CLONE_INTO_CGROUP`.
    entry: File,
}

enum ExecStdio {
    Pipes(ChildPipeEnds),
    /// The exec has a TTY. Its process opens a pseudoterminal inside the container, and sends the master to the shim
    /// over this socket.
    Terminal(OwnedFd),
}

/// Starts `process` in the container whose run directory is `container_root`.
pub(crate) fn start_exec_process(
    config: &ShimConfig,
    container_root: &Path,
    process: &Process,
) -> Result<(Pid, ShimStdioFds), LaunchError> {
    let started: ProcessStartRecord =
        read_json(&container_root.join("started.json")).map_err(LaunchError::runtime_failure)?;
    let stopped = || LaunchError::runtime_failure("cannot exec in a stopped container");
    // The kernel reports an init that has exited as ENOENT, ESRCH, EACCES, EINVAL or ENOMEM, depending on the call, so
    // the process is checked instead of the error code.
    let failed = |step: &str, error: &dyn std::fmt::Display| match is_container_running(&started) {
        true => LaunchError::runtime_failure(format!("{step}: {error}")),
        false => stopped(),
    };
    // Open the namespaces first and check the start time afterwards. This proves that they belong to the init, not to a
    // process that reused its pid.
    let process_namespace =
        open_namespace(started.pid, "pid").map_err(|error| failed("cannot open the PID namespace", &error))?;
    let namespaces =
        open_namespaces_to_join(started.pid).map_err(|error| failed("cannot open the namespaces", &error))?;
    if start_time_ticks(started.pid) != Some(started.pid_start_ticks) {
        return Err(stopped());
    }
    let (groups, unified_cgroup) = open_cgroups(&CgroupDirs::for_process(started.pid));
    let (status_read, status) = pipe2(OFlag::O_CLOEXEC).map_err(launch_error_for_step("pipe"))?;
    let (streams, ends, terminal) = create_stdio(config, process)?;
    let confinement = ProcessConfinement::prepare(config, process.no_new_privileges().unwrap_or(false))?;
    let console_size = config.console_size;
    let apparmor_profile = config.apparmor_profile.as_deref();
    let plan = PreparedExec {
        namespaces,
        groups,
        unified_cgroup,
        process,
        confinement,
        apparmor_profile,
        streams,
        status,
        console_size,
    };
    // Joining a PID namespace affects only children, and this process has just one.
    if let Some(namespace) = process_namespace {
        setns(&namespace, CloneFlags::CLONE_NEWPID)
            .map_err(|error| failed("cannot enter the PID namespace", &error))?;
    }
    // Keep the container's processes from inspecting the child before it calls `execve`.
    let _ = nix::sys::prctl::set_dumpable(false);
    let born = plan.unified_cgroup.as_ref().and_then(|place| syscalls::fork_into_cgroup(&place.directory).ok());
    let is_assigned_and_not_ended = born.is_some();
    let pid =
        match born.map_or_else(syscalls::fork_single_threaded, Ok).map_err(|error| failed("cannot fork", &error))? {
            ForkResult::Child => exec_in_container(plan, is_assigned_and_not_ended),
            ForkResult::Parent { child } => child,
        };
    drop(plan);
    let ends = match terminal {
        // If no terminal arrives, the status pipe reports why.
        Some(socket) => receive_pty_master(&socket, config).unwrap_or_default(),
        None => ends,
    };
    match read_launch_error(status_read)? {
        None => Ok((pid, ends)),
        Some(failure) => {
            // Only reaps the child, which has already reported why it failed.
            let _ = nix::sys::wait::waitpid(pid, None);
            Err(failure)
        }
    }
}

/// Whether the container's init process still runs. One that has begun to exit does not count, because it has already
/// left its namespaces.
fn is_container_running(started: &ProcessStartRecord) -> bool {
    // `read_link` needs no file descriptor, so it also works when they have run out.
    std::fs::read_link(format!("/proc/{}/ns/mnt", started.pid)).is_ok()
        && start_time_ticks(started.pid).is_none_or(|ticks| ticks == started.pid_start_ticks)
}

fn launch_error_for_step<E: std::fmt::Display>(step: &'static str) -> impl FnOnce(E) -> LaunchError {
    move |error| LaunchError::runtime_failure(format!("{step}: {error}"))
}

/// Opens a namespace of process `pid`. Returns `None` if this process is already in it.
fn open_namespace(pid: u32, name: &str) -> std::io::Result<Option<File>> {
    let file = File::open(format!("/proc/{pid}/ns/{name}"))?;
    let ours = std::fs::metadata(format!("/proc/self/ns/{name}"))?;
    Ok((file.metadata()?.ino() != ours.ino()).then_some(file))
}

fn open_namespaces_to_join(pid: u32) -> std::io::Result<Vec<(File, CloneFlags)>> {
    let mut found = Vec::new();
    for (name, flag) in NAMESPACES {
        if let Some(file) = open_namespace(pid, name)? {
            found.push((file, flag));
        }
    }
    Ok(found)
}

/// Opens a container's v1 and v2 cgroups for an exec to join. A cgroup that no longer exists is skipped, since none of
/// the container's processes can be in it.
fn open_cgroups(groups: &CgroupDirs) -> (Vec<File>, Option<ContainerCgroupV2>) {
    let mut entries = Vec::new();
    let mut unified_cgroup = None;
    for group in groups.dirs() {
        let CgroupMembershipFile { file, is_version_2 } = CgroupMembershipFile::for_cgroup_dir(group);
        let Ok(entry) = OpenOptions::new().write(true).open(file) else { continue };
        match File::open(group) {
            Ok(directory) if is_version_2 => unified_cgroup = Some(ContainerCgroupV2 { directory, entry }),
            _ => entries.push(entry),
        }
    }
    (entries, unified_cgroup)
}

type StdioSetup = (ExecStdio, ShimStdioFds, Option<UnixStream>);

fn create_stdio(config: &ShimConfig, process: &Process) -> Result<StdioSetup, LaunchError> {
    if config.terminal {
        let (ours, theirs) = socketpair(AddressFamily::Unix, SockType::Stream, None, SockFlag::SOCK_CLOEXEC)
            .map_err(launch_error_for_step("socket pair"))?;
        return Ok((ExecStdio::Terminal(theirs), ShimStdioFds::default(), Some(ours.into())));
    }
    let (child, ends) = stdio::create_stdio_pipes(config.open_stdin).map_err(LaunchError::runtime_failure)?;
    child.chown_to(config.container_uid_to_host(process.user().uid()));
    Ok((ExecStdio::Pipes(child), ends, None))
}

fn receive_pty_master(socket: &UnixStream, config: &ShimConfig) -> Result<ShimStdioFds, LaunchError> {
    let master = stdio::receive_fd(socket).map_err(LaunchError::runtime_failure)?;
    stdio::stdio_from_pty_master(master, config.open_stdin).map_err(LaunchError::runtime_failure)
}

/// Runs in the child: joins the container and calls `execve`. Never returns.
fn exec_in_container(plan: PreparedExec<'_>, is_assigned_and_not_ended: bool) -> ! {
    let status = plan.status.as_raw_fd();
    if let Err(failure) = enter_container(&plan, is_assigned_and_not_ended) {
        write_launch_error(status, failure);
        syscalls::exit_without_cleanup(crate::error::EXIT_NOT_STARTED);
    }
    let args = plan.process.args().as_deref().unwrap_or_default();
    let env = plan.process.env().as_deref().unwrap_or_default();
    syscalls::exit_without_cleanup(execve_or_report_failure(args, env, status))
}

fn enter_container(plan: &PreparedExec<'_>, is_assigned_and_not_ended: bool) -> Result<(), LaunchError> {
    // Fails only for a process group leader, which a new child is not.
    let _ = nix::unistd::setsid();
    let missed = plan.unified_cgroup.as_ref().filter(|_| !is_assigned_and_not_ended).map(|place| &place.entry);
    for mut group in plan.groups.iter().chain(missed) {
        group.write_all(b"0").map_err(launch_error_for_step("enter control group"))?;
    }
    if let Some(score) = plan.process.oom_score_adj() {
        // Lowering the score needs a capability that the engine may lack. The engine has already warned about that.
        let _ = std::fs::write("/proc/self/oom_score_adj", score.to_string());
    }
    if let Some(profile) = plan.apparmor_profile {
        // Takes effect at `execve`. Written while `/proc` is still the host's, which the container cannot fake.
        let written = std::fs::write("/proc/thread-self/attr/apparmor/exec", format!("exec {profile}"));
        written.map_err(launch_error_for_step("apply AppArmor profile"))?;
    }
    // Set the limits first: only the host's root may raise them.
    apply_rlimits(plan.process)?;
    for (namespace, flag) in &plan.namespaces {
        setns(namespace, *flag).map_err(launch_error_for_step("enter namespace"))?;
    }
    redirect_stdio(plan)?;
    stdio::reopen_dev_null_read_write();
    enter_working_dir(plan.process.cwd())?;
    drop_privileges(plan)?;
    syscalls::set_cloexec_except_stdio().map_err(launch_error_for_step("close descriptors"))?;
    syscalls::reset_signals();
    Ok(())
}

fn redirect_stdio(plan: &PreparedExec<'_>) -> Result<(), LaunchError> {
    match &plan.streams {
        ExecStdio::Pipes(ends) => {
            for (fd, standard) in [(&ends.stdin, 0), (&ends.stdout, 1), (&ends.stderr, 2)] {
                syscalls::dup_onto_stdio_fd(fd.as_raw_fd(), standard)
                    .map_err(launch_error_for_step("connect standard streams"))?;
            }
        }
        ExecStdio::Terminal(socket) => {
            let master = OpenOptions::new()
                .read(true)
                .write(true)
                .open("/dev/pts/ptmx")
                .map_err(launch_error_for_step("open terminal"))?;
            if plan.console_size != (0, 0) {
                // The process also works with the default size.
                let _ = set_window_size(master.as_raw_fd(), plan.console_size.0, plan.console_size.1);
            }
            let slave = syscalls::open_pty_slave(master.as_raw_fd()).map_err(launch_error_for_step("open terminal"))?;
            // If this fails, the process can still use the descriptors that it inherits.
            let _ = nix::unistd::fchown(&slave, Some(plan.process.user().uid().into()), None);
            let fds = [master.as_raw_fd()];
            let message = [ControlMessage::ScmRights(&fds)];
            sendmsg::<()>(socket.as_raw_fd(), &[IoSlice::new(b"t")], &message, MsgFlags::empty(), None)
                .map_err(launch_error_for_step("send terminal"))?;
            syscalls::take_controlling_terminal(slave.as_raw_fd()).map_err(launch_error_for_step("take terminal"))?;
            for standard in 0..=2 {
                syscalls::dup_onto_stdio_fd(slave.as_raw_fd(), standard)
                    .map_err(launch_error_for_step("connect terminal"))?;
            }
        }
    }
    Ok(())
}

fn apply_rlimits(process: &Process) -> Result<(), LaunchError> {
    for limit in process.rlimits().iter().flatten() {
        syscalls::set_rlimit(rlimit_resource_id(limit.typ()), limit.soft(), limit.hard())
            .map_err(launch_error_for_step("set limit"))?;
    }
    Ok(())
}

fn rlimit_resource_id(name: PosixRlimitType) -> u32 {
    match name {
        PosixRlimitType::RlimitCpu => libc::RLIMIT_CPU,
        PosixRlimitType::RlimitFsize => libc::RLIMIT_FSIZE,
        PosixRlimitType::RlimitData => libc::RLIMIT_DATA,
        PosixRlimitType::RlimitStack => libc::RLIMIT_STACK,
        PosixRlimitType::RlimitCore => libc::RLIMIT_CORE,
        PosixRlimitType::RlimitRss => libc::RLIMIT_RSS,
        PosixRlimitType::RlimitNproc => libc::RLIMIT_NPROC,
        PosixRlimitType::RlimitNofile => libc::RLIMIT_NOFILE,
        PosixRlimitType::RlimitMemlock => libc::RLIMIT_MEMLOCK,
        PosixRlimitType::RlimitAs => libc::RLIMIT_AS,
        PosixRlimitType::RlimitLocks => libc::RLIMIT_LOCKS,
        PosixRlimitType::RlimitSigpending => libc::RLIMIT_SIGPENDING,
        PosixRlimitType::RlimitMsgqueue => libc::RLIMIT_MSGQUEUE,
        PosixRlimitType::RlimitNice => libc::RLIMIT_NICE,
        PosixRlimitType::RlimitRtprio => libc::RLIMIT_RTPRIO,
        PosixRlimitType::RlimitRttime => libc::RLIMIT_RTTIME,
    }
}

fn drop_privileges(plan: &PreparedExec<'_>) -> Result<(), LaunchError> {
    let user = plan.process.user();
    if let Some(umask) = user.umask() {
        nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(umask));
    }
    let groups = user.additional_gids().as_deref().unwrap_or_default();
    syscalls::set_uid_and_groups(user.uid(), user.gid(), groups).map_err(launch_error_for_step("set user"))?;
    plan.confinement.apply()
}
