//! Supervises netd, the network daemon. Starts it, or takes over the process that a previous daemon left running, and
//! restarts it when it dies. A restarted netd reloads its desired network state from disk.

use crate::config::{Config, LogFormat};
use anyhow::{Context, Result, anyhow};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use skep_model::network_state::NetdStatus;
use skep_netd::LoadBalancerSetting;
use skep_netd::client::NetdClient;
use skep_netd::dns::handover::ResolverSockets;
use skep_recurring::Backoff;
use std::fs::{File, OpenOptions};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;
use tokio::process::{Child, Command};
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// Tells netd where the keys of the link between the nodes are.
pub(crate) const SWARM_DIRECTORY_VARIABLE: &str = "SKEP_SWARM_DIRECTORY";
/// Tells netd that the daemon holds the DNS sockets of the previous netd.
pub(crate) const RESOLVER_SOCKETS_VARIABLE: &str = "SKEP_HAS_RESOLVER_SOCKETS";
/// Time within which the network daemon (netd) must respond after starting. It is long because netd inspects all
/// containers first.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between health checks of netd.
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Number of consecutive failed health checks after which the network daemon is replaced.
const FAILED_CHECKS_MAX: u32 = 3;
/// Number of consecutive failed pings without any use of the CPU after which the network daemon is replaced.
const FROZEN_PINGS_MAX: u32 = 2;
const READY_POLL: Duration = Duration::from_millis(3);
/// Time between SIGTERM and SIGKILL when stopping netd.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval for polling whether a network daemon (netd) that a previous skep daemon started has exited. Polling is
/// needed because the kernel notifies only a process's parent.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(250);
const RESTART_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(8));
/// Uptime after which netd counts as started successfully, which resets the restart back-off.
const STABLE_AFTER: Duration = Duration::from_secs(30);

/// The command line and paths for starting netd.
#[derive(Debug, Clone)]
pub(crate) struct NetdCommand {
    program: PathBuf,
    directory: PathBuf,
    swarm_directory: PathBuf,
    log_level: String,
    log_format: LogFormat,
    balancer: LoadBalancerSetting,
}

/// The running netd process and the task that supervises it.
pub(crate) struct NetdProcess {
    client: NetdClient,
    /// `true` if this skep daemon spawned the network daemon, and `false` if it took over one that a previous skep
    /// daemon left running.
    started_here: bool,
    stop: CancellationToken,
    /// Notified each time netd has been restarted.
    restarted: Arc<Notify>,
    supervisor: JoinHandle<NetdHandle>,
}

/// A netd process, either spawned by this daemon or adopted from a previous one.
enum NetdHandle {
    Child(Child),
    Adopted { pidfd: OwnedFd, pid: u32 },
}

impl NetdHandle {
    /// Returns `None` for a child that has exited and been reaped.
    fn pid(&self) -> Option<u32> {
        match self {
            Self::Child(child) => child.id(),
            Self::Adopted { pid, .. } => Some(*pid),
        }
    }
}

impl NetdCommand {
    pub(crate) fn new(config: &Config, program: PathBuf) -> Self {
        Self {
            program,
            directory: config.exec_root.join("netd"),
            swarm_directory: config.data_root.join("swarm"),
            log_level: config.log_level.to_string().to_lowercase(),
            log_format: config.log_format,
            balancer: config.balancer,
        }
    }

    fn socket_path(&self) -> PathBuf {
        self.directory.join("netd.sock")
    }

    fn log_path(&self) -> PathBuf {
        self.directory.join("netd.log")
    }

