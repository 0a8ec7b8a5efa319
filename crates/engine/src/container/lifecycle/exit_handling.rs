//! Handles the exit of a container's process: records the exit, releases the network, and restarts or removes the
//! container if it is configured so.

use super::ContainerLifecycle;
use crate::container::index::{Container, LockedContainerState};
use crate::container::memory_storage;
use crate::container::shim_launcher::remove_run_dir;
use crate::container::{shim_client, state_file};
use crate::network::endpoint_config::clear_endpoint_runtime_fields;
use skep_model::container::{ContainerInfo, ContainerStatus, HealthStatus, RestartMode};
use skep_model::shim_protocol::{ExitRecord, ProcessStartRecord};
use skep_recurring::Backoff;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

const RESTART: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(60));
/// After running this long, a container's restart back-off is reset.
const STABLE_RUN: Duration = Duration::from_secs(10);

/// Whether the restart policy calls for a restart after this exit code.
pub(super) fn should_restart(info: &ContainerInfo, exit_code: i32) -> bool {
    let policy = &info.host.restart_policy;
    let within = policy.maximum_retry_count == 0 || info.restart_count < policy.maximum_retry_count;
    match policy.mode {
        RestartMode::No => false,
        RestartMode::Always | RestartMode::UnlessStopped => !info.manually_stopped,
        RestartMode::OnFailure => !info.manually_stopped && exit_code != 0 && within,
    }
}

/// Returns the delay before a container's next automatic restart. The delay doubles each time. It is reset if `ran`,
/// the duration of the container's last run, is at least `STABLE_RUN`.
fn next_restart_delay(backoff: &mut Option<Backoff>, ran: Duration) -> Duration {
    if ran >= STABLE_RUN {
        *backoff = None;
    }
    backoff.get_or_insert(RESTART).next_delay()
}

impl ContainerLifecycle {
    /// Spawns a task that waits for the container's process to exit and then handles the exit.
    pub(super) fn spawn_exit_watcher(self: &Arc<Self>, container: Arc<Container>, started: ProcessStartRecord) {
        self.shipper.start_shipping(&container);
        let this = self.clone();
        self.tasks.spawn_background(async move {
            let id = container.info().id.clone();
            let record = match shim_client::wait_for_exit(&this.paths.container_run_dir(&id), &started).await {
                Some(record) => record,
                None => this.clean_up_after_killed_shim(&container.info()).await,
            };
            // Exit handling must not be cancelled halfway, so daemon shutdown waits for it.
            let tasks = this.tasks.clone();
            tasks.spawn_task_delaying_shutdown(
                async move { this.handle_process_exit(container, started, record).await },
            );
        });
    }

    /// Kills the processes and removes the cgroups of a container whose shim was killed.
    pub(super) async fn clean_up_after_killed_shim(&self, info: &ContainerInfo) -> ExitRecord {
        let groups = self.paths.cgroup_path(info);
        let end = move || {
            let groups = skep_cgroup::CgroupDirs::from_cgroup_path(Path::new(&groups));
            groups.kill_all_processes(|| {});
            groups.remove();
        };
        if let Err(error) = tokio::task::spawn_blocking(end).await {
            tracing::error!(id = %info.id, %error, "cannot stop a container whose shim was killed");
        }
        shim_client::exit_record_for_dead_shim()
    }

    async fn handle_process_exit(
        self: Arc<Self>,
        container: Arc<Container>,
        started: ProcessStartRecord,
        exit: ExitRecord,
    ) {
        let mut owned = container.lock().await;
        if owned.running.as_ref() != Some(&started) {
            return;
        }
        owned.running = None;
        owned.run_ended.cancel();
        let ran = exit.at.duration_since(started.at);
        let restart = should_restart(&container.info(), exit.exit_code) && self.are_restarts_allowed();
        self.record_exit(&container, &exit, restart).await;
        let info = container.info();
        if restart {
            let backoff = next_restart_delay(&mut owned.backoff, ran);
            drop(owned);
            self.schedule_restart(container, backoff);
        } else if info.host.auto_remove {
            drop(owned);
            self.auto_remove_after_exit(&container).await;
        }
    }

