//! skep extensions for live monitoring: the resource usage of nodes and tasks, and change notifications.

use super::node_queries::get_json_from_all_nodes;
use crate::backend::ApiBackend;
use crate::error::{HandlerResult, ok_json};
use crate::extractors::QueryParams;
use crate::node_forwarding::is_task_container;
use axum::body::Body;
use axum::extract::State;
use axum::response::IntoResponse;
use procfs::{CpuTime, Current, CurrentSI, KernelStats, Meminfo};
use serde_json::{Value, json};
use skep_model::container::ContainerInfo;
use skep_model::{Error, Result};
use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;
use tokio::runtime::Handle;

pub(crate) const LOAD_PATH: &str = "/skep/load";
/// The minimum interval between two notifications on the stream that tells clients of state changes. The maximum
/// interval is `KEEPALIVE_INTERVAL`.
const CHANGES_INTERVAL_MIN: Duration = Duration::from_millis(100);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// Reports resource usage. A manager reports on all nodes and their tasks; any other host reports on itself and all its
/// containers. CPU times and request counts are cumulative, so clients must sample twice to get rates.
pub(crate) async fn get_resource_usage(State(backend): State<ApiBackend>) -> HandlerResult {
    if let Ok(control) = backend.swarm.manager_handle() {
        return ok_json(&json!({"Nodes": get_json_from_all_nodes(&control, LOAD_PATH).await}));
    }
    let mut own = measure_resource_usage(&backend, |_| true).await?;
    own["ID"] = json!(backend.swarm.status().node_id);
    own["Hostname"] = json!(backend.system.borrow().hostname);
    ok_json(&json!({"Nodes": [own]}))
}

/// With `containers=0`, only the host is measured.
pub(crate) async fn local_resource_usage(State(backend): State<ApiBackend>, query: QueryParams) -> HandlerResult {
    let is_shown: fn(&ContainerInfo) -> bool =
        if query.get_bool_or("containers", true) { is_task_container } else { |_| false };
    ok_json(&measure_resource_usage(&backend, is_shown).await?)
}

async fn measure_resource_usage(backend: &ApiBackend, is_shown: fn(&ContainerInfo) -> bool) -> Result<Value> {
    let engine = backend.engine.clone();
    let read = move || {
        let container = |info: &ContainerInfo| {
            let stats = Handle::current().block_on(engine.container_stats(info.id.as_str())).ok()?;
            Some(json!({
                "ID": info.id, "Name": info.name, "TaskID": info.config.labels.get("com.docker.swarm.task.id"),
                "CPUNanoseconds": stats.cpu.total_ns, "MemoryLimit": stats.memory.limit_bytes,
                "Memory": stats.memory.usage_bytes.saturating_sub(stats.memory.inactive_file_bytes),
            }))
        };
        let running = engine.list_containers().into_iter().filter(|info| info.state.pid != 0 && is_shown(info));
        let containers: Vec<Value> = running.filter_map(|info| container(&info)).collect();
        let HostUsage { ticks, busy_ticks, total_bytes, used_bytes } = read_host_usage();
        let mut node =
            json!({"Ticks": ticks, "BusyTicks": busy_ticks, "Memory": used_bytes, "MemoryLimit": total_bytes});
        if let Ok(disk) = rustix::fs::statvfs(engine.images().root_dir()) {
            node["Disk"] = json!(disk_used_bytes(&disk));
            node["DiskLimit"] = json!(disk_used_bytes(&disk) + disk.f_bavail * disk.f_frsize);
            node["Inodes"] = json!(disk.f_files.saturating_sub(disk.f_ffree));
            node["InodeLimit"] = json!(disk.f_files);
        }
        node["Containers"] = containers.into();
        node["Seconds"] = json!(skep_os::now().0 as f64 / 1e9);
        node
    };
    let mut node = tokio::task::spawn_blocking(read).await.map_err(|error| Error::internal(error.to_string()))?;
    let requests = backend.network.proxy_status().await.requests.into_iter();
    let counts = |answers: [u64; 5]| json!({"All": answers.iter().sum::<u64>(), "Failed": answers[4]});
    node["Requests"] = requests.map(|(service, counted)| (service, counts(counted.answers))).collect();
    Ok(node)
}

