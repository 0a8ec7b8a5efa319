//! The engine's side of the shim protocol.

use crate::sys::process::{self, ShimBinary};
use skep_fs::detached_mounts::RootfsHandle;
use skep_fs::state_file::{self, UnreadableFileError};
use skep_model::container::ContainerInfo;
use skep_model::shim_protocol::{
    EngineToShimStartupMessage, ExitRecord, ProcessStartRecord, ShimConfig, ShimReply, ShimRequest,
    ShimToEngineStartupMessage,
};
use skep_model::{Error, Result};
use skep_os::{AtomicFile, Durability, now};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Stdio;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::process::Command;

const SHIM_SOCKET: &str = "shim.sock";
const EXIT_RECORD: &str = "exit.json";
const STARTED_RECORD: &str = "started.json";
const STDERR_FILE: &str = "shim.err";
/// Maximum length of one message from a shim.
const LINE_LENGTH_MAX: u64 = 256 * 1024;
/// The exit code reported for a container whose supervisor process (its shim) died without recording one. It is 128 +
/// SIGKILL, because the engine then kills the container.
const EXIT_CODE_LOST: i32 = 137;

/// A shim, the helper process that launches and supervises a container or exec, that is ready but has not yet been told
/// to launch it. Dropping this makes the shim exit.
pub(crate) struct ShimAwaitingStart {
    pub(crate) pid: u32,
    /// The shim's start time in clock ticks since the boot.
    pub(crate) start_ticks: u64,
    channel: BufReader<UnixStream>,
}

/// Whether a shim managed to start its process.
pub(crate) enum StartOutcome {
    Started(ProcessStartRecord),
    Failed(ExitRecord),
}

/// Takes the kernel's cgroup migration lock once in the background. The first acquisition after an idle period is slow,
/// so this saves time for the shim that is about to move a container into its cgroup.
pub(crate) fn warm_up_cgroup_migration_lock() {
    tokio::task::spawn_blocking(skep_cgroup::warm_up_migration_lock);
}

/// Writes `config` to `run_dir` and spawns a shim there, the helper process that launches and supervises a container or
/// exec. Returns when the shim is ready.
pub(crate) async fn spawn_shim(program: &ShimBinary, run_dir: &Path, config: &ShimConfig) -> Result<ShimAwaitingStart> {
    write_json_atomically(&run_dir.join("shim.json"), config)?;
    let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
    ours.set_nonblocking(true)?;
    let stderr_file = std::fs::File::create(run_dir.join(STDERR_FILE))?;
    let mut command = std::process::Command::new(program.executable_path());
    // Without a `pre_exec` hook, the child is spawned without copying our page tables.
    command.arg0("skep").arg("shim").arg(run_dir).stdin(Stdio::from(std::os::fd::OwnedFd::from(theirs)));
    command.stdout(program.monitor_binary_as_stdio()?).stderr(stderr_file);
    let mut child = Command::from(command).spawn().map_err(|e| Error::internal(format!("start shim: {e}")))?;
    // Read before the shim can be reaped, while its PID is certainly its own.
    let start_ticks = child.id().and_then(process::process_start_time_ticks);
    // The shim is our child until the engine exits, so it must be reaped.
    tokio::spawn(async move {
        let _ = child.wait().await;
    });
    let mut channel = BufReader::new(UnixStream::from_std(ours)?);
    match (read_start_report(&mut channel).await?, start_ticks) {
        (Some(ShimToEngineStartupMessage::Ready { pid }), Some(start_ticks)) => {
            Ok(ShimAwaitingStart { pid, start_ticks, channel })
        }
        _ => Err(Error::internal(format!("failed to create shim task: {}", read_shim_stderr(run_dir)))),
    }
}

impl ShimAwaitingStart {
    /// Tells the shim to start the process and waits for the outcome.
    pub(crate) async fn start_process(mut self, run_dir: &Path) -> Result<StartOutcome> {
        let mut line =
            serde_json::to_vec(&EngineToShimStartupMessage::Go).map_err(|e| Error::internal(e.to_string()))?;
        line.push(b'\n');
        self.channel.get_mut().write_all(&line).await?;
        match read_start_report(&mut self.channel).await? {
            Some(ShimToEngineStartupMessage::Started(started)) => Ok(StartOutcome::Started(started)),
            Some(ShimToEngineStartupMessage::Failed(record)) => Ok(StartOutcome::Failed(record)),
            Some(ShimToEngineStartupMessage::Ready { .. }) | None => {
                Err(Error::internal(format!("failed to create shim task: {}", read_shim_stderr(run_dir))))
            }
        }
    }
}

async fn read_start_report(channel: &mut BufReader<UnixStream>) -> Result<Option<ShimToEngineStartupMessage>> {
    let mut line = Vec::new();
    channel.take(LINE_LENGTH_MAX).read_until(b'\n', &mut line).await?;
    if line.is_empty() {
        return Ok(None);
    }
    serde_json::from_slice(&line).map(Some).map_err(|e| Error::internal(format!("shim report: {e}")))
}

fn read_shim_stderr(run_dir: &Path) -> String {
    // The file is missing if the shim was never started.
    let text = std::fs::read_to_string(run_dir.join(STDERR_FILE)).unwrap_or_default();
    let text = text.trim();
    if text.is_empty() { "the shim ended without a reason".to_owned() } else { text.to_owned() }
}

