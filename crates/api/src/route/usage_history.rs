//! skep extension for the past usage of a service or node.

use crate::backend::ApiBackend;
use crate::error::{HandlerResult, ok_json};
use crate::extractors::{NameParam, QueryParams};
use axum::extract::State;
use skep_api_types::usage_history::{UsageHistory, UsagePeriod};
use skep_history::usage::{NODE_SUBJECT, Periods, UsageReport, collect_usage};
use skep_manager::ControlApi;
use skep_model::id::NodeId;
use skep_model::{Error, Timestamp};

const DEFAULT_SPAN_SECONDS: u64 = 3600;

pub(crate) async fn of_service(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    let service = control.service(&name)?;
    let nodes = Vec::from_iter(control.nodes().iter().map(|node| node.id.clone()));
    respond(&control, &nodes, service.id.as_str(), &query).await
}

pub(crate) async fn of_node(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    let node = control.node(&name)?.id.clone();
    respond(&control, &[node], NODE_SUBJECT, &query).await
}

async fn respond(control: &ControlApi, nodes: &[NodeId], subject: &str, query: &QueryParams) -> HandlerResult {
    let seconds = |at: Timestamp| u64::try_from(at.as_secs()).unwrap_or(0);
    let now = seconds(skep_os::now());
    let until = query.get_timestamp("until")?.map_or(now, seconds);
    let since = query.get_timestamp("since")?.map_or_else(|| until.saturating_sub(DEFAULT_SPAN_SECONDS), seconds);
    if since > until {
        return Err(Error::invalid("since is later than until, which is the present by default").into());
    }
    let periods = Periods::covering(since, until, now);
    let UsageReport { usage, failures } = collect_usage(control, nodes, subject, periods).await;
    let step_seconds = periods.step_seconds;
    let periods = usage.into_iter().map(|(period, usage)| UsagePeriod {
        start: period * step_seconds,
        processors: usage.cpu_seconds / step_seconds as f64,
        memory_bytes: usage.memory_bytes,
        disk_bytes: usage.disk_bytes,
        task_starts: usage.task_starts,
        requests: usage.requests,
        errors: usage.errors,
        response_seconds: usage.wait_seconds / usage.requests.max(1.0),
    });
    let warnings = failures.into_iter().map(|error| error.message).collect();
    ok_json(&UsageHistory { step_seconds, periods: periods.collect(), warnings })
}
