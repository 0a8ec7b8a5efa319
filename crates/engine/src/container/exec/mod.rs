//! Runs additional processes (execs) inside a running container.

mod health;

use crate::container::attach::{relay_stdio, request_terminal_resize};
use crate::container::attach_channels::{PendingStdioClient, create_attach_channels};
use crate::container::index::{Container, ContainerStateSnapshot};
use crate::container::shim_client::{self, StartOutcome};
use crate::container::spec::{self, confinement};
use crate::container::{AttachOptions, AttachedStreams, ContainerIndex, ShimLauncher, user};
use crate::dir_cleanup::remove_dir_best_effort;
use crate::events::EventBus;
use crate::id::generate_id;
use crate::network::env_for_all_links;
use crate::paths::EnginePaths;
use crate::shared_engine_context::SharedEngineContext;
use crate::sys::kernel_features::KernelFeatures;
use crate::task_spawner::AsyncTaskSpawner;
pub(super) use health::health_probe_from_config;
use skep_model::container::{ContainerInfo, ContainerStatus, ExecConfig, ExecInfo};
use skep_model::id::ContainerId;
use skep_model::shim_protocol::{ExitRecord, ShimConfig, ShimProcessKind};
use skep_model::{Error, Result};
use skep_os::lock_ignoring_poison;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;

/// Maximum number of finished execs kept for inspection.
const FINISHED_EXECS_MAX: usize = 512;
/// How long a request to resize an exec's terminal waits for that exec to start, as in Docker.
const RESIZE_WAIT_MAX: Duration = Duration::from_secs(10);

/// The in-memory table of the execs created since the engine started.
#[derive(Debug, Default)]
struct ExecTable {
    by_id: Mutex<BTreeMap<String, ExecInfo>>,
    ended: Mutex<std::collections::VecDeque<String>>,
    /// Signals every change to an exec.
    changed: watch::Sender<()>,
}

impl ExecTable {
    fn find(&self, id: &str) -> Result<ExecInfo> {
        lock_ignoring_poison(&self.by_id)
            .get(id)
            .cloned()
            .ok_or_else(|| Error::not_found(format!("No such exec instance: {id}")))
    }

    fn update(&self, id: &str, edit: impl FnOnce(&mut ExecInfo)) {
        if let Some(info) = lock_ignoring_poison(&self.by_id).get_mut(id) {
            edit(info);
        }
        self.changed.send_replace(());
    }

    /// Waits until an exec's process has started or failed to start, or until `timeout`. Returns the exec in any case.
    async fn wait_for_start(&self, id: &str, timeout: Duration) -> Result<ExecInfo> {
        let mut changes = self.changed.subscribe();
        let is_starting = || self.find(id).is_ok_and(|exec| exec.pid == 0 && exec.exit_code.is_none());
        if tokio::time::timeout(timeout, changes.wait_for(|()| !is_starting())).await.is_err() {
            tracing::debug!(id, "an exec has not started in time");
        }
        self.find(id)
    }

    /// Marks an exec as finished. The most recently finished execs stay in the table, so that clients can read their
    /// exit codes.
    fn mark_finished(&self, id: &str) {
        let mut ended = lock_ignoring_poison(&self.ended);
        ended.push_back(id.to_owned());
        if ended.len() > FINISHED_EXECS_MAX
            && let Some(oldest) = ended.pop_front()
        {
            lock_ignoring_poison(&self.by_id).remove(&oldest);
        }
    }
}

/// Runs execs and health probes.
pub(crate) struct ExecRunner {
    table: ExecTable,
    registry: Arc<ContainerIndex>,
    launcher: Arc<ShimLauncher>,
    kernel: Arc<KernelFeatures>,
    paths: Arc<EnginePaths>,
    events: Arc<EventBus>,
    tasks: Arc<AsyncTaskSpawner>,
}

impl ExecRunner {
    pub(crate) fn new(
        shared: &SharedEngineContext,
        registry: Arc<ContainerIndex>,
        launcher: Arc<ShimLauncher>,
    ) -> Self {
        Self {
            table: ExecTable::default(),
            registry,
            launcher,
            kernel: shared.kernel.clone(),
            paths: shared.paths.clone(),
            events: shared.events.clone(),
            tasks: shared.tasks.clone(),
        }
    }

