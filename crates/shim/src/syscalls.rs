//! Small wrappers around the system calls that have no safe binding.
#![allow(unsafe_code)]

use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, SigmaskHow, Signal, sigaction, sigprocmask};
use nix::unistd::{ForkResult, Pid};
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};

/// `CLONE_INTO_CGROUP` of linux/sched.h.
const CLONE_INTO_CGROUP: u64 = 1 << 33;

/// Closes all inherited descriptors except the standard ones.
pub(crate) fn close_inherited_fds() {
    // SAFETY: no code in this process owns any of these descriptors yet.
    unsafe { libc::close_range(3, libc::c_uint::MAX, 0) };
}

/// Takes over a file that the engine passed as one of the shim's standard streams. Returns a duplicate of the
/// descriptor, and redirects the standard stream to `/dev/null`.
pub(crate) fn take_file_passed_as_stdio(standard: BorrowedFd<'_>) -> std::io::Result<OwnedFd> {
    let taken = rustix::io::fcntl_dupfd_cloexec(standard, 10)?;
    let null = std::fs::OpenOptions::new().read(true).write(true).open("/dev/null")?;
    dup_onto_stdio_fd(null.as_raw_fd(), standard.as_raw_fd())?;
    Ok(taken)
}

/// Forks. The calling process must be single-threaded.
pub(crate) fn fork_single_threaded() -> nix::Result<ForkResult> {
    // SAFETY: the shim has exactly one thread, so the child may do anything.
    unsafe { nix::unistd::fork() }
}

/// Forks a child directly into the v2 cgroup whose directory is `group`. The calling process must be single-threaded.
/// Requires Linux 5.7.
pub(crate) fn fork_into_cgroup(group: &impl AsRawFd) -> nix::Result<ForkResult> {
    // SAFETY: all zeros are valid and request no options.
    let mut arguments: libc::clone_args = unsafe { std::mem::zeroed() };
    arguments.flags = CLONE_INTO_CGROUP;
    arguments.exit_signal = libc::SIGCHLD as u64;
    arguments.cgroup = group.as_raw_fd() as u64;
    // SAFETY: without a separate stack this behaves like a fork; see `fork_single_threaded`.
    let result = unsafe { libc::syscall(libc::SYS_clone3, &raw const arguments, size_of::<libc::clone_args>()) };
    Ok(match nix::errno::Errno::result(result)? {
        0 => ForkResult::Child,
        pid => ForkResult::Parent { child: Pid::from_raw(pid as i32) },
    })
}

/// Exits immediately, without running the destructors or exit handlers inherited from the parent process.
pub(crate) fn exit_without_cleanup(status: i32) -> ! {
    // SAFETY: `_exit` does not return and touches no memory of ours.
    unsafe { libc::_exit(status) }
}

/// Duplicates `fd` onto the number `standard`, which stays open across `execve`.
pub(crate) fn dup_onto_stdio_fd(fd: RawFd, standard: RawFd) -> nix::Result<()> {
    // SAFETY: `dup2` only changes the table of descriptors.
    nix::errno::Errno::result(unsafe { libc::dup2(fd, standard) }).map(drop)
}

/// Marks all descriptors except the standard ones as close-on-exec.
pub(crate) fn set_cloexec_except_stdio() -> nix::Result<()> {
    // SAFETY: changes flags of descriptors, no memory.
    let result = unsafe { libc::close_range(3, libc::c_uint::MAX, libc::CLOSE_RANGE_CLOEXEC as libc::c_int) };
    nix::errno::Errno::result(result).map(drop)
}

/// Makes the terminal `fd` the controlling terminal of this process, which must have started a new session.
pub(crate) fn take_controlling_terminal(fd: RawFd) -> nix::Result<()> {
    // SAFETY: TIOCSCTTY takes an integer.
    nix::errno::Errno::result(unsafe { libc::ioctl(fd, libc::TIOCSCTTY, 0) }).map(drop)
}