    /// Tries to take the file lock that allows only one network daemon (netd) to run. Returns `None` if a netd holds
    /// it, even one that does not respond yet.
    ///
    /// The locked file is passed to a new netd as its standard input, so that netd holds the lock for its entire
    /// lifetime.
    fn try_acquire_lock_file(&self) -> Result<Option<File>> {
        let path = self.directory.join("netd.lock");
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(false).mode(0o600);
        let file = options.open(&path).with_context(|| path.display().to_string())?;
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(Some(file)),
            Err(Errno::WOULDBLOCK) => Ok(None),
            Err(error) => Err(error).with_context(|| path.display().to_string()),
        }
    }

    /// Returns whether the network daemon accepts connections on its socket. If its process exists but is still
    /// starting, waits up to `READY_TIMEOUT` for it.
    async fn is_listening(&self) -> bool {
        let becomes_ready = async {
            // A killed netd leaves a socket file without a listener, which the client would retry until its deadline.
            while std::os::unix::net::UnixStream::connect(self.socket_path()).is_err() {
                if !matches!(self.try_acquire_lock_file(), Ok(None)) {
                    return false;
                }
                tokio::time::sleep(READY_POLL).await;
            }
            true
        };
        tokio::time::timeout(READY_TIMEOUT, becomes_ready).await.unwrap_or(false)
    }

    /// Spawns netd in its own process group, so that Ctrl-C in a terminal stops only the daemon.
    fn spawn(&self, has_resolver_sockets: bool) -> Result<Child> {
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.directory)
            .with_context(|| self.directory.display().to_string())?;
        let format = match self.log_format {
            LogFormat::Text => "text",
            LogFormat::Json => "json",
        };
        let mut command = Command::new(&self.program);
        command
            .args(["netd", "--log-level", &self.log_level, "--log-format", format, "--socket"])
            .arg(self.socket_path())
            .arg("--state")
            .arg(self.directory.join("state.mpk"))
            .args(["--balancer", self.balancer.as_str()])
            // No option, because the program on disk may have been replaced by a version that would refuse it.
            .env(SWARM_DIRECTORY_VARIABLE, &self.swarm_directory)
            .envs(has_resolver_sockets.then_some((RESOLVER_SOCKETS_VARIABLE, "1")))
            // An earlier netd that never responded may still hold the lock.
            .stdin(self.try_acquire_lock_file()?.map_or_else(Stdio::null, Stdio::from))
            .process_group(0)
            .kill_on_drop(false);
        // netd outlives this process, so it must not hold open a pipe that a reader waits on for EOF. Sharing the
        // journal is fine.
        if std::env::var_os("JOURNAL_STREAM").is_none() {
            let log = self.open_log()?;
            command.stdout(log.try_clone()?).stderr(log);
        }
        command.spawn().with_context(|| format!("cannot start {} netd", self.program.display()))
    }

    fn open_log(&self) -> Result<File> {
        let path = self.log_path();
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(true).mode(0o600);
        options.open(&path).with_context(|| path.display().to_string())
    }

    /// Returns the last line of netd's log, for an error message.
    fn last_log_line(&self) -> String {
        let text = std::fs::read_to_string(self.log_path()).unwrap_or_default();
        text.lines().next_back().unwrap_or("no output").to_owned()
    }
}

impl NetdProcess {
    /// Starts or adopts netd and waits until it responds.
    ///
    /// # Errors
    /// netd cannot be started or does not respond in time.
    pub(crate) async fn start(command: NetdCommand) -> Result<Self> {
        let client = NetdClient::new(&command.socket_path());
        let running = adopt_or_launch_netd(&client, &command).await?;
        let started_here = matches!(running, NetdHandle::Child(_));
        let stop = CancellationToken::new();
        let restarted = Arc::new(Notify::new());
        let supervisor =
            tokio::spawn(supervise_netd(running, client.clone(), command, restarted.clone(), stop.clone()));
        Ok(Self { client, started_here, stop, restarted, supervisor })
    }

    /// Waits until netd has been restarted. Returns immediately if it was restarted since the previous call.
    pub(crate) async fn wait_for_restart(&self) {
        self.restarted.notified().await;
    }

    pub(crate) fn client(&self) -> NetdClient {
        self.client.clone()
    }

    pub(crate) fn was_started_by_this_daemon(&self) -> bool {
        self.started_here
    }

    /// Stops supervising the network daemon but leaves it running, because containers still need its DNS server. The
    /// next skep daemon takes it over.
    pub(crate) async fn leave_running(self) {
        self.stop.cancel();
        if let Ok(NetdHandle::Child(child)) = self.supervisor.await {
            // Dropping a child neither kills nor waits for it.
            drop(child);
        }
    }

    /// Stops netd. The kernel objects that it created remain.
    pub(crate) async fn stop(self) {
        self.stop.cancel();
        let Ok(mut running) = self.supervisor.await else { return };
        if let Err(error) = terminate_netd(&mut running).await {
            tracing::warn!(%error, "cannot stop the network daemon");
        }
    }
}

