//! Creates and starts the container's init process with libcontainer.

use crate::caps_and_seccomp::ProcessConfinement;
use crate::error::{EXIT_NOT_EXECUTABLE, LaunchError, ShimError};
use crate::exec_error_pipe::{SerializedLaunchError, read_launch_error, write_launch_error};
use crate::file_limit::apply_file_limit;
use crate::oci_bundle::{self, OciBundle};
use crate::secret_env::with_secret_values;
use crate::stdio::{self, ChildPipeEnds};
use crate::user_namespace::UserNamespace;
use crate::workdir::create_and_enter_working_dir;
use crate::{container_init, executable_lookup, old_kernel_mounts, syscalls};
use libcontainer::container::builder::ContainerBuilder;
use libcontainer::notify_socket::{NOTIFY_FILE, NotifySocket};
use libcontainer::oci_spec::runtime::{PosixRlimit, Spec};
use libcontainer::syscall::syscall::SyscallType;
use libcontainer::workload::{Executor, ExecutorError, ExecutorSetEnvsError, ExecutorValidationError};
use nix::fcntl::OFlag;
use nix::unistd::{Pid, pipe2};
use skep_model::shim_protocol::ShimConfig;
use skep_monitor::{ShimStdioFds, set_window_size};
use std::collections::HashMap;
use std::ffi::CString;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The name of the Unix socket over which libcontainer sends the master of the container's pseudoterminal to the shim.
const CONSOLE_SOCKET: &str = "console.sock";

/// A container init process that has been created and waits for [`CreatedContainer::start`].
pub(crate) struct CreatedContainer {
    pub(crate) pid: Pid,
    pub(crate) ends: ShimStdioFds,
    notify: NotifySocket,
    status: OwnedFd,
}

/// Creates the container from the bundle in `run_dir`, without starting its process.
pub(crate) fn create_container(
    config: &ShimConfig,
    run_dir: &Path,
    spec: &Spec,
    users: Option<&UserNamespace>,
) -> Result<CreatedContainer, LaunchError> {
    // Left over from a shim that was killed between create and exit.
    let state_dir = config.runtime_root.join(&config.container_id);
    let _ = std::fs::remove_dir_all(&state_dir);
    let (status_read, status_write) =
        pipe2(OFlag::O_CLOEXEC).map_err(|e| LaunchError::runtime_failure(format!("pipe: {e}")))?;
    let no_new_privileges = spec.process().as_ref().and_then(|process| process.no_new_privileges());
    let confinement = Arc::new(ProcessConfinement::prepare(config, no_new_privileges.unwrap_or(false))?);
    let env = spec.process().as_ref().and_then(|process| process.env().as_deref()).unwrap_or_default();
    let env = with_secret_values(env, run_dir).map_err(LaunchError::runtime_failure)?;
    let bundle = OciBundle::prepare(run_dir, spec, users, config.apparmor_profile.as_deref())?;
    let covered = bundle.covered.clone();
    let cwd_in_tmpfs = bundle.cwd_in_tmpfs.clone();
    let file_limit = bundle.file_limit;
    let init = config.init.then(container_init::open_init_binary).transpose()?;
    let status = status_write.as_raw_fd();
    let init_program = init.as_ref().map(AsRawFd::as_raw_fd);
    let executor =
        LibcontainerExecutor { status, init: init_program, confinement, covered, cwd_in_tmpfs, file_limit, env };
    let builder = ContainerBuilder::new(config.container_id.clone(), SyscallType::default())
        .with_executor(executor)
        .with_root_path(&config.runtime_root)
        .map_err(LaunchError::runtime_failure)?;
    let created = if config.terminal {
        create_with_terminal(builder, config, run_dir, (&bundle, spec))
    } else {
        create_with_pipes(builder, config, &bundle, spec)
    };
    // Leave the container's cgroups first, so that this process is not killed along with the container.
    let left = bundle.leave_and_unmount_cgroups();
    let (container, ends) = created.map_err(|error| old_kernel_mounts::take_hook_error(run_dir).unwrap_or(error))?;
    drop((status_write, init));
    let pid = container.pid().ok_or_else(|| LaunchError::runtime_failure("init has no pid"))?;
    let notify = NotifySocket::new(state_dir.join(NOTIFY_FILE));
    let created = CreatedContainer { pid: Pid::from_raw(pid.as_raw()), ends, notify, status: status_read };
    match left {
        Ok(()) => Ok(created),
        Err(failure) => {
            created.kill_before_start();
            Err(failure)
        }
    }
}

impl CreatedContainer {
    /// Kills the process before it runs any of the container's code.
    pub(crate) fn kill_before_start(self) {
        // Both calls fail only if the process is already gone.
        let _ = nix::sys::signal::kill(self.pid, nix::sys::signal::Signal::SIGKILL);
        let _ = nix::sys::wait::waitpid(self.pid, None);
    }