/// Opens the slave of a terminal master, regardless of what is mounted on `/dev/pts`.
pub(crate) fn open_pty_slave(master: RawFd) -> nix::Result<OwnedFd> {
    let unlock: libc::c_int = 0;
    // SAFETY: TIOCSPTLCK reads one int, which lives to the end of the call.
    nix::errno::Errno::result(unsafe { libc::ioctl(master, libc::TIOCSPTLCK, &unlock) })?;
    // SAFETY: TIOCGPTPEER takes open flags and returns a new descriptor.
    let fd = unsafe { libc::ioctl(master, libc::TIOCGPTPEER, libc::O_RDWR | libc::O_NOCTTY) };
    nix::errno::Errno::result(fd)?;
    // SAFETY: the descriptor is new and ours alone.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Takes ownership of a descriptor received over a socket.
pub(crate) fn received_fd_to_owned(fd: RawFd) -> OwnedFd {
    // SAFETY: SCM_RIGHTS created the descriptor for this process, and it has no other owner.
    unsafe { OwnedFd::from_raw_fd(fd) }
}

/// Unblocks all signals and restores their default actions before `execve`. Rust ignores SIGPIPE, and an ignored signal
/// stays ignored across `execve`.
pub(crate) fn reset_signals() {
    /// All signal numbers, including those that the C library reserves and refuses to change.
    const SIGNALS: std::ops::RangeInclusive<libc::c_long> = 1..=64;
    const SET_BYTES: usize = 8;
    // The kernel's `struct sigaction` with the default action, no flags and an empty mask.
    let default = [0u64; 4];
    for signal in SIGNALS {
        // SAFETY: the kernel reads the structure, which lives to the end of the call. No handler function is involved.
        // The call fails harmlessly for SIGKILL and SIGSTOP.
        unsafe {
            libc::syscall(libc::SYS_rt_sigaction, signal, default.as_ptr(), std::ptr::null::<u64>(), SET_BYTES);
        }
    }
    // Fails only for invalid arguments.
    let _ = sigprocmask(SigmaskHow::SIG_SETMASK, Some(&SigSet::empty()), None);
}

/// Restores the default action of SIGCHLD, so that children's exit statuses are reported even if the parent process
/// ignored the signal.
pub(crate) fn reset_sigchld() -> nix::Result<()> {
    let default = SigAction::new(SigHandler::SigDfl, SaFlags::empty(), SigSet::empty());
    // SAFETY: sets the default action; no handler function is involved.
    unsafe { sigaction(Signal::SIGCHLD, &default) }.map(drop)
}

/// Joins the session keyring `name`. The keyring is created if root has no searchable keyring of that name yet.
pub(crate) fn join_session_keyring(name: &std::ffi::CStr) -> std::io::Result<()> {
    const JOIN_SESSION_KEYRING: libc::c_long = 1;
    const SET_PERMISSIONS: libc::c_long = 5;
    /// The permissions of a container's keyring: everything for processes that possess it, and view, read, search and
    /// link for its owner. The owner needs search so that an `exec` can find the keyring by name.
    const PERMISSIONS: libc::c_long = 0x3f1b_0000;
    // SAFETY: the name ends with a zero byte and lives to the end of the call.
    let keyring = unsafe { libc::syscall(libc::SYS_keyctl, JOIN_SESSION_KEYRING, name.as_ptr()) };
    if keyring < 0 {
        return Err(std::io::Error::last_os_error());
    }
    // SAFETY: plain integers.
    let result = unsafe { libc::syscall(libc::SYS_keyctl, SET_PERMISSIONS, keyring, PERMISSIONS) };
    if result < 0 { Err(std::io::Error::last_os_error()) } else { Ok(()) }
}

/// Sets this process's UID, GID and supplementary groups. Its permitted capabilities are kept, because the remaining
/// setup before `execve` needs them.
pub(crate) fn set_uid_and_groups(uid: u32, gid: u32, groups: &[u32]) -> std::io::Result<()> {
    let check = |result: libc::c_int| if result < 0 { Err(std::io::Error::last_os_error()) } else { Ok(()) };
    // SAFETY: the slice lives to the end of the call, and its length is passed with it.
    check(unsafe { libc::setgroups(groups.len(), groups.as_ptr()) })?;
    // SAFETY: prctl with plain integers.
    check(unsafe { libc::prctl(libc::PR_SET_KEEPCAPS, 1, 0, 0, 0) })?;
    // SAFETY: plain integers.
    check(unsafe { libc::setresgid(gid, gid, gid) })?;
    // SAFETY: plain integers.
    check(unsafe { libc::setresuid(uid, uid, uid) })?;
    // SAFETY: prctl with plain integers.
    check(unsafe { libc::prctl(libc::PR_SET_KEEPCAPS, 0, 0, 0, 0) })
}

/// Installs a seccomp filter for this thread and its children.
pub(crate) fn install_seccomp_filter(flags: u32, instructions: &[libc::sock_filter]) -> std::io::Result<()> {
    let count = u16::try_from(instructions.len()).map_err(|_| std::io::ErrorKind::InvalidInput)?;
    let program = libc::sock_fprog { len: count, filter: instructions.as_ptr().cast_mut() };
    // SAFETY: the kernel only reads the program and its stated number of instructions, and both live to the end of the
    // call.
    let result = unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, flags, &raw const program) };
    if result < 0 { Err(std::io::Error::last_os_error()) } else { Ok(()) }
}

