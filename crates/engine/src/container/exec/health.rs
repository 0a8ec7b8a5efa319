//! Health probes of a running container.

use crate::container::ExecRunner;
use crate::container::index::Container;
use skep_model::container::{ContainerConfig, HealthProbe, HealthStatus};
use skep_model::stored::UnknownFields;
use skep_model::task::SERVICE_ID_LABEL;
use skep_os::lock_ignoring_poison;
use skep_os::now;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

const INTERVAL_DEFAULT: Duration = Duration::from_secs(30);
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(30);
const START_INTERVAL_DEFAULT: Duration = Duration::from_secs(5);
const RETRIES_DEFAULT: u32 = 3;
const LOG_MAX: usize = 5;
const OUTPUT_MAX: usize = 4096;
/// The exit code of a probe that timed out.
const EXIT_CODE_TIMEOUT: i32 = -1;

/// The command and timing of a container's health check, with defaults filled in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct HealthProbeSettings {
    command: Vec<String>,
    interval: Duration,
    timeout: Duration,
    start_period: Duration,
    start_interval: Duration,
    retries: u32,
}

/// Returns the container's health probe, or `None` if it has no health check.
pub(crate) fn health_probe_from_config(config: &ContainerConfig) -> Option<HealthProbeSettings> {
    let health = config.healthcheck.as_ref()?;
    let (kind, rest) = health.test.split_first()?;
    let command = match kind.as_str() {
        "CMD" => rest.to_vec(),
        "CMD-SHELL" => {
            let default = || vec!["/bin/sh".to_owned(), "-c".to_owned()];
            let mut shell = config.shell.clone().filter(|shell| !shell.is_empty()).unwrap_or_else(default);
            shell.push(rest.join(" "));
            shell
        }
        _ => return None,
    };
    let or = |value: Duration, default| if value.is_zero() { default } else { value };
    let interval = or(health.interval, INTERVAL_DEFAULT);
    // A rolling update waits for each task's first check. The extra checks before the first regular one cannot fail it.
    let checks_early = !health.start_interval.is_zero() && config.labels.contains_key(SERVICE_ID_LABEL);
    (!command.is_empty()).then(|| HealthProbeSettings {
        command,
        interval,
        timeout: or(health.timeout, TIMEOUT_DEFAULT),
        start_period: if checks_early { health.start_period.max(interval) } else { health.start_period },
        start_interval: or(health.start_interval, START_INTERVAL_DEFAULT),
        retries: if health.retries == 0 { RETRIES_DEFAULT } else { health.retries },
    })
}

/// Returns a container's new health status and its new count of consecutive failures after a probe. `streak` is the
/// count before the probe, `ok` is whether the probe succeeded, and `starting` is whether it ran within the start
/// period.
pub(crate) fn next_health_status(
    before: HealthStatus,
    streak: u32,
    ok: bool,
    starting: bool,
    retries: u32,
) -> (HealthStatus, u32) {
    match (ok, starting && before == HealthStatus::Starting) {
        (true, _) => (HealthStatus::Healthy, 0),
        // Failures do not count during the start period.
        (false, true) => (before, streak),
        (false, false) if streak + 1 >= retries => (HealthStatus::Unhealthy, streak + 1),
        (false, false) => (before, streak + 1),
    }
}

impl ExecRunner {
    /// Spawns a task that runs health probes until the container exits.
    pub(crate) fn spawn_health_checks(self: &Arc<Self>, container: &Arc<Container>, run_ended: &CancellationToken) {
        let Some(probe) = health_probe_from_config(&container.info().config) else { return };
        let execs = self.clone();
        let container = container.clone();
        let run_ended = run_ended.clone();
        self.tasks.spawn_background(async move {
            tokio::select! {
                () = run_ended.cancelled() => {}
                () = execs.run_health_probe_loop(&container, &probe) => {}
            }
        });
    }

    async fn run_health_probe_loop(self: &Arc<Self>, container: &Arc<Container>, probe: &HealthProbeSettings) {
        loop {
            let info = container.info();
            let starting = now().duration_since(info.state.started_at) < probe.start_period;
            let status = info.state.health.as_ref().map(|health| health.status);
            let early = starting && status == Some(HealthStatus::Starting);
            let pause = if early { probe.start_interval.min(probe.interval) } else { probe.interval };
            tokio::time::sleep(pause).await;
            if container.info().state.status != skep_model::container::ContainerStatus::Running {
                continue;
            }
            self.run_health_probe(container, probe).await;
        }
    }