pub(crate) fn disk_used_bytes(disk: &rustix::fs::StatVfs) -> u64 {
    disk.f_blocks.saturating_sub(disk.f_bfree) * disk.f_frsize
}

/// The host's CPU time in clock ticks, and its memory.
#[derive(Debug)]
pub(crate) struct HostUsage {
    ticks: u64,
    pub(crate) busy_ticks: u64,
    total_bytes: u64,
    pub(crate) used_bytes: u64,
}

/// Figures that cannot be read are 0.
pub(crate) fn read_host_usage() -> HostUsage {
    let (ticks, busy_ticks) = match KernelStats::current() {
        Ok(stats) => total_and_busy_ticks(&stats.total),
        Err(error) => {
            tracing::debug!(%error, "cannot read /proc/stat");
            (0, 0)
        }
    };
    let (total_bytes, used_bytes) = match Meminfo::current() {
        // The page cache counts as available.
        Ok(memory) => (memory.mem_total, memory.mem_total.saturating_sub(memory.mem_available.unwrap_or(0))),
        Err(error) => {
            tracing::debug!(%error, "cannot read /proc/meminfo");
            (0, 0)
        }
    };
    HostUsage { ticks, busy_ticks, total_bytes, used_bytes }
}

/// Returns the total and the busy CPU time in clock ticks. Waiting for I/O counts as idle. Guest time is not added,
/// because user time already includes it.
fn total_and_busy_ticks(cpu: &CpuTime) -> (u64, u64) {
    let interrupts = cpu.irq.unwrap_or(0) + cpu.softirq.unwrap_or(0);
    let busy = cpu.user + cpu.nice + cpu.system + interrupts + cpu.steal.unwrap_or(0);
    let idle = cpu.idle + cpu.iowait.unwrap_or(0);
    (busy + idle, busy)
}

/// Streams a line whenever the engine or swarm state changes, and empty lines as keep-alives. Unlike Docker's events,
/// this covers task changes.
pub(crate) async fn stream_change_notifications(State(backend): State<ApiBackend>) -> HandlerResult {
    let (_, events) = backend.engine.events().subscribe(None);
    let version = backend.swarm.manager_handle().ok().map(|control| control.watch_store_version());
    let lines = futures_util::stream::unfold((events, version), |(mut events, mut version)| async move {
        tokio::time::sleep(CHANGES_INTERVAL_MIN).await;
        let stored = async {
            match &mut version {
                Some(version) => version.changed().await,
                None => pending().await,
            }
        };
        let line = tokio::select! {
            changed = stored => changed.ok().map(|()| "changed\n")?,
            _ = events.recv() => "changed\n",
            () = tokio::time::sleep(KEEPALIVE_INTERVAL) => "\n",
        };
        Some((Ok::<_, Infallible>(line), (events.resubscribe(), version)))
    });
    Ok(Body::from_stream(lines).into_response())
}

#[cfg(test)]
mod tests {
    use super::*;
    use procfs::FromBufReadSI;

    #[test]
    fn waiting_for_a_disk_is_not_busy() {
        let text = "cpu  10 1 5 80 4 0 0 0 7 0\ncpu0 1 1 1 1\nctxt 1\nbtime 1\nprocesses 1\n";
        let stats = KernelStats::from_buf_read(text.as_bytes(), procfs::current_system_info()).unwrap();
        assert_eq!(total_and_busy_ticks(&stats.total), (100, 16));
    }

    #[test]
    fn this_host_uses_part_of_its_memory() {
        let usage = read_host_usage();
        assert!((1..usage.total_bytes).contains(&usage.used_bytes), "{usage:?}");
    }
}
