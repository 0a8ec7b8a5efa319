//! The daemon's requests to the lease process, one for each connection to its Unix socket.

use crate::messages::{read_message, write_message};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};
use skep_identity::StoredIdentity;
use skep_model::Error;
use skep_model::lease::{LeaseTerms, WitnessStatus, WitnessTerms};
use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;
use tokio::time::{sleep, timeout};

/// The line that the process prints when its socket accepts connections.
pub const READY: &str = "ready";
/// A process that uses this much CPU time after its response was due is in an endless loop.
const OVERDUE_CPU_TIME_MAX: Duration = Duration::from_millis(500);
const STATE_CHECK_INTERVAL: Duration = Duration::from_millis(250);

pub fn socket_path(run_dir: &Path) -> PathBuf {
    run_dir.join("lease.sock")
}

#[derive(Serialize, Deserialize)]
pub enum Request {
    /// Every command carries the node's credentials, which the process keeps only in memory.
    Run(Box<(NodeCredentials, Command)>),
    /// Ends the process, and leaves the containers as they are. Every version must understand this.
    Exit,
    /// The rest of the connection is a renewal by the leader, which the daemon relays.
    Renewal,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeCredentials {
    root_pem: String,
    chain_pem: String,
    key_pem: String,
    /// The address on which the process listens for renewals.
    pub(crate) address: IpAddr,
}

impl NodeCredentials {
    pub fn new(parts: &StoredIdentity, address: IpAddr) -> Self {
        let key_pem = parts.key_pem.to_string();
        Self { root_pem: parts.root_pem.clone(), chain_pem: parts.chain_pem.clone(), key_pem, address }
    }

    pub(crate) fn to_parts(&self) -> StoredIdentity {
        let key_pem = self.key_pem.clone().into();
        StoredIdentity { root_pem: self.root_pem.clone(), chain_pem: self.chain_pem.clone(), key_pem }
    }
}

/// A lease is named by the id of its standby.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Command {
    Status,
    /// Sets the terms of a lease of this node. `containers` are the running ones that use its volumes.
    Hold {
        id: String,
        terms: LeaseTerms,
        containers: Vec<TaskContainer>,
    },
    /// Sets the terms on which this node renews another node's lease.
    Witness {
        id: String,
        terms: WitnessTerms,
    },
    /// Confines a container that is about to start. Fails with `Unavailable` if one of its leases has expired.
    Admit(TaskContainer),
    /// Removes a lease unless its epoch is later than `epoch`. If it is enforced, its containers are killed.
    Remove {
        id: String,
        epoch: u64,
    },
}

/// The container of a task.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TaskContainer {
    pub id: String,
    pub name: String,
    pub volumes: BTreeSet<String>,
    /// A process that is in the container's network namespace for as long as the container runs.
    pub pid: u32,
    /// That process's start time in clock ticks since the boot. It is 0 from a daemon before 0.5.
    pub start_ticks: u64,
    pub freezer_dir: PathBuf,
    /// While this file exists and is empty, the engine needs the container frozen.
    pub snapshot_marker: PathBuf,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Response {
    pub error: Option<Error>,
    /// The leases that this node holds or renews.
    pub ids: BTreeSet<String>,
    /// The names of the containers that are frozen because their lease has expired.
    pub frozen: BTreeSet<String>,
    /// The response to [`Command::Witness`].
    pub witness: WitnessStatus,
}

/// Sends a request, and reads its response.
///
/// # Errors
/// The process has ended.
pub async fn call(mut process: UnixStream, request: &Request) -> io::Result<Response> {
    write_message(&mut process, request).await?;
    read_message(&mut process).await
}

/// Like [`call`], but kills the process if it has not responded within `limit`. Its successor continues from its
/// files, and the kernel closes the gates on time meanwhile. A process that only waits for a CPU gets more time,
/// because a successor would need much longer to start.
///
/// # Errors
/// The process has ended, or was killed.
pub async fn call_or_kill(process: UnixStream, request: &Request, limit: Duration) -> io::Result<Response> {
    let pid = process.peer_cred()?.pid().filter(|pid| *pid > 0);
    let mut response = Box::pin(call(process, request));
    if let Ok(response) = timeout(limit, &mut response).await {
        return response;
    }
    // The connection is still open, so the pid is still that of the process.
    if let Some(pid) = pid {
        tokio::select! {
            biased;
            response = &mut response => return response,
            () = wait_while_short_of_cpu(|| cpu_time_if_runnable(pid)) => {}
        }
        tracing::warn!(pid, "the lease process does not respond, and is replaced");
        kill(Pid::from_raw(pid), Signal::SIGKILL)?;
    }
    // Its socket must be closed before the next one starts.
    response.await
}

/// Resolves once a process is blocked or stopped, or has had enough CPU time to respond.
async fn wait_while_short_of_cpu(cpu_time_if_runnable: impl Fn() -> Option<Duration>) {
    let mut first = None;
    loop {
        let used = cpu_time_if_runnable().map(|total| total.saturating_sub(*first.get_or_insert(total)));
        // The process may be idle because it has just responded, and its response then arrives in this time.
        sleep(STATE_CHECK_INTERVAL).await;
        if used.is_none_or(|used| used >= OVERDUE_CPU_TIME_MAX) {
            return;
        }
    }
}

fn cpu_time_if_runnable(pid: i32) -> Option<Duration> {
    // This fails only if the process has ended.
    let stat = procfs::process::Process::new(pid).and_then(|process| process.stat()).ok()?;
    (stat.state == 'R').then(|| Duration::from_millis((stat.utime + stat.stime) * 1000 / procfs::ticks_per_second()))
}

/// Passes one renewal between the leader and the process.
///
/// # Errors
/// Either side has closed its connection early.
pub async fn relay_renewal(mut process: UnixStream, mut leader: impl AsyncRead + AsyncWrite + Unpin) -> io::Result<()> {
    write_message(&mut process, &Request::Renewal).await?;
    timeout(crate::renewal::TIMEOUT, tokio::io::copy_bidirectional(&mut process, &mut leader)).await?.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::Instant;

    #[tokio::test(start_paused = true)]
    async fn a_process_is_spared_only_while_it_waits_for_a_cpu() {
        for (cpu_percent, is_spared) in [(None, false), (Some(100), false), (Some(1), true)] {
            let began = Instant::now();
            let cpu_time = || cpu_percent.map(|percent| Duration::from_secs(60) + began.elapsed() * percent / 100);
            let waited = timeout(Duration::from_secs(2), wait_while_short_of_cpu(cpu_time)).await;
            assert_eq!(waited.is_err(), is_spared, "{cpu_percent:?}");
        }
    }
}