/// Takes over the network daemon (netd) that a previous skep daemon left running, provided that it runs the same binary
/// as this process.
///
/// If the binary differs, netd is replaced. The new one reuses the kernel state and the DNS sockets.
async fn adopt_or_launch_netd(client: &NetdClient, command: &NetdCommand) -> Result<NetdHandle> {
    let Some((status, pid, pidfd)) = find_running_netd(client, command).await else {
        return launch_netd(client, command, None).await;
    };
    let mut adopted = NetdHandle::Adopted { pidfd, pid: status.pid };
    if runs_same_binary(status.pid) && command.balancer.is_satisfied_by(&status.balancer) {
        tracing::info!(pid = status.pid, "adopting the running network daemon");
        return Ok(adopted);
    }
    tracing::info!(pid = status.pid, "replacing a network daemon of another version or with another balancer");
    let sockets = ResolverSockets::copy_from(pid);
    if let Err(error) = terminate_netd(&mut adopted).await {
        tracing::warn!(%error, "cannot stop the old network daemon");
    }
    launch_netd(client, command, Some(&sockets)).await
}

async fn find_running_netd(client: &NetdClient, command: &NetdCommand) -> Option<(NetdStatus, Pid, OwnedFd)> {
    if !command.is_listening().await {
        return None;
    }
    let status = client.status().await;
    let status = status.inspect_err(|error| tracing::debug!(%error, "cannot query the running network daemon")).ok()?;
    let pid = Pid::from_raw(i32::try_from(status.pid).ok()?)?;
    // If the process has exited in the meantime (ESRCH), there is nothing to adopt.
    Some((status, pid, pidfd_open(pid, PidfdFlags::empty()).ok()?))
}

/// Returns whether process `pid` runs the same binary as this one. Compares inodes rather than paths, because an
/// upgrade replaces the file.
fn runs_same_binary(pid: u32) -> bool {
    let file = |path: &Path| std::fs::metadata(path).ok().map(|metadata| (metadata.dev(), metadata.ino()));
    let theirs = file(Path::new(&format!("/proc/{pid}/exe")));
    theirs.is_some() && theirs == file(Path::new("/proc/self/exe"))
}

async fn launch_netd(client: &NetdClient, command: &NetdCommand, held: Option<&ResolverSockets>) -> Result<NetdHandle> {
    let mut child = command.spawn(held.is_some())?;
    let ready = async {
        while client.status().await.is_err() {
            tokio::time::sleep(READY_POLL).await;
        }
    };
    tokio::select! {
        () = ready => Ok(NetdHandle::Child(child)),
        ended = child.wait() => {
            Err(anyhow!("netd exited during startup ({}): {}", describe_exit(ended), command.last_log_line()))
        }
        () = tokio::time::sleep(READY_TIMEOUT) => {
            // Kill it, or it would hold the socket during the next attempt.
            let _ = child.kill().await;
            Err(anyhow!("netd did not respond within {READY_TIMEOUT:?}: {}", command.last_log_line()))
        }
    }
}

fn describe_exit(ended: std::io::Result<std::process::ExitStatus>) -> String {
    ended.map_or_else(|e| e.to_string(), |status| status.to_string())
}

/// Restarts netd whenever it exits or stops responding, until `stop` is cancelled.
async fn supervise_netd(
    mut running: NetdHandle,
    client: NetdClient,
    command: NetdCommand,
    restarted: Arc<Notify>,
    stop: CancellationToken,
) -> NetdHandle {
    let mut backoff = RESTART_BACKOFF;
    loop {
        let since = tokio::time::Instant::now();
        let pid = running.pid();
        let hung = async {
            tokio::select! {
                () = wait_until_unresponsive(&client) => {}
                () = wait_until_frozen(&client, pid) => {}
            }
        };
        let how = tokio::select! {
            () = stop.cancelled() => return running,
            how = wait_for_exit(&mut running) => how,
            () = hung => {
                tracing::error!("the network daemon does not respond");
                let killed = terminate_netd(&mut running).await;
                killed.map_or_else(|error| format!("cannot be killed: {error:#}"), |()| "ended by force".into())
            }
        };
        if since.elapsed() >= STABLE_AFTER {
            backoff.reset();
        }
        tracing::error!(how, last = command.last_log_line(), "the network daemon ended; starting it again");
        loop {
            tokio::select! {
                () = stop.cancelled() => return running,
                () = tokio::time::sleep(backoff.next_delay()) => {}
            }
            match launch_netd(&client, &command, None).await {
                Ok(again) => {
                    running = again;
                    restarted.notify_one();
                    break;
                }
                Err(error) => tracing::error!(error = format!("{error:#}"), "cannot start the network daemon"),
            }
        }
    }
}