    pub(crate) fn create(&self, name: &str, config: ExecConfig) -> Result<String> {
        let container = self.registry.find(name)?;
        let info = require_running_container(&container)?;
        if config.cmd.is_empty() {
            return Err(Error::invalid("No exec command specified"));
        }
        if !config.user.is_empty() {
            self.resolve_user(&info, &config.user)?;
        }
        let id = generate_id();
        let line = format_command(&config.cmd);
        let exec =
            ExecInfo { id: id.clone(), container_id: info.id.clone(), config, running: false, exit_code: None, pid: 0 };
        lock_ignoring_poison(&self.table.by_id).insert(id.clone(), exec);
        let info = container.update_info(|info| info.exec_ids.push(id.clone()));
        self.events.emit_container_event(&info, &format!("exec_create: {line}"), &[("execID", &id)]);
        Ok(id)
    }

    pub(crate) fn inspect(&self, id: &str) -> Result<ExecInfo> {
        let exec = self.table.find(id)?;
        let gone = |_| Error::not_found(format!("No such exec instance: {id}"));
        self.registry.find(exec.container_id.as_str()).map_err(gone)?;
        Ok(exec)
    }

    fn resolve_user(&self, info: &ContainerInfo, name: &str) -> Result<user::ProcessUser> {
        let tree = shim_client::open_container_root_dir(&self.paths.container_run_dir(&info.id), info)?;
        let passwd = tree.read_passwd_or_group_file(&info.id.0, "etc/passwd");
        let group = tree.read_passwd_or_group_file(&info.id.0, "etc/group");
        user::resolve_user(name, &info.host.group_add, &passwd, &group)
    }

    pub(crate) async fn start(
        self: &Arc<Self>,
        id: &str,
        detach: bool,
        console_size: (u16, u16),
    ) -> Result<Option<AttachedStreams>> {
        let exec = self.table.find(id)?;
        let container = self.registry.find(&exec.container_id.0)?;
        let info = require_running_container(&container)?;
        if exec.exit_code.is_some() || exec.running {
            return Err(Error::conflict(format!("exec: '{id}' has already run")));
        }
        let ExecConfig { tty, attach_stdin, attach_stdout, attach_stderr, .. } = exec.config;
        let options = AttachOptions {
            stdin: attach_stdin && !detach,
            stdout: attach_stdout && !detach,
            stderr: attach_stderr && !detach,
            logs: false,
            stream: true,
        };
        let (attached, pending) = create_attach_channels(tty, options);
        self.events.emit_container_event(
            &info,
            &format!("exec_start: {}", format_command(&exec.config.cmd)),
            &[("execID", id)],
        );
        self.table.update(id, |exec| exec.running = true);
        let client = if detach { None } else { Some((pending, options)) };
        let size = if console_size == (0, 0) { exec.config.console_size } else { console_size };
        if let Err(failure) = self.spawn_exec(&container, &info, &exec, client, size).await {
            self.record_exec_exit(&container, id, failure.exit_code);
            return Err(Error::new(exit_code_to_error_kind(failure.exit_code), failure.error));
        }
        Ok((!detach).then_some(attached))
    }

    /// Gives an exec the exit code of a command that cannot be run, unless it has been started.
    pub(crate) fn record_refused_start(&self, id: &str) {
        self.table.update(id, |exec| {
            if !exec.running {
                exec.exit_code.get_or_insert(126);
            }
        });
    }

