//! Restores containers when the engine starts: resumes monitoring running ones, records exits that happened while the
//! daemon was down, and preserves containers whose records are unreadable.

use super::{Containers, monitor, unreadable};
use crate::container::exec::probe_of;
use crate::container::launcher::joined_containers;
use crate::container::registry::Container;
use crate::container::{record, shim};
use crate::directories::subdirectories;
use crate::id::is_id;
use crate::state_file::Unreadable;
use crate::sys::process;
use futures_util::future::join_all;
use skep_model::container::{ContainerInfo, ContainerStatus, Health, HealthStatus, RestartMode};
use skep_model::id::ContainerId;
use skep_model::shim::Started;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// How long engine startup waits for the removal of `--rm` containers that exited while the daemon was down.
const REMOVALS_TIMEOUT: Duration = Duration::from_secs(5);

impl Containers {
    /// Loads all containers from disk.
    ///
    /// # Errors
    /// The directory could not be listed completely, so containers may be missing.
    pub(crate) async fn load(self: &Arc<Self>) -> std::io::Result<()> {
        let (names, complete) = subdirectories(&self.config.data_root.join("containers"));
        for id in names.into_iter().filter(|name| is_id(name)) {
            self.load_container(ContainerId(id)).await;
        }
        complete
    }

    async fn load_container(self: &Arc<Self>, id: ContainerId) {
        let dir = self.paths.container_dir(&id);
        let file = dir.join(record::RECORD);
        let mut info = match record::load(&dir) {
            Ok(Some(info)) if info.id == id => info,
            Ok(Some(other)) => {
                let why = format!("it is the record of container {:?}", other.id.0);
                return self.register_unreadable(&id, &Unreadable::new(&file, why, Vec::new()));
            }
            // An interrupted `create`, which was never acknowledged to a client.
            Ok(None) if unreadable::is_interrupted_create(&dir, &self.paths.overlay_dir(&id)) => return,
            Ok(None) => return self.register_unreadable(&id, &Unreadable::new(&file, "it is missing", Vec::new())),
            Err(error) => return self.register_unreadable(&id, &error),
        };
        if self.relocate(&mut info)
            && let Err(error) = record::save(&dir, &info, true)
        {
            tracing::warn!(%id, %error, "cannot record the paths of a container in the moved data root");
        }
        match shim::read_started(&self.paths.run_dir(&id)) {
            Ok(started) => {
                let container = Container::new(info, Vec::new());
                self.registry.insert(container.clone());
                self.adopt(&container, started).await;
            }
            Err(error) => {
                // Whether it runs is unknown until that file can be read again.
                let bytes = serde_json::to_vec(&info).unwrap_or_default();
                self.register_unreadable(&id, &Unreadable { bytes, ..error });
            }
        }
    }

    /// Resumes monitoring a container that a previous daemon started, if its shim is alive. Otherwise records the
    /// container's exit.
    async fn adopt(self: &Arc<Self>, container: &Arc<Container>, started: Option<Started>) {
        let info = container.info();
        let run_dir = self.paths.run_dir(&info.id);
        let alive = started.as_ref().is_some_and(|s| process::is_alive(s.shim_pid, s.shim_start_ticks));
        // A shim may stay alive briefly after writing the exit record, to flush the last output.
        let record = shim::read_exit(&run_dir);
        match started {
            Some(started) if alive && record.is_none() => self.adopt_running(container, started).await,
            started => {
                let claims_to_run = info.state.status.is_running() || info.state.status == ContainerStatus::Removing;
                if !claims_to_run && started.is_none() {
                    return;
                }
                if let Some(started) = started.as_ref().filter(|_| alive) {
                    container.lock().await.last_shim = Some((started.shim_pid, started.shim_start_ticks));
                }
                if let Some(started) = started {
                    process::kill(started.pid, started.pid_start_ticks);
                }
                let exit = match record {
                    Some(record) => record,
                    None => self.clean_up_after_lost_shim(&info).await,
                };
                self.record_exit(container, &exit, false).await;
            }
        }
    }