/// Writes a JSON file atomically. Run directories do not survive a reboot, so nothing is synced.
pub(crate) fn write_json_atomically(path: &Path, value: &impl serde::Serialize) -> Result<()> {
    let bytes = serde_json::to_vec(value).map_err(|e| Error::internal(e.to_string()))?;
    Ok(AtomicFile::new(path).mode(0o666).durability(Durability::Volatile).write(&bytes)?)
}

async fn connect_to_shim(run_dir: &Path, request: &ShimRequest) -> std::io::Result<BufReader<UnixStream>> {
    let mut stream = UnixStream::connect(run_dir.join(SHIM_SOCKET)).await?;
    let mut line = serde_json::to_vec(request)?;
    line.push(b'\n');
    stream.write_all(&line).await?;
    Ok(BufReader::new(stream))
}

async fn read_reply(stream: &mut BufReader<UnixStream>) -> std::io::Result<ShimReply> {
    let mut line = Vec::new();
    stream.take(LINE_LENGTH_MAX).read_until(b'\n', &mut line).await?;
    if line.is_empty() {
        return Err(std::io::ErrorKind::UnexpectedEof.into());
    }
    Ok(serde_json::from_slice(&line)?)
}

/// Sends one request to a shim and returns its reply.
pub(crate) async fn send_shim_request(run_dir: &Path, request: &ShimRequest) -> std::io::Result<ShimReply> {
    let mut stream = connect_to_shim(run_dir, request).await?;
    read_reply(&mut stream).await
}

/// Attaches to a shim and returns the stream of output frames.
pub(crate) async fn attach(
    run_dir: &Path,
    stdin: bool,
    stdout: bool,
    stderr: bool,
) -> std::io::Result<BufReader<UnixStream>> {
    let mut stream = connect_to_shim(run_dir, &ShimRequest::Attach { stdin, stdout, stderr }).await?;
    match read_reply(&mut stream).await? {
        ShimReply::Ok => Ok(stream),
        ShimReply::Exited(_) => Err(std::io::ErrorKind::InvalidData.into()),
        ShimReply::Error { message } => Err(std::io::Error::other(message)),
    }
}

/// Waits for a container or exec process to exit, and returns the exit status that its supervisor process (the shim)
/// recorded. If the shim was killed, the status can no longer be obtained, so this kills the container or exec process
/// too and returns `None`.
pub(crate) async fn wait_for_exit(run_dir: &Path, started: &ProcessStartRecord) -> Option<ExitRecord> {
    if let Ok(ShimReply::Exited(record)) = send_shim_request(run_dir, &ShimRequest::Wait).await {
        return Some(record);
    }
    // The shim writes its record before it stops listening. It exits a few milliseconds later, once the kernel has torn
    // down the namespaces.
    if let Some(record) = read_exit_record(run_dir) {
        return Some(record);
    }
    // The shim was killed, or is about to exit without a record.
    wait_for_pid_exit(started.shim_pid, started.shim_start_ticks).await;
    let record = read_exit_record(run_dir);
    if record.is_none() {
        process::kill_unless_pid_reused(started.pid, started.pid_start_ticks);
    }
    record
}

/// Returns the exit record for a container whose shim died without writing one.
pub(crate) fn exit_record_for_dead_shim() -> ExitRecord {
    ExitRecord {
        exit_code: EXIT_CODE_LOST,
        at: now(),
        oom_killed: false,
        error: "the container's shim was killed".into(),
        started: true,
    }
}

/// Waits until the process with this PID and start time has exited.
pub(crate) async fn wait_for_pid_exit(pid: u32, ticks: u64) {
    let Ok(fd) = process::open_pidfd(pid) else { return };
    // Check after opening, so that the pidfd cannot refer to a process that reused the PID.
    if !process::is_alive(pid, ticks) {
        return;
    }
    if let Ok(fd) = process::register_async_fd(fd, tokio::io::Interest::READABLE) {
        // Fails only when the runtime is shutting down.
        let _ = fd.readable().await;
    }
}

/// Returns the PID and start time of a container's main process, as its shim recorded them. Together they identify the
/// process reliably, whereas the PID alone may have been reused.
///
/// # Errors
/// The container's process has exited.
pub(crate) fn read_main_pid_and_start_time(run_dir: &Path, info: &ContainerInfo) -> Result<ProcessStartRecord> {
    let started = read_start_record(run_dir).ok().flatten().filter(|started| started.pid == info.state.pid);
    let alive = started.filter(|started| process::is_alive(started.pid, started.pid_start_ticks));
    alive.ok_or_else(|| Error::conflict(format!("Container {} is not running", info.id)))
}

/// Opens the root directory of a container's main process.
///
/// # Errors
/// The process has ended.
pub(crate) fn open_container_root_dir(run_dir: &Path, info: &ContainerInfo) -> Result<RootfsHandle> {
    let tree = RootfsHandle::from_directory(Path::new(&format!("/proc/{}/root", info.state.pid)));
    // Checked after opening: if the pid was reused, this would be the root of the host.
    read_main_pid_and_start_time(run_dir, info)?;
    Ok(tree?)
}

pub(crate) fn read_exit_record(run_dir: &Path) -> Option<ExitRecord> {
    serde_json::from_slice(&std::fs::read(run_dir.join(EXIT_RECORD)).ok()?).ok()
}

/// Reads the file in which a shim recorded that it started its process. Returns `None` if there is no such file.
///
/// # Errors
/// The record exists but cannot be read, so it is unknown whether the process is running.
pub(crate) fn read_start_record(run_dir: &Path) -> Result<Option<ProcessStartRecord>, UnreadableFileError> {
    state_file::read_json(&run_dir.join(STARTED_RECORD))
}
