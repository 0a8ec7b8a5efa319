//! Reports this node's load to the leader's autoscaler.

use crate::backend::ApiBackend;
use crate::error::{HandlerResult, ok_json};
use crate::extractors::QueryParams;
use crate::node_forwarding::{TASK_ID_LABEL, is_task_container};
use axum::extract::State;
use skep_engine::Engine;
use skep_model::Error;
use skep_model::autoscaling::{NodeLoad, SAMPLE_INTERVAL};
use skep_model::id::TaskId;
use std::collections::{BTreeMap, BTreeSet};
use tokio::runtime::Handle;

/// Responds after [`SAMPLE_INTERVAL`], or as soon as the proxy holds a request for a service that is not in the
/// comma-separated list `?known=`.
pub(crate) async fn report_load(State(backend): State<ApiBackend>, query: QueryParams) -> HandlerResult {
    let known: BTreeSet<String> = query.get("known").split(',').map(str::to_owned).collect();
    let _elapsed = tokio::time::timeout(SAMPLE_INTERVAL, backend.network.wait_for_held_request(&known)).await;
    let status = backend.network.proxy_status().await;
    let at = skep_os::now();
    let measured = tokio::task::spawn_blocking(move || cpu_time_by_task(&backend.engine)).await;
    let cpu_ns = measured.map_err(|error| Error::internal(error.to_string()))?;
    ok_json(&NodeLoad { at, cpu_ns, requests: status.load, awaited: status.awaited })
}

/// Blocks while it reads the cgroups. A container that has just stopped is left out.
fn cpu_time_by_task(engine: &Engine) -> BTreeMap<TaskId, u64> {
    let running = engine.list_containers().into_iter().filter(|info| info.state.pid != 0 && is_task_container(info));
    running
        .filter_map(|info| {
            let stats = Handle::current().block_on(engine.container_stats(info.id.as_str())).ok()?;
            Some((info.config.labels.get(TASK_ID_LABEL)?.as_str().into(), stats.cpu.total_ns))
        })
        .collect()
}