    /// Starts the process, and returns once its `execve` has succeeded.
    pub(crate) fn start(mut self) -> Result<(Pid, ShimStdioFds), LaunchError> {
        self.notify.notify_container_start().map_err(LaunchError::runtime_failure)?;
        match read_launch_error(self.status)? {
            None => Ok((self.pid, self.ends)),
            Some(failure) => Err(failure),
        }
    }
}

type LibcontainerHandle = libcontainer::container::Container;

fn create_with_pipes(
    builder: ContainerBuilder,
    config: &ShimConfig,
    bundle: &OciBundle,
    spec: &Spec,
) -> Result<(LibcontainerHandle, ShimStdioFds), LaunchError> {
    let (child, ends) = stdio::create_stdio_pipes(config.open_stdin).map_err(LaunchError::runtime_failure)?;
    child.chown_to(config.container_uid_to_host(spec.process().as_ref().map_or(0, |process| process.user().uid())));
    let ChildPipeEnds { stdin, stdout, stderr } = child;
    let builder = builder.with_stdin(stdin).with_stdout(stdout).with_stderr(stderr);
    Ok((build_libcontainer_container(builder, bundle)?, ends))
}

fn create_with_terminal(
    builder: ContainerBuilder,
    config: &ShimConfig,
    run_dir: &Path,
    (bundle, spec): (&OciBundle, &Spec),
) -> Result<(LibcontainerHandle, ShimStdioFds), LaunchError> {
    let path = run_dir.join(CONSOLE_SOCKET);
    // ENOENT is harmless, and so is a leftover socket until `bind` reports it.
    let _ = std::fs::remove_file(&path);
    let listener =
        UnixListener::bind(&path).map_err(|e| LaunchError::runtime_failure(format!("console socket: {e}")))?;
    // The connection waits in the listen backlog and the descriptor in the socket buffer, so no second thread is needed
    // to receive them.
    let container = build_libcontainer_container(builder.with_console_socket(Some(&path)), bundle)?;
    let terminal = listener
        .accept()
        .map_err(ShimError::for_failed_step("accept console socket"))
        .and_then(|(socket, _)| stdio::receive_fd(&socket))
        .map_err(LaunchError::runtime_failure)?;
    // ENOENT is harmless, and so is a leftover socket until `bind` reports it.
    let _ = std::fs::remove_file(&path);
    if config.console_size != (0, 0) {
        // The process also works with the default size.
        let _ = set_window_size(terminal.as_raw_fd(), config.console_size.0, config.console_size.1);
    }
    // The process opens `/dev/stdout` by path, so its user needs access to the terminal.
    let user = config.container_uid_to_host(spec.process().as_ref().map_or(0, |process| process.user().uid()));
    let given = syscalls::open_pty_slave(terminal.as_raw_fd())
        .and_then(|slave| nix::unistd::fchown(&slave, Some(user.into()), None));
    given.map_err(|errno| LaunchError::runtime_failure(format!("give the terminal to user {user}: {errno}")))?;
    let ends = stdio::stdio_from_pty_master(terminal, config.open_stdin).map_err(LaunchError::runtime_failure)?;
    Ok((container, ends))
}

fn build_libcontainer_container(
    builder: ContainerBuilder,
    bundle: &OciBundle,
) -> Result<LibcontainerHandle, LaunchError> {
    let built = builder.as_init(&bundle.path).with_systemd(false).build();
    // A terminal is returned only if there is no console socket to send it to.
    built.map(|(container, _terminal)| container).map_err(|error| to_launch_error(&error))
}

/// Converts a libcontainer error to a [`LaunchError`].
///
/// [`LibcontainerExecutor::validate`] embeds its own error in libcontainer's message, between two `MARK` characters. If
/// such an error is present, it is returned. Otherwise the result lists libcontainer's causes from outermost to
/// innermost.
fn to_launch_error(error: &dyn std::error::Error) -> LaunchError {
    let mut texts = vec![error.to_string()];
    let mut cause = error.source();
    while let Some(inner) = cause {
        texts.push(inner.to_string());
        cause = inner.source();
    }
    for text in &texts {
        if let Some(found) = text.split(MARK).nth(1)
            && let Ok(failure) = serde_json::from_str::<SerializedLaunchError>(found)
        {
            return LaunchError { exit_code: failure.exit_code, text: failure.text };
        }
    }
    texts.dedup();
    LaunchError::runtime_failure(texts.join(": "))
}

/// Delimits a [`SerializedLaunchError`] embedded in libcontainer's error messages.
const MARK: char = '\u{1}';

/// The libcontainer executor that runs the container's process.
#[derive(Clone)]
struct LibcontainerExecutor {
    /// The pipe that tells the shim whether the command started. A successful `execve` closes it; otherwise the error
    /// is written to it.
    status: RawFd,
    /// The descriptor of the binary to run as PID 1; `None` unless the container uses `--init`.
    init: Option<RawFd>,
    /// The process's seccomp filter and capabilities. The shim applies them itself instead of leaving that to
    /// libcontainer, which would recompile the filter and drop the capabilities needed to install it.
    confinement: Arc<ProcessConfinement>,
    /// The working directory to enter after unmounting the tmpfs that hides a user-supplied `/dev`; see
    /// [`OciBundle::covered`].
    covered: Option<PathBuf>,
    cwd_in_tmpfs: Option<PathBuf>,
    file_limit: Option<PosixRlimit>,
    /// The environment of the spec, with its secret values.
    env: Vec<String>,
}

