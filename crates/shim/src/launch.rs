//! Creates and starts the container's init process with libcontainer.

use crate::bundle::{self, Bundle};
use crate::confine::Confinement;
use crate::error::{EXIT_NOT_EXECUTABLE, LaunchError, ShimError};
use crate::status_pipe::{ProcessFailure, read_status, write_status};
use crate::stdio::{self, ChildEnds};
use crate::users::UserNamespace;
use crate::{init, lookup, sys};
use libcontainer::container::builder::ContainerBuilder;
use libcontainer::notify_socket::{NOTIFY_FILE, NotifySocket};
use libcontainer::oci_spec::runtime::Spec;
use libcontainer::syscall::syscall::SyscallType;
use libcontainer::workload::{Executor, ExecutorError, ExecutorSetEnvsError, ExecutorValidationError};
use nix::fcntl::OFlag;
use nix::unistd::{Pid, pipe2};
use skep_model::shim::ShimConfig;
use skep_monitor::{ShimEnds, set_window_size};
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
    pub(crate) ends: ShimEnds,
    notify: NotifySocket,
    status: OwnedFd,
}

/// Creates the container from the bundle in `run_dir`, without starting its process.
pub(crate) fn create(
    config: &ShimConfig,
    run_dir: &Path,
    spec: &Spec,
    users: Option<&UserNamespace>,
) -> Result<CreatedContainer, LaunchError> {
    // Left over from a shim that was killed between create and exit.
    let state_dir = config.runtime_root.join(&config.container_id);
    let _ = std::fs::remove_dir_all(&state_dir);
    let (status_read, status_write) =
        pipe2(OFlag::O_CLOEXEC).map_err(|e| LaunchError::runtime(format!("pipe: {e}")))?;
    let no_new_privileges = spec.process().as_ref().and_then(|process| process.no_new_privileges());
    let confinement = Arc::new(Confinement::prepare(config, no_new_privileges.unwrap_or(false))?);
    let bundle = Bundle::prepare(run_dir, spec, users, config.apparmor_profile.as_deref())?;
    let covered = bundle.covered.clone();
    let init = config.init.then(init::open_init_binary).transpose()?;
    let status = status_write.as_raw_fd();
    let init_program = init.as_ref().map(AsRawFd::as_raw_fd);
    let executor = ContainerProcess { status, init: init_program, confinement, covered };
    let builder = ContainerBuilder::new(config.container_id.clone(), SyscallType::default())
        .with_executor(executor)
        .with_root_path(&config.runtime_root)
        .map_err(LaunchError::runtime)?;
    let created = if config.terminal {
        create_with_terminal(builder, config, run_dir, (&bundle, spec))
    } else {
        create_with_pipes(builder, config, &bundle, spec)
    };
    // Leave the container's cgroups first, so that this process is not killed along with the container.
    let left = bundle.leave();
    let (container, ends) = created?;
    drop((status_write, init));
    let pid = container.pid().ok_or_else(|| LaunchError::runtime("init has no pid"))?;
    let notify = NotifySocket::new(state_dir.join(NOTIFY_FILE));
    let created = CreatedContainer { pid: Pid::from_raw(pid.as_raw()), ends, notify, status: status_read };
    match left {
        Ok(()) => Ok(created),
        Err(failure) => {
            created.abandon();
            Err(failure)
        }
    }
}

impl CreatedContainer {
    /// Kills the process before it runs any of the container's code.
    pub(crate) fn abandon(self) {
        // Both calls fail only if the process is already gone.
        let _ = nix::sys::signal::kill(self.pid, nix::sys::signal::Signal::SIGKILL);
        let _ = nix::sys::wait::waitpid(self.pid, None);
    }

    /// Starts the process, and returns once its `execve` has succeeded.
    pub(crate) fn start(mut self) -> Result<(Pid, ShimEnds), LaunchError> {
        self.notify.notify_container_start().map_err(LaunchError::runtime)?;
        match read_status(self.status)? {
            None => Ok((self.pid, self.ends)),
            Some(failure) => Err(failure),
        }
    }
}

type LibContainer = libcontainer::container::Container;

