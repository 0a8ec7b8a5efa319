//! Supervises this node's HTTPS proxy according to the managers' routing table. Runs a proxy while there are routes,
//! adopts one left by an earlier daemon, and replaces one of another version without closing the ports.
//!
//! The table lists each local task with its address and process. The proxy stops using the address when that process
//! exits, even without a daemon or a quorum.

use crate::container_spec::TASK_ID_LABEL;
use skep_engine::Engine;
use skep_engine::events::Event;
use skep_engine::network::GATEWAY_NETWORK;
use skep_model::container::ContainerInfo;
use skep_model::https_routing::{ProxyRoutingTable, ProxyStatus};
use skep_model::id::{ServiceId, TaskId};
use skep_proxy::{READY, control_protocol};
use skep_recurring::{Backoff, LogLimiter};
use std::fs::{DirBuilder, File};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::UnixStream;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{broadcast, watch};
use tokio::time::timeout;

const START_MAX: Duration = Duration::from_secs(30);
/// Timeout for sending a routing table to the HTTPS proxy, after which the proxy is considered hung.
const CONTROL_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval at which, until a manager sends the first routing table, the agent checks whether an HTTPS proxy left
/// running by an older skep version routes to terminated tasks. Such a proxy cannot be replaced until a table arrives.
const FIRST_TABLE_MAX: Duration = Duration::from_secs(5);
const RESTART_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));

/// How to start the proxy, and why that fails.
#[derive(Debug, Clone)]
pub struct ProxyCommand {
    pub program: PathBuf,
    /// Directory for the proxy's socket, and for its log if there is no journal.
    pub directory: PathBuf,
    /// Command-line options that configure the proxy's logging.
    pub options: Vec<String>,
    /// Directory for the access logs.
    pub log_directory: PathBuf,
    /// Why the last start failed, until one succeeds or the node needs no proxy. All clones share it.
    pub failure: watch::Sender<Option<String>>,
}

impl ProxyCommand {
    /// Returns the path of the proxy's control socket.
    pub fn socket(&self) -> PathBuf {
        self.directory.join("proxy.sock")
    }

    /// Whether the proxy has failed to start, or would fail because another program has one of its ports.
    pub async fn is_blocked(&self) -> bool {
        let has_failed = self.failure.borrow().is_some();
        has_failed || (skep_proxy::is_a_port_taken() && UnixStream::connect(self.socket()).await.is_err())
    }

    fn set_failure(&self, failure: Option<String>) {
        self.failure.send_if_modified(|known| std::mem::replace(known, failure) != *known);
    }
}

pub(crate) struct ProxySupervisor {
    engine: Engine,
    command: ProxyCommand,
    /// The routing table that the HTTPS proxy should use. `None` until a manager has sent one; a running proxy keeps
    /// its current table meanwhile.
    wanted: watch::Sender<Option<Arc<ProxyRoutingTable>>>,
    /// The proxy's last status, or `None` if unknown.
    status: watch::Sender<Option<ProxyStatus>>,
}

impl ProxySupervisor {
    pub(crate) fn new(engine: Engine, command: ProxyCommand) -> Self {
        Self { engine, command, wanted: watch::Sender::default(), status: watch::Sender::default() }
    }

    pub(crate) fn set_desired_table(&self, table: &Arc<ProxyRoutingTable>) {
        // The peer certificate is being issued, and a complete table follows.
        if !table.sites.is_empty() && table.peer.0.is_empty() {
            return;
        }
        if table.sites.is_empty() {
            self.command.set_failure(None);
        }
        self.wanted.send_if_modified(|wanted| wanted.replace(table.clone()).as_ref() != Some(table));
    }

    /// Waits up to `limit` until the proxy sends `task` no new requests, and has none in flight except streams.
    pub(crate) async fn wait_until_task_drained(&self, task: &TaskId, limit: Duration) {
        let mut status = self.status.subscribe();
        let is_unused = status.wait_for(|status| status.as_ref().is_some_and(|status| !status.in_use.contains(task)));
        if timeout(limit, is_unused).await.is_err() {
            tracing::debug!(%task, "timed out waiting for the HTTPS proxy to drain a task");
        }
    }

    /// Waits until no route leads to a task of `service`.
    pub(crate) async fn wait_until_service_stops(&self, service: &ServiceId) {
        let has_stopped = |table: &ProxyRoutingTable| {
            table.sites.iter().all(|site| site.service_id != *service || site.tasks.is_empty())
        };
        let mut tables = self.wanted.subscribe();
        let _never_closed = tables.wait_for(|table| table.as_deref().is_some_and(has_stopped)).await;
    }