/// Returns once netd has failed `FAILED_CHECKS_MAX` health checks in a row. A check waits behind netd's work on the
/// kernel, so it has a long timeout.
async fn wait_until_unresponsive(client: &NetdClient) {
    let mut silences = 0;
    while silences < FAILED_CHECKS_MAX {
        tokio::time::sleep(HEALTH_CHECK_INTERVAL).await;
        silences = if client.status().await.is_ok() { 0 } else { silences + 1 };
    }
}

/// Returns once the netd process `pid` neither responds to pings nor uses any CPU time. This is noticed sooner than
/// [`wait_until_unresponsive`], because the containers have no DNS meanwhile. A netd that is only slow is left alone:
/// on an overloaded machine its replacement would take even longer.
async fn wait_until_frozen(client: &NetdClient, pid: Option<u32>) {
    let mut silences = 0;
    while silences < FROZEN_PINGS_MAX {
        if silences == 0 {
            tokio::time::sleep(HEALTH_CHECK_INTERVAL).await;
        }
        let used_before = pid.and_then(used_cpu_ticks);
        let is_silent = client.ping().await.is_err();
        let is_frozen = is_silent && used_before.is_some() && used_before == pid.and_then(used_cpu_ticks);
        silences = if is_frozen { silences + 1 } else { 0 };
    }
}

/// Returns the CPU time of all threads of a process, or `None` if the process has exited.
fn used_cpu_ticks(pid: u32) -> Option<u64> {
    let stat = procfs::process::Process::new(i32::try_from(pid).ok()?).ok()?.stat().ok()?;
    Some(stat.utime + stat.stime)
}

async fn wait_for_exit(running: &mut NetdHandle) -> String {
    match running {
        NetdHandle::Child(child) => describe_exit(child.wait().await),
        NetdHandle::Adopted { pidfd, .. } => {
            while !has_exited(pidfd) {
                tokio::time::sleep(EXIT_POLL_INTERVAL).await;
            }
            "adopted from a previous daemon".into()
        }
    }
}

/// Returns whether the process has exited, which makes its pidfd readable.
fn has_exited(pidfd: &OwnedFd) -> bool {
    let mut fds = [PollFd::new(pidfd, PollFlags::IN)];
    poll(&mut fds, Some(&Timespec::default())).is_ok_and(|ready| ready > 0)
}

/// Stops netd with SIGTERM, then with SIGKILL after a timeout.
async fn terminate_netd(running: &mut NetdHandle) -> Result<()> {
    let opened;
    let pidfd = match &*running {
        NetdHandle::Adopted { pidfd, .. } => pidfd,
        NetdHandle::Child(child) => {
            let pid = child.id().and_then(|pid| i32::try_from(pid).ok()).and_then(Pid::from_raw);
            // A child without a PID has already exited and been reaped.
            let Some(pid) = pid else { return Ok(()) };
            opened = pidfd_open(pid, PidfdFlags::empty())?;
            &opened
        }
    };
    pidfd_send_signal(pidfd, Signal::TERM)?;
    let pidfd = pidfd.try_clone()?;
    if tokio::time::timeout(STOP_TIMEOUT, wait_for_exit(running)).await.is_err() {
        pidfd_send_signal(&pidfd, Signal::KILL)?;
        wait_for_exit(running).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_netd_is_known_from_its_start_to_its_end() {
        let directory = tempfile::tempdir().unwrap();
        let command = NetdCommand {
            program: PathBuf::new(),
            swarm_directory: PathBuf::new(),
            directory: directory.path().to_owned(),
            log_level: String::new(),
            log_format: LogFormat::Text,
            balancer: LoadBalancerSetting::Auto,
        };
        let lock = command.try_acquire_lock_file().unwrap().unwrap();
        let mut netd = std::process::Command::new("sleep").arg("1000").stdin(lock).spawn().unwrap();
        assert!(command.try_acquire_lock_file().unwrap().is_none());
        netd.kill().unwrap();
        netd.wait().unwrap();
        assert!(command.try_acquire_lock_file().unwrap().is_some());
    }
}
