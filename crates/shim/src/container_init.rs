//! Starts the PID 1 of `--init`, a small binary (`init/main.rs`) whose child is the container's command.
//!
//! The command is forked before that binary is executed, so that a failure to start the command can still be reported.
//! The binary is executed from memory, so it needs nothing from the image.

use crate::error::{EXIT_NOT_STARTED, LaunchError};
use crate::exec_error_pipe::write_launch_error;
use crate::syscalls;
use nix::fcntl::{FcntlArg, fcntl};
use nix::sys::signal::{SigSet, SigmaskHow, Signal, kill, sigprocmask};
use nix::unistd::{ForkResult, Pid, execve, setpgid};
use std::convert::Infallible;
use std::ffi::CString;
use std::io::{Read, Write};
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;

const PROGRAM: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/docker-init"));
/// The `argv[0]` of the init process that `--init` runs as PID 1. It is the same as Docker's, because programs look for
/// this name.
const NAME: &str = "/sbin/docker-init";
/// The descriptor from which the `--init` program reads the PID of the container's command. The command does not start
/// until the `--init` program closes this descriptor.
const CHILD: RawFd = 3;

/// Returns the init binary as a sealed in-memory file, which not even a container can modify.
pub(crate) fn open_init_binary() -> Result<OwnedFd, LaunchError> {
    let made = skep_os::create_executable_memfd(c"docker-init", PROGRAM);
    made.map(OwnedFd::from)
        .map_err(|error| LaunchError::runtime_failure(format!("make the program of --init: {error}")))
}

/// Forks a child for the container's command, then replaces this process with the `--init` binary, whose descriptor is
/// `program`. If that fails, the error is written to the pipe `status`.
///
/// The child runs the command by calling `execute`. That callback returns only if it fails, and its result is then the
/// child's exit status.
pub(crate) fn fork_command_and_exec_init(
    program: RawFd,
    status: RawFd,
    (args, env): (&[String], &[String]),
    execute: impl FnOnce() -> i32,
) -> i32 {
    let all = SigSet::all();
    // Fails only for invalid arguments.
    let _ = sigprocmask(SigmaskHow::SIG_SETMASK, Some(&all), None);
    let Ok((here, there)) = UnixStream::pair() else { return EXIT_NOT_STARTED };
    let child = match syscalls::fork_single_threaded() {
        Ok(ForkResult::Child) => {
            drop(here);
            if send_pid_and_wait_for_init(there).is_err() {
                return EXIT_NOT_STARTED;
            }
            become_foreground_process_group();
            syscalls::reset_signals();
            syscalls::exit_without_cleanup(execute())
        }
        Ok(ForkResult::Parent { child }) => child,
        Err(_) => return EXIT_NOT_STARTED,
    };
    drop(there);
    // Move these descriptors above `CHILD`, which `here` is about to take.
    let above = |fd| fcntl(syscalls::borrow_fd(fd), FcntlArg::F_DUPFD_CLOEXEC(CHILD + 1)).unwrap_or(fd);
    let program = above(program);
    let status = above(status);
    let here = above(here.as_raw_fd());
    let Err(error) = exec_init(program, here, args, env);
    // Fails only with ESRCH, if the process has already exited.
    let _ = kill(child, Signal::SIGKILL);
    write_launch_error(status, LaunchError::runtime_failure(format!("run the program of --init: {error}")));
    EXIT_NOT_STARTED
}

/// Sends this process's pid to the init and waits until the init is running, because the command may inspect PID 1
/// immediately.
fn send_pid_and_wait_for_init(mut program: UnixStream) -> std::io::Result<()> {
    program.write_all(&std::process::id().to_ne_bytes())?;
    program.read(&mut [0]).map(drop)
}

fn exec_init(program: RawFd, child: RawFd, args: &[String], env: &[String]) -> std::io::Result<Infallible> {
    syscalls::set_cloexec_except_stdio()?;
    syscalls::dup_onto_stdio_fd(child, CHILD)?;
    let text = |list: Vec<&str>| list.into_iter().map(CString::new).collect::<Result<Vec<_>, _>>();
    let shown = text([NAME, "--"].into_iter().chain(args.iter().map(String::as_str)).collect())?;
    let env = text(env.iter().map(String::as_str).collect())?;
    let path = CString::new(format!("/proc/self/fd/{program}"))?;
    execve(&path, &shown, &env).map_err(std::io::Error::from)
}

fn become_foreground_process_group() {
    if setpgid(Pid::from_raw(0), Pid::from_raw(0)).is_err() {
        return;
    }
    for number in 0..=2 {
        // SIGTTOU is blocked here, so that a background group may do this. Failure
        // means there is no terminal.
        let _ = nix::unistd::tcsetpgrp(borrow_stdio_fd(number), nix::unistd::getpid());
    }
}

fn borrow_stdio_fd(number: i32) -> BorrowedFd<'static> {
    match number {
        0 => syscalls::STDIN,
        1 => syscalls::STDOUT,
        _ => syscalls::STDERR,
    }
}