/// Makes a system call without arguments and returns its errno, or 0 on success.
#[cfg(test)]
pub(crate) fn invoke_syscall_and_get_errno(number: libc::c_long) -> i32 {
    // SAFETY: tests name calls that do not write to memory, or that do not exist.
    let result = unsafe { libc::syscall(number, 0, 0) };
    if result < 0 { std::io::Error::last_os_error().raw_os_error().unwrap_or_default() } else { 0 }
}

/// Turns a detached mount into an ID-mapped mount, whose file owners are mapped through the user namespace `users`.
pub(crate) fn make_mount_idmapped(mount: &OwnedFd, users: BorrowedFd<'_>) -> std::io::Result<()> {
    let userns_fd = users.as_raw_fd() as u64;
    let attributes = libc::mount_attr { attr_set: libc::MOUNT_ATTR_IDMAP, attr_clr: 0, propagation: 0, userns_fd };
    // SAFETY: the path is a static C string, the attributes live to the end of the call
    // and their size is passed with them.
    let result = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            mount.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_EMPTY_PATH,
            &attributes,
            size_of::<libc::mount_attr>(),
        )
    };
    if result < 0 { Err(std::io::Error::last_os_error()) } else { Ok(()) }
}

/// Sets a resource limit, identified by its `RLIMIT_*` number.
pub(crate) fn set_rlimit(resource: u32, soft: u64, hard: u64) -> std::io::Result<()> {
    let limit = libc::rlimit { rlim_cur: soft, rlim_max: hard };
    // SAFETY: reads one `rlimit`, which lives to the end of the call.
    if unsafe { libc::setrlimit(resource, &limit) } < 0 { Err(std::io::Error::last_os_error()) } else { Ok(()) }
}

/// Brings up the loopback interface of the current network namespace.
pub(crate) fn bring_loopback_up() -> std::io::Result<()> {
    // SAFETY: creates a descriptor.
    let socket = unsafe { libc::socket(libc::AF_INET, libc::SOCK_DGRAM | libc::SOCK_CLOEXEC, 0) };
    if socket < 0 {
        return Err(std::io::Error::last_os_error());
    }
    let socket = received_fd_to_owned(socket);
    // SAFETY: an all-zero `ifreq` is a valid value.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    request.ifr_name[0] = b'l' as libc::c_char;
    request.ifr_name[1] = b'o' as libc::c_char;
    request.ifr_ifru.ifru_flags = (libc::IFF_UP | libc::IFF_RUNNING) as libc::c_short;
    // SAFETY: SIOCSIFFLAGS reads an `ifreq`, which lives to the end of the call.
    if unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCSIFFLAGS, &request) } < 0 {
        return Err(std::io::Error::last_os_error());
    }
    Ok(())
}