    /// Stops the proxy, if one is running.
    pub(crate) async fn stop_proxy(&self) {
        self.command.set_failure(None);
        if let Ok(proxy) = self.connect_to_proxy().await {
            request_proxy_shutdown(proxy).await;
        }
    }

    pub(crate) async fn run(&self) {
        let mut backoff = RESTART_BACKOFF;
        let troubles = LogLimiter::default();
        loop {
            let began = Instant::now();
            let kept = self.supervise_process().await;
            self.status.send_replace(Some(ProxyStatus::default()));
            if let Err(error) = kept {
                if troubles.record_failure(&error, Instant::now()).is_some() {
                    // The table holds private keys, so only the managers store it.
                    let next = match *self.wanted.borrow() {
                        Some(_) => "restarting it",
                        None => "it is restarted once a leader has sent its routes and certificates",
                    };
                    tracing::error!(%error, "this node's HTTPS proxy is not running; {next}");
                }
                if began.elapsed() > START_MAX {
                    backoff.reset();
                }
                tokio::time::sleep(backoff.next_delay()).await;
            }
        }
    }

    /// Supervises one proxy process until it dies or is stopped.
    async fn supervise_process(&self) -> io::Result<()> {
        let mut wanted = self.wanted.subscribe();
        let (proxy, previous) = match self.connect_to_proxy().await {
            Ok(proxy) if runs_same_binary(&proxy) => (proxy, None),
            previous => {
                self.status.send_replace(Some(ProxyStatus::default()));
                let has_sites = |table: &Option<Arc<ProxyRoutingTable>>| {
                    table.as_ref().is_some_and(|table| !table.sites.is_empty())
                };
                let is_due = |table: &Option<_>| has_sites(table) || (table.is_some() && previous.is_ok());
                let is_needed = tokio::select! {
                    table = wanted.wait_for(is_due) => has_sites(&*table.map_err(io::Error::other)?),
                    () = self.wait_until_legacy_routes_stale(), if previous.is_ok() => false,
                };
                match previous {
                    Ok(previous) if !is_needed => {
                        request_proxy_shutdown(previous).await;
                        return Ok(());
                    }
                    previous => {
                        let started = self.start_proxy(previous.is_ok()).await;
                        self.command.set_failure(started.as_ref().err().map(ToString::to_string));
                        (started?, previous.ok())
                    }
                }
            }
        };
        let (mut reports, mut orders) = proxy.into_split();
        let ordering = async {
            let mut previous = previous;
            let mut events = self.engine.events().subscribe(None).1;
            loop {
                let table = wanted.borrow_and_update().clone();
                if let Some(table) = &table {
                    timeout(
                        CONTROL_TIMEOUT,
                        control_protocol::write_message(&mut orders, &self.with_container_addresses(table)),
                    )
                    .await??;
                    if let Some(previous) = previous.take() {
                        request_proxy_shutdown(previous).await;
                    }
                    if table.sites.is_empty() {
                        // The proxy exits once its requests finish. Remove the socket so that it is not mistaken for a
                        // new proxy.
                        return std::fs::remove_file(self.command.socket());
                    }
                }
                tokio::select! {
                    changed = wanted.changed() => changed.map_err(io::Error::other)?,
                    () = wait_for_address_change(&mut events, table.as_deref()) => {}
                }
            }
        };
        let listening = async {
            loop {
                self.status.send_replace(Some(control_protocol::read_message(&mut reports).await?));
            }
        };
        tokio::select! {
            biased;
            ended = ordering => ended,
            ended = listening => ended,
        }
    }

    /// Polls an HTTPS proxy left running by skep 0.3, and returns once that proxy routes requests to a terminated task.
    /// Never returns for a newer proxy.
    ///
    /// The caller must then stop the proxy, because another container could get the task's IP address. Removing just
    /// that route is not possible: a 0.3 proxy accepts only a full routing table, which must come from a manager.
    async fn wait_until_legacy_routes_stale(&self) {
        loop {
            tokio::time::sleep(FIRST_TABLE_MAX).await;
            let asked =
                async { control_protocol::read_message::<ProxyStatus>(&mut self.connect_to_proxy().await?).await };
            // A proxy that is gone or hangs serves nothing.
            let Ok(Ok(status)) = timeout(CONTROL_TIMEOUT, asked).await else { continue };
            if status.watches_tasks {
                return std::future::pending().await;
            }
            let containers = self.engine.list_containers();
            let running = containers.iter().filter(|info| info.state.status.is_running());
            let running: Vec<&String> = running.filter_map(|info| info.config.labels.get(TASK_ID_LABEL)).collect();
            if let Some(task) = status.in_use.iter().find(|task| !running.contains(&&task.0)) {
                tracing::warn!(
                    %task,
                    "an older HTTPS proxy routes to a task that has ended: it is stopped until a manager responds"
                );
                return;
            }
        }
    }