    async fn run_health_probe(self: &Arc<Self>, container: &Arc<Container>, probe: &HealthProbeSettings) {
        let start = now();
        let said = Mutex::default();
        let run = self.run_probe_command(container, probe.command.clone(), &said, OUTPUT_MAX);
        let outcome = tokio::time::timeout(probe.timeout, run).await;
        let said = String::from_utf8_lossy(&lock_ignoring_poison(&said)).into_owned();
        let (exit_code, output) = match outcome {
            Ok(Ok(exit_code)) => (exit_code, said),
            Ok(Err(error)) => (EXIT_CODE_TIMEOUT, error.message),
            Err(_) => (EXIT_CODE_TIMEOUT, probe_timeout_message(probe.timeout, &said)),
        };
        if exit_code != 0 {
            // The output is left out, because it may hold secrets.
            tracing::debug!(container = %container.info().id.0, exit_code, "health check failed");
        }
        let starting = start.duration_since(container.info().state.started_at) < probe.start_period;
        let mut changed = None;
        let info = container.update_info(|info| {
            let Some(health) = &mut info.state.health else { return };
            let before = health.status;
            (health.status, health.failing_streak) =
                next_health_status(before, health.failing_streak, exit_code == 0, starting, probe.retries);
            health.log.push(HealthProbe { start, end: now(), exit_code, output, unknown: UnknownFields::NONE });
            if health.log.len() > LOG_MAX {
                health.log.remove(0);
            }
            changed = (before != health.status).then_some(health.status);
        });
        let word = match changed {
            Some(HealthStatus::Healthy) => "healthy",
            Some(HealthStatus::Unhealthy) => "unhealthy",
            Some(HealthStatus::Starting | HealthStatus::None) | None => return,
        };
        self.events.emit_container_event(&info, &format!("health_status: {word}"), &[]);
    }
}

/// Returns Docker's message for a timed-out probe, with the duration in Go's format.
fn probe_timeout_message(limit: Duration, said: &str) -> String {
    let limit = skep_units::duration::format_go_duration(limit.as_nanos().try_into().unwrap_or(i64::MAX));
    let text = format!("Health check exceeded timeout ({limit})");
    if said.is_empty() { text } else { format!("{text}: {said}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_probe_that_takes_too_long_keeps_what_it_said() {
        for (milliseconds, said, expect) in
            [(300, "one", "(300ms): one"), (1500, "", "(1.5s)"), (30_000, "", "(30s)"), (90_000, "", "(1m30s)")]
        {
            let expect = format!("Health check exceeded timeout {expect}");
            assert_eq!(probe_timeout_message(Duration::from_millis(milliseconds), said), expect);
        }
    }
    use skep_model::container::HealthConfig;

    #[test]
    fn a_start_interval_needs_no_start_period_in_a_task() {
        let start_period = |is_task: bool, start_interval: u64, start_period: u64| {
            let healthcheck = Some(HealthConfig {
                test: vec!["CMD".into(), "true".into()],
                start_interval: Duration::from_secs(start_interval),
                start_period: Duration::from_secs(start_period),
                ..Default::default()
            });
            let labels = is_task.then(|| (SERVICE_ID_LABEL.to_owned(), "t".to_owned())).into_iter().collect();
            let config = ContainerConfig { healthcheck, labels, ..Default::default() };
            health_probe_from_config(&config).unwrap().start_period.as_secs()
        };
        assert_eq!(start_period(true, 1, 0), 30);
        assert_eq!(start_period(true, 1, 120), 120);
        assert_eq!(start_period(true, 1, 2), 30);
        assert_eq!(start_period(true, 0, 0), 0);
        assert_eq!(start_period(false, 1, 0), 0);
    }

    #[test]
    fn probes_are_commands_or_shell_lines() {
        let probe = |test: &[&str]| {
            let test = test.iter().map(|&word| word.to_owned()).collect();
            let healthcheck = Some(HealthConfig { test, ..Default::default() });
            health_probe_from_config(&ContainerConfig { healthcheck, ..Default::default() })
        };
        assert_eq!(probe(&["CMD", "true"]).unwrap().command, ["true"]);
        assert_eq!(probe(&["CMD-SHELL", "exit 0"]).unwrap().command, ["/bin/sh", "-c", "exit 0"]);
        assert_eq!(probe(&["NONE"]), None);
        assert_eq!(probe(&[]), None);
    }

    #[test]
    fn failures_count_after_the_start_period_only() {
        use HealthStatus::{Healthy, Starting, Unhealthy};
        assert_eq!(next_health_status(Starting, 0, false, true, 3), (Starting, 0));
        assert_eq!(next_health_status(Starting, 0, true, true, 3), (Healthy, 0));
        assert_eq!(next_health_status(Starting, 1, false, false, 3), (Starting, 2));
        assert_eq!(next_health_status(Healthy, 2, false, false, 3), (Unhealthy, 3));
        assert_eq!(next_health_status(Healthy, 0, false, true, 1), (Unhealthy, 1));
    }
}