/// The process's standard input.
// SAFETY: descriptor 0 is open for the whole life of a shim and of an init.
pub(crate) const STDIN: BorrowedFd<'static> = unsafe { BorrowedFd::borrow_raw(0) };
/// The process's standard output.
// SAFETY: as for [`STDIN`].
pub(crate) const STDOUT: BorrowedFd<'static> = unsafe { BorrowedFd::borrow_raw(1) };
/// The process's standard error.
// SAFETY: as for [`STDIN`].
pub(crate) const STDERR: BorrowedFd<'static> = unsafe { BorrowedFd::borrow_raw(2) };

/// Writes to a raw descriptor number inherited through a fork. Errors are ignored.
pub(crate) fn write_to_raw_fd(fd: RawFd, mut bytes: &[u8]) {
    while !bytes.is_empty() {
        // SAFETY: the pointer and the length describe one live slice.
        let written = unsafe { libc::write(fd, bytes.as_ptr().cast(), bytes.len()) };
        match usize::try_from(written) {
            Ok(count) if count > 0 => bytes = &bytes[count.min(bytes.len())..],
            _ => return,
        }
    }
}

/// Wraps a raw descriptor number as a `BorrowedFd`. The result should be used only for a single call, because its
/// lifetime is not checked.
pub(crate) fn borrow_fd<'a>(fd: RawFd) -> BorrowedFd<'a> {
    // SAFETY: called only with numbers of descriptors whose owner lives for as long as the result is used.
    unsafe { BorrowedFd::borrow_raw(fd) }
}

/// Loads an encoded BPF device program and attaches it to a cgroup. The program lives as long as the cgroup.
pub(crate) fn attach_device_bpf_program(group: &std::fs::File, instructions: &[u8]) -> std::io::Result<()> {
    const LOAD: libc::c_long = 5;
    const ATTACH: libc::c_long = 8;
    const TYPE_CGROUP_DEVICE: u32 = 15;
    const ATTACH_CGROUP_DEVICE: u32 = 6;
    /// `BPF_F_ALLOW_MULTI`: the program runs in addition to those of ancestor cgroups.
    const ALLOW_MULTI: u32 = 2;
    const INSTRUCTION_BYTES: usize = 8;

    #[repr(C)]
    #[derive(Default)]
    struct BpfLoadAttr {
        program_type: u32,
        instruction_count: u32,
        instructions: u64,
        license: u64,
        log: [u32; 4],
        rest: [u64; 6],
    }

    #[repr(C)]
    struct BpfAttachAttr {
        target: u32,
        program: u32,
        kind: u32,
        flags: u32,
    }

    let license = c"Apache-2.0";
    let load = BpfLoadAttr {
        program_type: TYPE_CGROUP_DEVICE,
        instruction_count: u32::try_from(instructions.len() / INSTRUCTION_BYTES).unwrap_or(u32::MAX),
        instructions: instructions.as_ptr() as u64,
        license: license.as_ptr() as u64,
        ..BpfLoadAttr::default()
    };
    // SAFETY: the structure has the kernel's layout with zeros at its end, its size is
    // passed with it, and what it points to lives to the end of the call.
    let program = unsafe { libc::syscall(libc::SYS_bpf, LOAD, &load, size_of::<BpfLoadAttr>()) };
    let Ok(program) = RawFd::try_from(program).map_err(drop).and_then(|fd| if fd < 0 { Err(()) } else { Ok(fd) })
    else {
        return Err(std::io::Error::last_os_error());
    };
    // SAFETY: the descriptor is new and owned by no one else.
    let program = unsafe { OwnedFd::from_raw_fd(program) };
    let number = |fd: RawFd| u32::try_from(fd).unwrap_or(u32::MAX);
    let attach = BpfAttachAttr {
        target: number(group.as_raw_fd()),
        program: number(program.as_raw_fd()),
        kind: ATTACH_CGROUP_DEVICE,
        flags: ALLOW_MULTI,
    };
    // SAFETY: as above; both descriptors are open.
    let result = unsafe { libc::syscall(libc::SYS_bpf, ATTACH, &attach, size_of::<BpfAttachAttr>()) };
    if result < 0 { Err(std::io::Error::last_os_error()) } else { Ok(()) }
}