impl Executor for LibcontainerExecutor {
    fn validate(&self, spec: &Spec) -> Result<(), ExecutorValidationError> {
        let args = args_from_spec(spec);
        let env = self.env.as_slice();
        let uncovered = self.covered.as_deref().map_or(Ok(()), oci_bundle::unmount_tmpfs_over_dev);
        let entered =
            uncovered.and_then(|()| self.cwd_in_tmpfs.as_deref().map_or(Ok(()), create_and_enter_working_dir));
        let found = entered.and_then(|()| match args.first() {
            Some(program) => executable_lookup::find_executable(program, env),
            None => Err(LaunchError::runtime_failure("no command specified")),
        });
        found.map(drop).map_err(|failure| {
            let failure = SerializedLaunchError { exit_code: failure.exit_code, text: failure.text };
            let text = serde_json::to_string(&failure).unwrap_or_default();
            ExecutorValidationError::ArgValidationError(format!("{MARK}{text}{MARK}"))
        })
    }

    /// Does nothing: the environment is passed to `execve` in the order of the spec.
    fn setup_envs(&self, _: HashMap<String, String>) -> Result<(), ExecutorSetEnvsError> {
        Ok(())
    }

    fn exec(&self, spec: &Spec) -> Result<(), ExecutorError> {
        let args = args_from_spec(spec);
        let env = self.env.as_slice();
        let limited = self.file_limit.as_ref().map_or(Ok(()), apply_file_limit);
        if let Err(failure) = limited.and_then(|()| self.confinement.apply()) {
            let exit_code = failure.exit_code;
            write_launch_error(self.status, failure);
            syscalls::exit_without_cleanup(exit_code);
        }
        let status = match self.init {
            Some(program) => container_init::fork_command_and_exec_init(program, self.status, (args, env), || {
                execve_or_report_failure(args, env, self.status)
            }),
            None => {
                syscalls::reset_signals();
                execve_or_report_failure(args, env, self.status)
            }
        };
        syscalls::exit_without_cleanup(status)
    }
}

fn args_from_spec(spec: &Spec) -> &[String] {
    spec.process().as_ref().and_then(|process| process.args().as_deref()).unwrap_or_default()
}

/// Executes the command. Returns only on failure, after writing the error to the status pipe.
pub(crate) fn execve_or_report_failure(args: &[String], env: &[String], status: RawFd) -> i32 {
    let Err(failure) = try_execve(args, env);
    let exit_code = failure.exit_code;
    write_launch_error(status, failure);
    exit_code
}

fn try_execve(args: &[String], env: &[String]) -> Result<std::convert::Infallible, LaunchError> {
    let program = args.first().ok_or_else(|| LaunchError::runtime_failure("no command specified"))?;
    let path = executable_lookup::find_executable(program, env)?;
    let text = |list: &[String]| -> Result<Vec<CString>, LaunchError> {
        let convert = |text: &String| CString::new(text.as_bytes());
        list.iter()
            .map(convert)
            .collect::<Result<_, _>>()
            .map_err(|_| LaunchError::exec_failure(EXIT_NOT_EXECUTABLE, "an argument contains a zero byte"))
    };
    let path_text = path.to_string_lossy().into_owned();
    let c_path = text(std::slice::from_ref(&path_text))?.remove(0);
    let Err(errno) = nix::unistd::execve(&c_path, &text(args)?, &text(env)?);
    let why = match errno {
        nix::Error::ENOEXEC => "exec format error".to_owned(),
        // The file was just found, so the missing file is its interpreter.
        nix::Error::ENOENT if is_script_with_crlf(&path_text) => {
            "no such file or directory: the script has Windows line ends (CRLF); save it with LF".to_owned()
        }
        nix::Error::ENOENT => "no such file or directory".to_owned(),
        nix::Error::EACCES => "permission denied".to_owned(),
        other => other.desc().to_owned(),
    };
    let exit_code = if errno == nix::Error::ENOENT { crate::error::EXIT_NOT_FOUND } else { EXIT_NOT_EXECUTABLE };
    Err(LaunchError::exec_failure(exit_code, format!("exec {path_text}: {why}")))
}

/// Whether the kernel has taken a carriage return for a part of the interpreter's name. It reads 256 bytes.
fn is_script_with_crlf(path: &str) -> bool {
    let mut start = [0; 256];
    let is_read = std::fs::File::open(path).and_then(|mut file| std::io::Read::read(&mut file, &mut start)).is_ok();
    let line = start.split(|byte| *byte == b'\n').next().unwrap_or_default();
    is_read && line.starts_with(b"#!") && line.ends_with(b"\r")
}
