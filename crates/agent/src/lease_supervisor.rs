//! Starts the lease process when this node needs one, keeps it running, and passes requests to it.

use crate::container_spec::TASK_LABEL;
use crate::proxy_supervisor::runs_same_binary;
use async_trait::async_trait;
use skep_engine::container::{ContainerHandles, ContainerStartGuard};
use skep_identity::Identity;
use skep_lease::control::{self, Command, NodeCredentials, READY, Request, Response, TaskContainer};
use skep_model::container::ContainerInfo;
use skep_model::{Error, ErrorKind, Result};
use skep_recurring::LogLimiter;
use std::collections::BTreeSet;
use std::fs::{DirBuilder, File};
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::{Duration, Instant};
use tokio::io::{AsyncBufReadExt, BufReader, DuplexStream};
use tokio::net::UnixStream;
use tokio::sync::{Mutex, watch};
use tokio::time::{sleep, timeout};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// A process that has not responded within this time is replaced. With [`CHECK_INTERVAL`] before it and a renewal after
/// it, this must fit into the duration of a lease.
const HUNG_AFTER: Duration = Duration::from_secs(3);
/// How often the process is checked, and given the node's current certificate.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a task's start waits for an expired lease to be renewed, as after a reboot.
const RENEWAL_WAIT_MAX: Duration = Duration::from_secs(5);
const RENEWAL_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How to start the lease process.
#[derive(Debug, Clone)]
pub struct LeaseCommand {
    pub program: PathBuf,
    /// Command-line options that configure its logging.
    pub options: Vec<String>,
    /// Directory for its socket, and for its log if there is no journal.
    pub run_dir: PathBuf,
    /// The file in which it keeps the terms of its leases.
    pub promises_file: PathBuf,
}

impl LeaseCommand {
    /// Ends the lease process and forgets all leases. The node's tasks must have been removed.
    ///
    /// # Errors
    /// The process does not end, or the file cannot be removed.
    pub async fn clear(&self) -> Result<()> {
        if let Ok(process) = self.connect().await {
            end_process(process).await?;
        }
        match std::fs::remove_file(&self.promises_file) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error.into()),
            _ => Ok(()),
        }
    }

    /// Joins a tunnel from the leader to the lease process, for one renewal.
    pub(crate) async fn relay_renewal(&self, leader: DuplexStream) -> io::Result<()> {
        control::relay_renewal(self.connect().await?, leader).await
    }

    async fn connect(&self) -> io::Result<UnixStream> {
        UnixStream::connect(control::socket_path(&self.run_dir)).await
    }

    async fn start(&self) -> io::Result<UnixStream> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.run_dir)?;
        let mut command = tokio::process::Command::new(&self.program);
        command.arg0("skep").arg("lease").args(&self.options);
        command.arg("--state").arg(&self.promises_file).arg("--run-dir").arg(&self.run_dir);
        // The daemon's environment may contain the password of an HTTP proxy.
        command.env_clear().stdin(Stdio::null()).stdout(Stdio::piped()).process_group(0);
        match std::env::var_os("JOURNAL_STREAM") {
            Some(journal) => command.env("JOURNAL_STREAM", journal),
            None => command.stderr(File::options().create(true).append(true).open(self.run_dir.join("lease.log"))?),
        };
        // tokio reaps a child that is dropped.
        let output = command.spawn()?.stdout.take().ok_or_else(|| io::Error::other("it has no output"))?;
        match BufReader::new(output).lines().next_line().await? {
            Some(line) if line == READY => self.connect().await,
            _ => Err(io::Error::other("it exited during startup")),
        }
    }
}

async fn end_process(process: UnixStream) -> io::Result<()> {
    // The process responds by exiting, so the call always fails.
    let _closed = timeout(REQUEST_TIMEOUT, control::call_or_kill(process, &Request::Exit, HUNG_AFTER)).await?;
    Ok(())
}

pub(crate) struct LeaseSupervisor {
    command: LeaseCommand,
    identity: Identity,
    address: IpAddr,
    /// Whether this daemon has made sure that the process is of its own version. Locked during each request.
    is_own_version: Mutex<bool>,
    /// The leases that this node holds or renews; `None` until the process has been asked.
    ids: watch::Sender<Option<BTreeSet<String>>>,
    /// The containers that were frozen at the last response.
    frozen: watch::Sender<BTreeSet<String>>,
}

impl LeaseSupervisor {
    pub(crate) fn new(command: LeaseCommand, identity: Identity, address: IpAddr) -> Self {
        let ids = watch::Sender::new((!command.promises_file.exists()).then(BTreeSet::new));
        Self { command, identity, address, is_own_version: Mutex::new(false), ids, frozen: watch::Sender::default() }
    }

    pub(crate) fn ids(&self) -> BTreeSet<String> {
        self.ids.borrow().clone().unwrap_or_default()
    }