fn create_with_pipes(
    builder: ContainerBuilder,
    config: &ShimConfig,
    bundle: &Bundle,
    spec: &Spec,
) -> Result<(LibContainer, ShimEnds), LaunchError> {
    let (child, ends) = stdio::make_pipes(config.open_stdin).map_err(LaunchError::runtime)?;
    child.chown_to(config.outside(spec.process().as_ref().map_or(0, |process| process.user().uid())));
    let ChildEnds { stdin, stdout, stderr } = child;
    let builder = builder.with_stdin(stdin).with_stdout(stdout).with_stderr(stderr);
    Ok((build(builder, bundle)?, ends))
}

fn create_with_terminal(
    builder: ContainerBuilder,
    config: &ShimConfig,
    run_dir: &Path,
    (bundle, spec): (&Bundle, &Spec),
) -> Result<(LibContainer, ShimEnds), LaunchError> {
    let path = run_dir.join(CONSOLE_SOCKET);
    // ENOENT is harmless, and so is a leftover socket until `bind` reports it.
    let _ = std::fs::remove_file(&path);
    let listener = UnixListener::bind(&path).map_err(|e| LaunchError::runtime(format!("console socket: {e}")))?;
    // The connection waits in the listen backlog and the descriptor in the socket buffer, so no second thread is needed
    // to receive them.
    let container = build(builder.with_console_socket(Some(&path)), bundle)?;
    let terminal = listener
        .accept()
        .map_err(ShimError::at("accept console socket"))
        .and_then(|(socket, _)| stdio::receive_descriptor(&socket))
        .map_err(LaunchError::runtime)?;
    // ENOENT is harmless, and so is a leftover socket until `bind` reports it.
    let _ = std::fs::remove_file(&path);
    if config.console_size != (0, 0) {
        // The process also works with the default size.
        let _ = set_window_size(terminal.as_raw_fd(), config.console_size.0, config.console_size.1);
    }
    // The process opens `/dev/stdout` by path, so its user needs access to the terminal.
    let user = config.outside(spec.process().as_ref().map_or(0, |process| process.user().uid()));
    let given = sys::open_terminal_peer(terminal.as_raw_fd())
        .and_then(|slave| nix::unistd::fchown(&slave, Some(user.into()), None));
    given.map_err(|errno| LaunchError::runtime(format!("give the terminal to user {user}: {errno}")))?;
    let ends = stdio::terminal_ends(terminal, config.open_stdin).map_err(LaunchError::runtime)?;
    Ok((container, ends))
}

fn build(builder: ContainerBuilder, bundle: &Bundle) -> Result<LibContainer, LaunchError> {
    builder.as_init(&bundle.path).with_systemd(false).build().map_err(|error| to_launch_error(&error))
}

/// Converts a libcontainer error to a [`LaunchError`]. If its message embeds an error from
/// [`ContainerProcess::validate`] between two `MARK` characters, that error is extracted. Otherwise the result lists
/// libcontainer's causes from outermost to innermost.
fn to_launch_error(error: &dyn std::error::Error) -> LaunchError {
    let mut texts = vec![error.to_string()];
    let mut cause = error.source();
    while let Some(inner) = cause {
        texts.push(inner.to_string());
        cause = inner.source();
    }
    for text in &texts {
        if let Some(found) = text.split(MARK).nth(1)
            && let Ok(failure) = serde_json::from_str::<ProcessFailure>(found)
        {
            return LaunchError { exit_code: failure.exit_code, text: failure.text };
        }
    }
    texts.dedup();
    LaunchError::runtime(texts.join(": "))
}

/// Delimits a [`ProcessFailure`] embedded in libcontainer's error messages.
const MARK: char = '\u{1}';

/// The libcontainer executor that runs the container's process.
#[derive(Clone)]
struct ContainerProcess {
    /// The pipe that tells the shim whether the command started. A successful `execve` closes it; otherwise the error
    /// is written to it.
    status: RawFd,
    /// The descriptor of the binary to run as PID 1; `None` unless the container uses `--init`.
    init: Option<RawFd>,
    /// The process's seccomp filter and capabilities. The shim applies them itself, because libcontainer would
    /// recompile the filter and would drop the capabilities needed to install it.
    confinement: Arc<Confinement>,
    /// The working directory to enter after unmounting the tmpfs that hides a user-supplied `/dev`; see
    /// [`Bundle::covered`].
    covered: Option<PathBuf>,
}