    /// Starts an exec's shim and spawns a task that waits for its exit.
    async fn spawn_exec(
        self: &Arc<Self>,
        container: &Arc<Container>,
        info: &Arc<ContainerInfo>,
        exec: &ExecInfo,
        client: Option<(PendingStdioClient, AttachOptions)>,
        console_size: (u16, u16),
    ) -> Result<(), ExitRecord> {
        let run_dir = self.paths.exec_run_dir(&info.id, &exec.id);
        // Clients ask for the exit code as soon as the output ends, so delay the end until it is recorded.
        let hold = client.as_ref().map(|(pending, _)| pending.clone_output_sender());
        let outcome = self.start_exec_process(info, exec, client, console_size, &run_dir).await;
        let started = match outcome {
            Ok(StartOutcome::Started(started)) => started,
            Ok(StartOutcome::Failed(record)) => {
                remove_dir_best_effort(&run_dir);
                return Err(record);
            }
            Err(error) => {
                remove_dir_best_effort(&run_dir);
                return Err(ExitRecord {
                    exit_code: 126,
                    started: false,
                    error: error.message,
                    ..shim_client::exit_record_for_dead_shim()
                });
            }
        };
        self.table.update(&exec.id, |exec| exec.pid = started.pid);
        let execs = self.clone();
        let container = container.clone();
        let id = exec.id.clone();
        self.tasks.spawn_background(async move {
            let record = shim_client::wait_for_exit(&run_dir, &started)
                .await
                .unwrap_or_else(shim_client::exit_record_for_dead_shim);
            execs.record_exec_exit(&container, &id, record.exit_code);
            drop(hold);
            remove_dir_best_effort(&run_dir);
        });
        Ok(())
    }

    async fn start_exec_process(
        self: &Arc<Self>,
        info: &ContainerInfo,
        exec: &ExecInfo,
        client: Option<(PendingStdioClient, AttachOptions)>,
        console_size: (u16, u16),
        run_dir: &Path,
    ) -> Result<StartOutcome> {
        std::fs::create_dir_all(run_dir)?;
        let wanted = if exec.config.user.is_empty() { &info.config.user } else { &exec.config.user };
        let user = self.resolve_user(info, wanted)?;
        let mut linked = info.clone();
        let variables = env_for_all_links(&|name| self.registry.find_container_info(name), info);
        linked.config.env.splice(..0, variables);
        let process = spec::oci_process_for_exec(&linked, &exec.config, &user, &info.config.hostname, &self.kernel)?;
        shim_client::write_json_atomically(&run_dir.join("process.json"), &process)?;
        let confinement = confinement::exec_caps_and_seccomp(&info.host, exec.config.privileged, &self.kernel)?;
        let config = ShimConfig {
            container_id: info.id.0.clone(),
            target: ShimProcessKind::Exec { container_root: self.paths.container_run_dir(&info.id) },
            runtime_root: self.paths.libcontainer_state_dir(),
            terminal: exec.config.tty,
            console_size,
            open_stdin: exec.config.attach_stdin,
            stdin_once: true,
            log: None,
            rootfs: None,
            images: Vec::new(),
            subpaths: Vec::new(),
            joined: Vec::new(),
            users: self.launcher.userns_config(info)?,
            new_network_namespace: false,
            init: false,
            shared_process_namespace: false,
            shared_mounts: Vec::new(),
            network_sysctls: BTreeMap::new(),
            capabilities: confinement.capabilities,
            seccomp: self.launcher.store_seccomp_profile(confinement.seccomp.as_ref())?,
            apparmor_profile: self.launcher.apparmor_profile(info).await?,
        };
        let starting = self.launcher.spawn(run_dir, &config).await?;
        if let Some((pending, options)) = client {
            let stream = shim_client::attach(run_dir, options.stdin, options.stdout, options.stderr).await?;
            tokio::spawn(relay_stdio(stream, pending));
        }
        starting.start_process(run_dir).await
    }

    fn record_exec_exit(&self, container: &Container, id: &str, exit_code: i32) {
        self.table.update(id, |exec| {
            exec.running = false;
            exec.exit_code = Some(exit_code);
        });
        self.table.mark_finished(id);
        let info = container.update_info(|info| info.exec_ids.retain(|known| known != id));
        self.events.emit_container_event(&info, "exec_die", &[("execID", id), ("exitCode", &exit_code.to_string())]);
    }

    pub(crate) async fn resize_terminal(&self, id: &str, height: u16, width: u16) -> Result<()> {
        // The response to the start request is sent before the process exists. Docker's client resizes right after it,
        // and retries for only 50 ms.
        let exec = self.table.wait_for_start(id, RESIZE_WAIT_MAX).await?;
        if !exec.running {
            return Err(Error::conflict(format!("exec {id} is not running")));
        }
        request_terminal_resize(&self.paths.exec_run_dir(&exec.container_id, id), height, width).await
    }