    pub(crate) fn may_have_leases(&self) -> bool {
        self.ids.borrow().as_ref().is_none_or(|ids| !ids.is_empty())
    }

    /// Waits until a container is frozen for lack of a lease, or until it is not.
    pub(crate) async fn wait_until_frozen_is(&self, info: &ContainerInfo, is_frozen: bool) {
        let name = info.name.trim_start_matches('/');
        let mut frozen = self.frozen.subscribe();
        frozen.wait_for(|names| names.contains(name) == is_frozen).await.expect("the supervisor owns the sender");
    }

    /// Keeps the process running while there are leases, until the future is dropped.
    pub(crate) async fn run(&self) {
        let troubles = LogLimiter::default();
        let mut ids = self.ids.subscribe();
        while ids.wait_for(|ids| ids.as_ref().is_none_or(|ids| !ids.is_empty())).await.is_ok() {
            if let Err(error) = self.send(Command::Status).await
                && troubles.record_failure(&error, Instant::now()).is_some()
            {
                tracing::error!(%error, "tasks with automatic failover stop unless their leases are renewed");
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    pub(crate) async fn send(&self, command: Command) -> Result<Response> {
        let mut is_own_version = self.is_own_version.lock().await;
        // The command may take effect even if its response is lost.
        if !matches!(command, Command::Status) {
            self.ids.send_if_modified(|ids| ids.take_if(|ids| ids.is_empty()).is_some());
        }
        let request = Request::Run(Box::new((NodeCredentials::new(&self.identity.parts(), self.address), command)));
        let call = async {
            // A process that hangs is killed, and one that is idle may exit just as the request arrives. The next one gets
            // more time, in case the machine is slow.
            let process = self.connect_or_start(&mut is_own_version).await?;
            match control::call_or_kill(process, &request, HUNG_AFTER).await {
                Err(_) => control::call(self.connect_or_start(&mut is_own_version).await?, &request).await,
                response => response,
            }
        };
        let response = timeout(REQUEST_TIMEOUT, Box::pin(call)).await.unwrap_or_else(|late| Err(late.into()));
        let response = response.map_err(|error| Error::internal(format!("the lease process failed: {error}")))?;
        self.ids.send_replace(Some(response.ids.clone()));
        self.record_frozen_tasks(&response.frozen);
        response.error.clone().map_or(Ok(response), Err)
    }

    /// Operators read the daemon's log, and the lease process may have its own.
    fn record_frozen_tasks(&self, frozen: &BTreeSet<String>) {
        if *self.frozen.borrow() == *frozen {
            return;
        }
        let before = self.frozen.send_replace(frozen.clone());
        for container in frozen.difference(&before) {
            tracing::warn!(container, "a task is frozen, because its lease has expired");
        }
        for container in before.difference(frozen) {
            tracing::warn!(container, "a frozen task has got its lease back, or was killed after a failover");
        }
    }

    async fn connect_or_start(&self, is_own_version: &mut bool) -> io::Result<UnixStream> {
        match self.command.connect().await {
            Ok(process) if *is_own_version || runs_same_binary(&process) => return Ok(process),
            Ok(previous) => end_process(previous).await?,
            Err(_not_running) => {}
        }
        *is_own_version = true;
        self.command.start().await
    }
}

/// Describes a container to the lease process. Returns `None` unless it belongs to a task and has named volumes.
pub(crate) fn describe_task_container(info: &ContainerInfo, handles: ContainerHandles) -> Option<TaskContainer> {
    let ContainerHandles { pid, start_ticks, freezer_dir, snapshot_marker } = handles;
    let volumes: BTreeSet<String> =
        info.mounts.iter().map(|mount| mount.name.clone()).filter(|name| !name.is_empty()).collect();
    let name = info.name.trim_start_matches('/').to_owned();
    (info.config.labels.contains_key(TASK_LABEL) && !volumes.is_empty()).then(|| TaskContainer {
        id: info.id.0.clone(),
        name,
        volumes,
        pid,
        start_ticks,
        freezer_dir,
        snapshot_marker,
    })
}

#[async_trait]
impl ContainerStartGuard for LeaseSupervisor {
    async fn admit(&self, info: &ContainerInfo, handles: ContainerHandles) -> Result<()> {
        let Some(container) = describe_task_container(info, handles).filter(|_| self.may_have_leases()) else {
            return Ok(());
        };
        let deadline = Instant::now() + RENEWAL_WAIT_MAX;
        loop {
            match self.send(Command::Admit(container.clone())).await {
                Err(error) if error.kind == ErrorKind::Unavailable && Instant::now() < deadline => {
                    sleep(RENEWAL_POLL_INTERVAL).await;
                }
                admitted => return admitted.map(drop),
            }
        }
    }
}
