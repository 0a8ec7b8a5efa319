//! skep extension for the past usage of a service, stack or node.

use super::stack_events::require_stack;
use crate::backend::ApiBackend;
use crate::error::{HandlerResult, ok_json};
use crate::extractors::{NameParam, QueryParams};
use axum::extract::State;
use skep_api_types::usage_history::{RequestHistory, StackRequests, UsageHistory, UsagePeriod};
use skep_history::usage::{NODE_SUBJECT, Periods, UsageReport, collect_usage};
use skep_manager::{ControlApi, service_https_routes};
use skep_model::id::NodeId;
use skep_model::{Error, Timestamp};
use skep_settings::STACK_LABEL;
use std::collections::BTreeMap;

const DEFAULT_SPAN_SECONDS: u64 = 3600;

pub(crate) async fn of_service(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    let service = control.service(&name)?;
    respond(&control, &all_nodes(&control), vec![service.id.to_string()], &query).await
}

/// Includes the services that the stack no longer has.
pub(crate) async fn of_stack(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    require_stack(&control, &name)?;
    let mut services = control.services();
    services.retain(|service| service.spec.labels.get(STACK_LABEL) == Some(&name));
    let former = control.former_services(&name).into_iter().map(|service| service.id);
    let ids = services.iter().map(|service| service.id.clone()).chain(former).map(|id| id.to_string());
    respond(&control, &all_nodes(&control), ids.collect(), &query).await
}

/// Responds with the last day's requests of every stack that has a route.
pub(crate) async fn requests_of_stacks(State(backend): State<ApiBackend>) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    let mut services = control.services();
    services.retain(|service| !service_https_routes(service).is_empty());
    let stacks = services.iter().filter_map(|it| Some((it.id.to_string(), it.spec.labels.get(STACK_LABEL)?.clone())));
    let periods = Periods::last_day(seconds(skep_os::now()));
    let UsageReport { groups, failures } =
        collect_usage(&control, &all_nodes(&control), &stacks.collect(), periods).await;
    let stacks = groups.into_iter().map(|(stack, usage)| {
        let all = (periods.first..=periods.last).map(|period| usage.get(&period).copied().unwrap_or_default());
        let (requests, errors) = all.map(|usage| (usage.requests as u64, usage.errors as u64)).unzip();
        (stack, StackRequests { requests, errors })
    });
    ok_json(&RequestHistory {
        start: periods.first * periods.step_seconds,
        step_seconds: periods.step_seconds,
        stacks: stacks.collect(),
        warnings: failures.into_iter().map(|error| error.message).collect(),
    })
}

fn all_nodes(control: &ControlApi) -> Vec<NodeId> {
    control.nodes().iter().map(|node| node.id.clone()).collect()
}

fn seconds(at: Timestamp) -> u64 {
    u64::try_from(at.as_secs()).unwrap_or(0)
}

pub(crate) async fn of_node(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    let node = control.node(&name)?.id.clone();
    respond(&control, &[node], vec![NODE_SUBJECT.to_owned()], &query).await
}

/// Responds with the sum of the `subjects`.
async fn respond(control: &ControlApi, nodes: &[NodeId], subjects: Vec<String>, query: &QueryParams) -> HandlerResult {
    let now = seconds(skep_os::now());
    let until = query.get_timestamp("until")?.map_or(now, seconds);
    let since = query.get_timestamp("since")?.map_or_else(|| until.saturating_sub(DEFAULT_SPAN_SECONDS), seconds);
    if since > until {
        return Err(Error::invalid("since is later than until, which is the present by default").into());
    }
    let periods = Periods::covering(since, until, now);
    let in_one_group = BTreeMap::from_iter(subjects.into_iter().map(|subject| (subject, String::new())));
    let UsageReport { groups, failures } = collect_usage(control, nodes, &in_one_group, periods).await;
    let step_seconds = periods.step_seconds;
    let periods = groups.into_values().flatten().map(|(period, usage)| UsagePeriod {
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