    /// Handles the exit of a container's process: releases its networks and volumes, saves its state file, and emits
    /// events.
    pub(super) async fn record_exit(self: &Arc<Self>, container: &Container, exit: &ExitRecord, restart: bool) {
        let info = container.info();
        self.networks.disconnect_and_free_addresses(&info).await;
        // Clear the endpoints first, so that a client reacting to the event sees none.
        let info = container.update_info(|info| info.endpoints.values_mut().for_each(clear_endpoint_runtime_fields));
        self.execs.remove_unstarted_execs(&info.id);
        remove_run_dir(&self.paths.container_run_dir(&info.id));
        self.volumes.release_container_volumes(&info).await;
        if self.paths.is_in_memory(&info.id) {
            memory_storage::shrink_after_exit(Path::new(&info.upper_dir));
        }
        if !restart && info.host.restart_policy.mode == RestartMode::No {
            container.drop_injected_files();
        }
        tracing::debug!(
            container = %info.id.0,
            exit_code = exit.exit_code,
            oom_killed = exit.oom_killed,
            restart,
            "container exited"
        );
        let reports_oom = exit.oom_killed && !container.mark_oom_reported();
        let edit = |info: &mut ContainerInfo| {
            let state = &mut info.state;
            state.status = if restart { ContainerStatus::Restarting } else { ContainerStatus::Exited };
            state.pid = 0;
            state.exit_code = exit.exit_code;
            state.oom_killed = exit.oom_killed;
            state.error.clone_from(&exit.error);
            state.finished_at = exit.at;
            if let Some(health) = &mut state.health {
                health.status = HealthStatus::Unhealthy;
            }
            info.exec_ids.clear();
            info.ports.clear();
            info.sandbox_key.clear();
        };
        // Save before waking waiters, so that the exit is on disk when a `wait` returns.
        let mut after = (*info).clone();
        edit(&mut after);
        if let Err(error) = state_file::save_container_record(&self.paths.container_dir(&info.id), &after, false) {
            tracing::error!(id = %info.id, %error, "cannot record an exit");
        }
        // Readers wait for this closure, so whoever sees the events sees the new state, and the reverse.
        container.update_info_and_count_exit(|info| {
            edit(info);
            self.emit_exit_events(info, reports_oom);
        });
    }

    fn emit_exit_events(&self, info: &ContainerInfo, reports_oom: bool) {
        if reports_oom {
            self.events.emit_container_event(info, "oom", &[]);
        }
        let ran_s = info.state.finished_at.duration_since(info.state.started_at).as_secs().to_string();
        let code = info.state.exit_code.to_string();
        self.events.emit_container_event(info, "die", &[("exitCode", &code), ("execDuration", &ran_s)]);
        for point in info.mounts.iter().filter(|point| !point.name.is_empty()) {
            let attributes = [("container", info.id.0.as_str()), ("driver", &point.driver)];
            self.events.emit_object_event("volume", "unmount", &point.name, &attributes);
        }
    }

    fn are_restarts_allowed(&self) -> bool {
        !self.tasks.is_shutting_down() && !self.is_host_shutting_down()
    }

    fn schedule_restart(self: &Arc<Self>, container: Arc<Container>, backoff: Duration) {
        let this = self.clone();
        let cancelled = container.restart_cancellation_token();
        self.tasks.spawn_background(async move {
            tokio::select! {
                () = cancelled.cancelled() => {}
                () = tokio::time::sleep(backoff) => {
                    let tasks = this.tasks.clone();
                    tasks.spawn_task_delaying_shutdown(async move { this.restart_now(container).await });
                }
            }
        });
    }

    async fn restart_now(self: Arc<Self>, container: Arc<Container>) {
        let _volumes = self.lock_volumes_for_start(&container.info()).await;
        let mut owned: tokio::sync::OwnedMutexGuard<LockedContainerState> = container.lock().await;
        if container.info().state.status != ContainerStatus::Restarting || self.is_host_shutting_down() {
            return;
        }
        container.update_info(|info| info.restart_count += 1);
        let Err(error) = self.start_with_lock_held(&container, &mut owned).await else { return };
        let info = container.info();
        tracing::warn!(id = %info.id, %error, "restart failed");
        if should_restart(&info, info.state.exit_code.max(1)) && self.are_restarts_allowed() {
            let backoff = next_restart_delay(&mut owned.backoff, Duration::ZERO);
            container.update_info(|info| info.state.status = ContainerStatus::Restarting);
            drop(owned);
            self.schedule_restart(container, backoff);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::container::{HostConfig, RestartPolicy};

    fn check(mode: RestartMode, maximum: u32, count: u32, stopped: bool, exit_code: i32, expect: bool) {
        let info = ContainerInfo {
            host: HostConfig {
                restart_policy: RestartPolicy { mode, maximum_retry_count: maximum, unknown: Default::default() },
                ..Default::default()
            },
            restart_count: count,
            manually_stopped: stopped,
            ..Default::default()
        };
        assert_eq!(should_restart(&info, exit_code), expect);
    }

    #[test]
    fn policies_decide_about_restarts() {
        check(RestartMode::No, 0, 0, false, 1, false);
        check(RestartMode::Always, 0, 99, false, 0, true);
        check(RestartMode::Always, 0, 0, true, 0, false);
        check(RestartMode::OnFailure, 0, 50, false, 1, true);
        check(RestartMode::OnFailure, 3, 3, false, 1, false);
        check(RestartMode::OnFailure, 3, 0, false, 0, false);
    }

    #[test]
    fn backoff_doubles_and_resets_after_a_stable_run() {
        let short = Duration::from_secs(1);
        let mut backoff = None;
        let delays: Vec<_> = (0..12).map(|_| next_restart_delay(&mut backoff, short).as_millis()).collect();
        assert_eq!((delays[0], delays[1], delays[11]), (100, 200, 60_000));
        assert_eq!(next_restart_delay(&mut backoff, Duration::from_secs(11)), Duration::from_millis(100));
    }
}