impl Executor for ContainerProcess {
    fn validate(&self, spec: &Spec) -> Result<(), ExecutorValidationError> {
        let (args, env) = command_of(spec);
        let uncovered =
            self.covered.as_deref().map_or_else(|| bundle::fix_device_dir_modes(spec), bundle::uncover_devices);
        let found = uncovered.and_then(|()| match args.first() {
            Some(program) => lookup::find_executable(program, env),
            None => Err(LaunchError::runtime("no command specified")),
        });
        found.map(drop).map_err(|failure| {
            let failure = ProcessFailure { exit_code: failure.exit_code, text: failure.text };
            let text = serde_json::to_string(&failure).unwrap_or_default();
            ExecutorValidationError::ArgValidationError(format!("{MARK}{text}{MARK}"))
        })
    }

    /// Does nothing: the environment is passed to `execve` exactly as in the spec, in the same order.
    fn setup_envs(&self, _: HashMap<String, String>) -> Result<(), ExecutorSetEnvsError> {
        Ok(())
    }

    fn exec(&self, spec: &Spec) -> Result<(), ExecutorError> {
        let (args, env) = command_of(spec);
        stdio::reopen_null_read_write();
        if let Err(failure) = self.confinement.apply() {
            let exit_code = failure.exit_code;
            write_status(self.status, failure);
            sys::exit_now(exit_code);
        }
        let status = match self.init {
            Some(program) => init::become_init(program, self.status, (args, env), || execute(args, env, self.status)),
            None => {
                sys::reset_signals();
                execute(args, env, self.status)
            }
        };
        sys::exit_now(status)
    }
}

fn command_of(spec: &Spec) -> (&[String], &[String]) {
    let process = spec.process().as_ref();
    let args = process.and_then(|process| process.args().as_deref()).unwrap_or_default();
    let env = process.and_then(|process| process.env().as_deref()).unwrap_or_default();
    (args, env)
}

/// Executes the command. Returns only on failure, after writing the error to the status pipe.
pub(crate) fn execute(args: &[String], env: &[String], status: RawFd) -> i32 {
    let failure = match try_execute(args, env) {
        Ok(never) => match never {},
        Err(failure) => failure,
    };
    let exit_code = failure.exit_code;
    write_status(status, failure);
    exit_code
}

fn try_execute(args: &[String], env: &[String]) -> Result<std::convert::Infallible, LaunchError> {
    let program = args.first().ok_or_else(|| LaunchError::runtime("no command specified"))?;
    let path = lookup::find_executable(program, env)?;
    let text = |list: &[String]| -> Result<Vec<CString>, LaunchError> {
        let convert = |text: &String| CString::new(text.as_bytes());
        list.iter()
            .map(convert)
            .collect::<Result<_, _>>()
            .map_err(|_| LaunchError::process(EXIT_NOT_EXECUTABLE, "an argument contains a zero byte"))
    };
    let path_text = path.to_string_lossy().into_owned();
    let c_path = text(std::slice::from_ref(&path_text))?.remove(0);
    let errno = match nix::unistd::execve(&c_path, &text(args)?, &text(env)?) {
        Ok(never) => return Ok(never),
        Err(errno) => errno,
    };
    let why = match errno {
        nix::Error::ENOEXEC => "exec format error".to_owned(),
        // The file was just found, so the missing file is its interpreter.
        nix::Error::ENOENT => "no such file or directory".to_owned(),
        nix::Error::EACCES => "permission denied".to_owned(),
        other => other.desc().to_owned(),
    };
    let exit_code = if errno == nix::Error::ENOENT { crate::error::EXIT_NOT_FOUND } else { EXIT_NOT_EXECUTABLE };
    Err(LaunchError::process(exit_code, format!("exec {path_text}: {why}")))
}