    /// Drops a container's execs that never started. Called when the container exits.
    pub(crate) fn remove_unstarted_execs(&self, container: &ContainerId) {
        lock_ignoring_poison(&self.table.by_id)
            .retain(|_, exec| exec.container_id != *container || exec.running || exec.exit_code.is_some());
    }

    /// Runs a health probe command and returns its exit code. Output is appended to `output` as it arrives, so it is
    /// available even after a timeout.
    pub(crate) async fn run_probe_command(
        self: &Arc<Self>,
        container: &Arc<Container>,
        cmd: Vec<String>,
        output: &Mutex<Vec<u8>>,
        output_max: usize,
    ) -> Result<i32> {
        let config = ExecConfig { cmd, attach_stdout: true, attach_stderr: true, ..ExecConfig::default() };
        let id = self.create(&container.info().id.0, config)?;
        let guard = KillProbeOnDrop { execs: self.clone(), id: id.clone() };
        let mut attached = match self.start(&id, false, (0, 0)).await {
            Ok(Some(attached)) => attached,
            Ok(None) => return Err(Error::internal("probe without output")),
            Err(error) => return Err(error),
        };
        while let Some(chunk) = attached.output.recv().await {
            let mut output = lock_ignoring_poison(output);
            let room = output_max.saturating_sub(output.len());
            output.extend_from_slice(&chunk.data[..chunk.data.len().min(room)]);
        }
        // The output ends a moment before the exit is known.
        let mut snapshots = container.subscribe();
        let ended = |s: &ContainerStateSnapshot| !s.info.exec_ids.contains(&id);
        // Fails only if the container is gone, which also ends the exec.
        let _ = snapshots.wait_for(ended).await;
        drop(guard);
        Ok(self.table.find(&id)?.exit_code.unwrap_or(-1))
    }
}

/// Guard that kills a health probe's process if the probe is cancelled.
struct KillProbeOnDrop {
    execs: Arc<ExecRunner>,
    id: String,
}

impl Drop for KillProbeOnDrop {
    fn drop(&mut self) {
        if let Ok(exec) = self.execs.table.find(&self.id)
            && exec.running
            && let Ok(Some(started)) =
                shim_client::read_start_record(&self.execs.paths.exec_run_dir(&exec.container_id, &self.id))
        {
            crate::sys::process::kill_unless_pid_reused(started.pid, started.pid_start_ticks);
        }
    }
}

/// Formats a command as Docker's events do, with a space after the program even if no argument follows.
fn format_command(words: &[String]) -> String {
    words.split_first().map(|(program, arguments)| format!("{program} {}", arguments.join(" "))).unwrap_or_default()
}

fn require_running_container(container: &Container) -> Result<Arc<ContainerInfo>> {
    let info = container.info();
    match info.state.status {
        ContainerStatus::Running => Ok(info),
        ContainerStatus::Paused => {
            Err(Error::conflict(format!("Container {} is paused, unpause the container before exec", info.id)))
        }
        ContainerStatus::Restarting => {
            Err(Error::conflict(format!("Container {} is restarting, wait until the container is running", info.id)))
        }
        _ => Err(Error::conflict(format!("Container {} is not running", info.id))),
    }
}

fn exit_code_to_error_kind(exit_code: i32) -> skep_model::ErrorKind {
    if matches!(exit_code, 126 | 127) {
        skep_model::ErrorKind::InvalidArgument
    } else {
        skep_model::ErrorKind::Internal
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_resize_waits_until_the_exec_has_started_or_failed() {
        let outcomes: [fn(&mut ExecInfo); 2] = [|exec| exec.pid = 7, |exec| exec.exit_code = Some(126)];
        for outcome in outcomes {
            let table = ExecTable::default();
            lock_ignoring_poison(&table.by_id).insert("e".into(), ExecInfo::default());
            let mut waiting = std::pin::pin!(table.wait_for_start("e", Duration::from_secs(3600)));
            assert!(futures_util::poll!(&mut waiting).is_pending());
            table.update("e", |exec| exec.running = true);
            assert!(futures_util::poll!(&mut waiting).is_pending());
            table.update("e", outcome);
            assert!(futures_util::poll!(&mut waiting).is_ready());
        }
    }
}
