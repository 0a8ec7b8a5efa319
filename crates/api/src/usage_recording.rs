//! Reads this node's counters at fixed times, and stores the usage between them.

use crate::backend::{ApiBackend, LocalNodeState};
use crate::route::resource_usage_and_change_feed::{disk_used_bytes, read_host_usage};
use skep_engine::Engine;
use skep_engine::events::Event;
use skep_history::usage::{READING_INTERVAL, Reading, Recorder, TaskReading, Usage, UsageFiles};
use skep_model::Timestamp;
use skep_model::task::SERVICE_ID_LABEL;
use skep_recurring::LogLimiter;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::time::{Duration, Instant, SystemTime};
use tokio::runtime::Handle;
use tokio::sync::broadcast::{self, error::RecvError};
use tokio::task::spawn_blocking;

const MEMBERSHIP_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Records whenever the node is in a swarm.
pub async fn record_usage(backend: ApiBackend) -> Infallible {
    let mut since = Timestamp(0);
    loop {
        // A single host gets no subscriber, because `info` reports their number.
        if is_in_swarm(&backend) {
            record_until_leaving(&backend, since).await;
            since = skep_os::now();
        }
        tokio::time::sleep(MEMBERSHIP_POLL_INTERVAL).await;
    }
}

fn is_in_swarm(backend: &ApiBackend) -> bool {
    backend.swarm.status().state != LocalNodeState::Inactive
}

/// Also counts the tasks that have started `since` an earlier time.
async fn record_until_leaving(backend: &ApiBackend, since: Timestamp) {
    let (earlier, mut events) = backend.engine.events().subscribe(Some(since));
    let mut starts = Vec::from_iter(earlier.into_iter().filter_map(service_of_start));
    let mut at_seconds = skep_os::now().duration_since(Timestamp(0)).as_secs() + 1;
    let mut recorder = Recorder::default();
    let failures = LogLimiter::default();
    while is_in_swarm(backend) {
        if let Err(error) = record(backend, &mut recorder, at_seconds, starts).await
            && failures.record_failure(&error, Instant::now()).is_some()
        {
            tracing::warn!(%error, "cannot record the usage of a service, so its plots will have a gap");
        }
        let now = skep_os::now().duration_since(Timestamp(0));
        at_seconds = (now.as_secs() + 1).next_multiple_of(READING_INTERVAL.as_secs());
        starts = collect_starts(&mut events, Duration::from_secs(at_seconds) - now).await;
    }
}

/// Stores each reading at once, because the time before a crash is the one that people look at.
async fn record(backend: &ApiBackend, recorder: &mut Recorder, at_seconds: u64, starts: Vec<String>) -> io::Result<()> {
    let requests = backend.network.proxy_status().await.requests.into_values().collect();
    let engine = backend.engine.clone();
    let reading = spawn_blocking(move || read_counters(&engine)).await?;
    let leader = backend.swarm.manager_handle().ok().filter(|control| control.is_leader());
    let volume_bytes = leader.map(|control| control.volume_bytes_by_service()).unwrap_or_default();
    let used = recorder.observe(Reading { at_seconds, starts, requests, volume_bytes, ..reading });
    let files = UsageFiles::new(backend.engine.data_root());
    // A reading on the minute ends the minute before.
    spawn_blocking(move || store(&files, at_seconds - 1, &used)).await?
}

/// Waits for `span`, and returns the service's id for each task that has started meanwhile.
async fn collect_starts(events: &mut broadcast::Receiver<Event>, span: Duration) -> Vec<String> {
    let end = tokio::time::Instant::now() + span;
    let mut starts = Vec::new();
    while let Ok(received) = tokio::time::timeout_at(end, events.recv()).await {
        match received {
            Ok(event) => starts.extend(service_of_start(event)),
            Err(RecvError::Lagged(_)) => {}
            Err(RecvError::Closed) => std::future::pending().await,
        }
    }
    starts
}

fn service_of_start(mut event: Event) -> Option<String> {
    event.attributes.remove(SERVICE_ID_LABEL).filter(|_| event.kind == "container" && event.action == "start")
}

fn read_counters(engine: &Engine) -> Reading {
    let running = engine.list_containers().into_iter().filter(|info| info.state.pid != 0);
    let tasks = running.filter_map(|info| {
        let service = info.config.labels.get(SERVICE_ID_LABEL)?.clone();
        // It fails only for a container that has just been removed.
        let stats = Handle::current().block_on(engine.container_stats(info.id.as_str())).ok()?;
        let cpu_seconds = Duration::from_nanos(stats.cpu.total_ns).as_secs_f64();
        let memory_bytes = stats.memory.usage_bytes.saturating_sub(stats.memory.inactive_file_bytes);
        Some((info.id.to_string(), TaskReading { service, cpu_seconds, memory_bytes }))
    });
    let host = read_host_usage();
    Reading {
        cpu_seconds: host.busy_ticks as f64 / procfs::ticks_per_second() as f64,
        memory_bytes: host.used_bytes,
        disk_bytes: rustix::fs::statvfs(engine.data_root()).map_or(0, |disk| disk_used_bytes(&disk)),
        tasks: tasks.collect(),
        ..Reading::default()
    }
}

/// One subject's failure does not keep the others from being stored.
fn store(files: &UsageFiles, at_seconds: u64, used: &BTreeMap<String, Usage>) -> io::Result<()> {
    let mut outcome = files.remove_expired(SystemTime::now());
    for (subject, usage) in used {
        outcome = files.add(subject, at_seconds, usage).and(outcome);
    }
    outcome
}