    async fn connect_to_proxy(&self) -> io::Result<UnixStream> {
        UnixStream::connect(self.command.socket()).await
    }

    async fn start_proxy(&self, replaces: bool) -> io::Result<UnixStream> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.command.directory)?;
        let mut command = tokio::process::Command::new(&self.command.program);
        command
            .arg("proxy")
            .args(&self.command.options)
            .arg("--access-logs")
            .arg(&self.command.log_directory)
            .arg("--socket")
            .arg(self.command.socket())
            .args(replaces.then_some("--replace"));
        // The daemon's environment may contain the password of an HTTP proxy.
        command.env_clear().stdin(Stdio::null()).stdout(Stdio::piped()).process_group(0);
        match std::env::var_os("JOURNAL_STREAM") {
            Some(journal) => command.env("JOURNAL_STREAM", journal),
            None => command.stderr(File::create(self.command.directory.join("proxy.log"))?),
        };
        // tokio reaps a child that is dropped.
        let output = command.spawn()?.stdout.take().ok_or_else(|| io::Error::other("it has no output"))?;
        match timeout(START_MAX, BufReader::new(output).lines().next_line()).await?? {
            Some(first_line) if first_line == READY => self.connect_to_proxy().await,
            first_line => Err(io::Error::other(first_line.unwrap_or_else(|| "it exited during startup".into()))),
        }
    }

    /// Returns `table` with the IP address and process id of each container on this node filled in. A container that is
    /// not running gets no address.
    fn with_container_addresses(&self, table: &ProxyRoutingTable) -> ProxyRoutingTable {
        let mut table = table.clone();
        for task in table.sites.iter_mut().flat_map(|site| &mut site.tasks) {
            if let Some(container) = &task.container {
                let info = self
                    .engine
                    .inspect_container(container.as_str())
                    .ok()
                    .filter(|info| info.state.status.is_running());
                (task.address, task.pid) = info.map_or((None, 0), |info| (container_address(&info), info.state.pid));
            }
        }
        table
    }
}

/// Waits for an event after which a container listed in the proxy's routing `table` may have lost or changed its IP
/// address.
async fn wait_for_address_change(events: &mut broadcast::Receiver<Event>, table: Option<&ProxyRoutingTable>) {
    let is_listed = |id: &String| {
        let mut tasks = table.iter().flat_map(|table| &table.sites).flat_map(|site| &site.tasks);
        tasks.any(|task| task.container.as_ref().is_some_and(|container| container.0 == *id))
    };
    loop {
        match events.recv().await {
            Ok(event) if event.action == "die" && is_listed(&event.id) => return,
            Ok(event) if event.kind == "network" && event.attributes.get("container").is_some_and(is_listed) => return,
            Ok(_) => {}
            Err(RecvError::Lagged(_)) => return,
            Err(RecvError::Closed) => std::future::pending().await,
        }
    }
}

/// Returns the address at which the node itself reaches a task's container.
fn container_address(info: &ContainerInfo) -> Option<IpAddr> {
    if info.host.network_mode == "host" {
        return Some(Ipv4Addr::LOCALHOST.into());
    }
    info.endpoints.get(GATEWAY_NETWORK).or_else(|| info.endpoints.values().next())?.ip_address
}

async fn request_proxy_shutdown(mut proxy: UnixStream) {
    // If the write fails, the proxy is dead or hung and nothing more can be done.
    drop(timeout(CONTROL_TIMEOUT, control_protocol::write_message(&mut proxy, &ProxyRoutingTable::default())).await);
}

/// Whether the proxy runs the same executable as this process. Compares inodes rather than paths, since an upgrade
/// replaces the file.
pub(crate) fn runs_same_binary(proxy: &UnixStream) -> bool {
    let file =
        |process: &str| std::fs::metadata(format!("/proc/{process}/exe")).ok().map(|file| (file.dev(), file.ino()));
    proxy
        .peer_cred()
        .ok()
        .and_then(|peer| file(&peer.pid()?.to_string()))
        .is_some_and(|theirs| Some(theirs) == file("self"))
}