    async fn adopt_running(self: &Arc<Self>, container: &Arc<Container>, started: Started) {
        let mut owned = container.lock().await;
        owned.last_shim = Some((started.shim_pid, started.shim_start_ticks));
        owned.running = Some(started.clone());
        self.recover_unrecorded_start(container, &started);
        let health = probe_of(&container.info().config);
        let paused = container.info().state.status == ContainerStatus::Paused;
        let info = container.change(|info| {
            info.state.status = if paused { ContainerStatus::Paused } else { ContainerStatus::Running };
            info.state.pid = started.pid;
            info.state.started_at = started.at;
            // The clients of these execs were lost with the previous daemon.
            info.exec_ids.clear();
            if health.is_some() && info.state.health.is_none() {
                info.state.health = Some(Health { status: HealthStatus::Starting, ..Health::default() });
            }
        });
        self.networks.adopt_endpoints(&info);
        self.watch_process(container.clone(), started);
        self.execs.watch_health(container, &owned.run_ended);
        self.watch_memory(container, &owned.run_ended);
    }

    /// At engine startup, removes exited `--rm` containers and starts those whose restart policy requires it. The
    /// starts wait for volume plugins, whose readiness the caller signals by cancelling `plugins_ready`.
    pub(crate) async fn apply_policies(self: &Arc<Self>, plugins_ready: CancellationToken) {
        let mut removals = Vec::new();
        let mut starts = Vec::new();
        for container in self.registry.all() {
            let info = container.info();
            if info.state.status.is_running() || info.unreadable.is_some() || !info.plugin.is_empty() {
                continue;
            }
            if info.host.auto_remove {
                let this = self.clone();
                removals.push(self.tasks.finish(async move { this.remove_after_exit(&container).await }));
            } else if wants_start(&info) && !self.is_host_shutting_down() {
                starts.push(info);
            }
        }
        self.start_in_order(starts, &plugins_ready);
        // An unresponsive plugin must block only its own volumes, not the API.
        let _ = tokio::time::timeout(REMOVALS_TIMEOUT, join_all(removals)).await;
    }

    /// Starts containers concurrently, each after the containers whose namespaces it joins. The waits cannot form a
    /// cycle, because a container can only join one that was created before it.
    fn start_in_order(self: &Arc<Self>, starts: Vec<Arc<ContainerInfo>>, plugins_ready: &CancellationToken) {
        let attempted: BTreeMap<&str, CancellationToken> =
            starts.iter().map(|info| (info.id.as_str(), CancellationToken::new())).collect();
        for info in &starts {
            let joined = joined_containers(info).filter_map(|id| attempted.get(id));
            let awaited: Vec<CancellationToken> = joined.chain([plugins_ready]).cloned().collect();
            let this = self.clone();
            let done = attempted[info.id.as_str()].clone().drop_guard();
            let info = info.clone();
            self.tasks.watch(async move {
                join_all(awaited.iter().map(CancellationToken::cancelled)).await;
                this.networks.wait_for_swarm_networks(&info).await;
                let tasks = this.tasks.clone();
                tasks.finish(async move {
                    this.start_by_policy(&info.id).await;
                    drop(done);
                });
            });
        }
    }

    async fn start_by_policy(self: Arc<Self>, id: &ContainerId) {
        if let Err(error) = self.start(&id.0).await {
            tracing::warn!(%id, %error, "cannot start container at engine start");
        }
    }
}

fn wants_start(info: &ContainerInfo) -> bool {
    if info.state.status == ContainerStatus::Created {
        return false;
    }
    match info.host.restart_policy.mode {
        RestartMode::Always => true,
        RestartMode::No | RestartMode::UnlessStopped | RestartMode::OnFailure => {
            monitor::wants_restart(info, info.state.exit_code)
        }
    }
}
