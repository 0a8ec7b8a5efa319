//! Runs additional processes (execs) inside a running container.

mod health;

use crate::container::attach::{bridge, resize_process};
use crate::container::channels::{PendingAttach, channels};
use crate::container::registry::{Container, Snapshot};
use crate::container::shim::{self, StartOutcome};
use crate::container::spec::{self, confinement};
use crate::container::{AttachOptions, Attached, Launcher, Registry, user};
use crate::directories::remove_leftovers;
use crate::events::Events;
use crate::id::new_id;
use crate::mutex::lock;
use crate::paths::Paths;
use crate::shared::Shared;
use crate::sys::kernel::Kernel;
use crate::tasks::Tasks;
pub(super) use health::probe_of;
use skep_model::container::{ContainerInfo, ContainerStatus, ExecConfig, ExecInfo};
use skep_model::id::ContainerId;
use skep_model::shim::{ExitRecord, ShimConfig, ShimTarget};
use skep_model::{Error, Result};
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
        lock(&self.by_id).get(id).cloned().ok_or_else(|| Error::not_found(format!("No such exec instance: {id}")))
    }

    fn change(&self, id: &str, edit: impl FnOnce(&mut ExecInfo)) {
        if let Some(info) = lock(&self.by_id).get_mut(id) {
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

    /// Marks an exec as finished. The most recent ones are kept so that clients can read their exit codes.
    fn mark_finished(&self, id: &str) {
        let mut ended = lock(&self.ended);
        ended.push_back(id.to_owned());
        if ended.len() > FINISHED_EXECS_MAX
            && let Some(oldest) = ended.pop_front()
        {
            lock(&self.by_id).remove(&oldest);
        }
    }
}

/// Runs execs and health probes.
pub(crate) struct Execs {
    table: ExecTable,
    registry: Arc<Registry>,
    launcher: Arc<Launcher>,
    kernel: Arc<Kernel>,
    paths: Arc<Paths>,
    events: Arc<Events>,
    tasks: Arc<Tasks>,
}

impl Execs {
    pub(crate) fn new(shared: &Shared, registry: Arc<Registry>, launcher: Arc<Launcher>) -> Self {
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
        let info = require_running(&container)?;
        if config.cmd.is_empty() {
            return Err(Error::invalid("No exec command specified"));
        }
        let id = new_id();
        let line = config.cmd.join(" ");
        let exec = ExecInfo {
            id: id.clone(),
            container_id: info.id.clone(),
            config,
            running: false,
            exit_code: None,
            pid: 0,
            can_remove: false,
        };
        lock(&self.table.by_id).insert(id.clone(), exec);
        let info = container.change(|info| info.exec_ids.push(id.clone()));
        self.events.emit_container(&info, &format!("exec_create: {line}"), &[("execID", &id)]);
        Ok(id)
    }

    pub(crate) fn inspect(&self, id: &str) -> Result<ExecInfo> {
        self.table.find(id)
    }

    pub(crate) async fn start(
        self: &Arc<Self>,
        id: &str,
        detach: bool,
        console_size: (u16, u16),
    ) -> Result<Option<Attached>> {
        let exec = self.table.find(id)?;
        let container = self.registry.find(&exec.container_id.0)?;
        let info = require_running(&container)?;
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
        let (attached, pending) = channels(tty, options);
        self.events.emit_container(&info, &format!("exec_start: {}", exec.config.cmd.join(" ")), &[("execID", id)]);
        self.table.change(id, |exec| exec.running = true);
        let client = if detach { None } else { Some((pending, options)) };
        let size = if console_size == (0, 0) { exec.config.console_size } else { console_size };
        if let Err(failure) = self.spawn_exec(&container, &info, &exec, client, size).await {
            self.exec_ended(&container, id, failure.exit_code);
            return Err(Error::new(failure_kind(failure.exit_code), failure.error));
        }
        Ok((!detach).then_some(attached))
    }

    /// Starts an exec's shim and spawns a task that waits for its exit.
    async fn spawn_exec(
        self: &Arc<Self>,
        container: &Arc<Container>,
        info: &Arc<ContainerInfo>,
        exec: &ExecInfo,
        client: Option<(PendingAttach, AttachOptions)>,
        console_size: (u16, u16),
    ) -> Result<(), ExitRecord> {
        let run_dir = self.paths.exec_run_dir(&info.id, &exec.id);
        // Clients ask for the exit code as soon as the output ends, so delay the end until it is recorded.
        let hold = client.as_ref().map(|(pending, _)| pending.hold());
        let outcome = self.try_exec(info, exec, client, console_size, &run_dir).await;
        let started = match outcome {
            Ok(StartOutcome::Started(started)) => started,
            Ok(StartOutcome::Failed(record)) => {
                remove_leftovers(&run_dir);
                return Err(record);
            }
            Err(error) => {
                remove_leftovers(&run_dir);
                return Err(ExitRecord {
                    exit_code: 126,
                    started: false,
                    error: error.message,
                    ..shim::lost_exit_record()
                });
            }
        };
        self.table.change(&exec.id, |exec| exec.pid = started.pid);
        let execs = self.clone();
        let container = container.clone();
        let id = exec.id.clone();
        self.tasks.watch(async move {
            let record = shim::wait_exit(&run_dir, &started).await.unwrap_or_else(shim::lost_exit_record);
            execs.exec_ended(&container, &id, record.exit_code);
            drop(hold);
            remove_leftovers(&run_dir);
        });
        Ok(())
    }

    async fn try_exec(
        self: &Arc<Self>,
        info: &ContainerInfo,
        exec: &ExecInfo,
        client: Option<(PendingAttach, AttachOptions)>,
        console_size: (u16, u16),
        run_dir: &Path,
    ) -> Result<StartOutcome> {
        std::fs::create_dir_all(run_dir)?;
        let tree = shim::open_root(&self.paths.run_dir(&info.id), info)?;
        // An image need not have these files; numeric IDs work without them.
        let passwd = tree.read_text("etc/passwd").unwrap_or_default();
        let group = tree.read_text("etc/group").unwrap_or_default();
        let wanted = if exec.config.user.is_empty() { &info.config.user } else { &exec.config.user };
        let user = user::resolve(wanted, &info.host.group_add, &passwd, &group)?;
        let process = spec::exec_process(info, &exec.config, &user, &info.config.hostname, &self.kernel)?;
        shim::write_json(&run_dir.join("process.json"), &process)?;
        let confinement = confinement::of_exec(&info.host, exec.config.privileged, &self.kernel)?;
        let config = ShimConfig {
            container_id: info.id.0.clone(),
            target: ShimTarget::Exec { container_root: self.paths.run_dir(&info.id) },
            runtime_root: self.paths.runtime_root(),
            terminal: exec.config.tty,
            console_size,
            open_stdin: exec.config.attach_stdin,
            stdin_once: true,
            log: None,
            rootfs: None,
            images: Vec::new(),
            subpaths: Vec::new(),
            joined: Vec::new(),
            users: self.launcher.shim_users(info)?,
            new_network_namespace: false,
            init: false,
            shared_process_namespace: false,
            shared_mounts: Vec::new(),
            network_sysctls: BTreeMap::new(),
            capabilities: confinement.capabilities,
            seccomp: self.launcher.seccomp_profile(confinement.seccomp.as_ref())?,
            apparmor_profile: self.launcher.apparmor_profile(info).await?,
        };
        let starting = self.launcher.spawn(run_dir, &config).await?;
        if let Some((pending, options)) = client {
            let stream = shim::attach(run_dir, options.stdin, options.stdout, options.stderr).await?;
            tokio::spawn(bridge(stream, pending));
        }
        starting.start_process(run_dir).await
    }

    fn exec_ended(&self, container: &Container, id: &str, exit_code: i32) {
        self.table.change(id, |exec| {
            exec.running = false;
            exec.exit_code = Some(exit_code);
            exec.pid = 0;
            exec.can_remove = true;
        });
        self.table.mark_finished(id);
        let info = container.change(|info| info.exec_ids.retain(|known| known != id));
        self.events.emit_container(&info, "exec_die", &[("execID", id), ("exitCode", &exit_code.to_string())]);
    }

    pub(crate) async fn resize(&self, id: &str, height: u16, width: u16) -> Result<()> {
        // The response to the start request is sent before the process exists. Docker's client resizes right after it,
        // and retries for only 50 ms.
        let exec = self.table.wait_for_start(id, RESIZE_WAIT_MAX).await?;
        if !exec.running {
            return Err(Error::conflict(format!("exec {id} is not running")));
        }
        resize_process(&self.paths.exec_run_dir(&exec.container_id, id), height, width).await
    }

    /// Drops a container's execs that never started. Called when the container exits.
    pub(crate) fn forget_execs(&self, container: &ContainerId) {
        lock(&self.table.by_id)
            .retain(|_, exec| exec.container_id != *container || exec.running || exec.exit_code.is_some());
    }

    /// Runs a health probe command and returns its exit code. Output is appended to `output` as it arrives, so it is
    /// available even after a timeout.
    pub(crate) async fn exec_probe(
        self: &Arc<Self>,
        container: &Arc<Container>,
        cmd: Vec<String>,
        output: &Mutex<Vec<u8>>,
        output_max: usize,
    ) -> Result<i32> {
        let config = ExecConfig { cmd, attach_stdout: true, attach_stderr: true, ..ExecConfig::default() };
        let id = self.create(&container.info().id.0, config)?;
        let guard = ProbeGuard { execs: self.clone(), id: id.clone() };
        let mut attached = match self.start(&id, false, (0, 0)).await {
            Ok(Some(attached)) => attached,
            Ok(None) => return Err(Error::internal("probe without output")),
            Err(error) => return Err(error),
        };
        while let Some(chunk) = attached.output.recv().await {
            let mut output = lock(output);
            let room = output_max.saturating_sub(output.len());
            output.extend_from_slice(&chunk.data[..chunk.data.len().min(room)]);
        }
        // The output ends a moment before the exit is known.
        let mut snapshots = container.subscribe();
        let ended = |s: &Snapshot| !s.info.exec_ids.contains(&id);
        // Fails only if the container is gone, which also ends the exec.
        let _ = snapshots.wait_for(ended).await;
        drop(guard);
        Ok(self.table.find(&id)?.exit_code.unwrap_or(-1))
    }
}

/// Guard that kills a health probe's process if the probe is cancelled.
struct ProbeGuard {
    execs: Arc<Execs>,
    id: String,
}

impl Drop for ProbeGuard {
    fn drop(&mut self) {
        if let Ok(exec) = self.execs.table.find(&self.id)
            && exec.running
            && let Ok(Some(started)) = shim::read_started(&self.execs.paths.exec_run_dir(&exec.container_id, &self.id))
        {
            crate::sys::process::kill(started.pid, started.pid_start_ticks);
        }
    }
}

fn require_running(container: &Container) -> Result<Arc<ContainerInfo>> {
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

fn failure_kind(exit_code: i32) -> skep_model::ErrorKind {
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
            lock(&table.by_id).insert("e".into(), ExecInfo::default());
            let mut waiting = std::pin::pin!(table.wait_for_start("e", Duration::from_secs(3600)));
            assert!(futures_util::poll!(&mut waiting).is_pending());
            table.change("e", |exec| exec.running = true);
            assert!(futures_util::poll!(&mut waiting).is_pending());
            table.change("e", outcome);
            assert!(futures_util::poll!(&mut waiting).is_ready());
        }
    }
}
