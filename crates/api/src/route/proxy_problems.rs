//! skep extension that asks the nodes' HTTPS proxies why a service's requests fail.

use super::node_queries::get_json_from_node;
use crate::backend::ApiBackend;
use crate::error::{HandlerResult, ok_json};
use crate::extractors::QueryParams;
use axum::extract::State;
use futures_util::StreamExt;
use serde::{Deserialize, Serialize};
use skep_alerts::outages::PROXY_IS_DOWN;
use skep_manager::{ControlApi, service_https_routes};
use skep_model::feature_level::FeatureLevel;
use skep_model::https_routing::{GatewayError, ProxyNotice};
use skep_model::node::NodeState;
use skep_model::service::Service;
use skep_model::{Error, Timestamp};
use std::time::Duration;

pub(crate) const NODE_PATH: &str = "/skep/https/problems";

const NODE_TIMEOUT: Duration = Duration::from_secs(3);
const CONCURRENT_NODES_MAX: usize = 32;
/// Maximum number of lines in a service's explanation.
const LINES_MAX: usize = 12;

/// Each text continues "the proxy on NODE".
#[derive(Serialize, Deserialize)]
struct NodeProblems {
    problems: Vec<String>,
}

/// Returns the problems of this node's proxy with the service that `?service=` names, for a manager.
pub(crate) async fn list_local_problems(State(backend): State<ApiBackend>, query: QueryParams) -> HandlerResult {
    let mut problems: Vec<_> =
        backend.network.proxy_failure().iter().map(|it| format!("is not running: {it}")).collect();
    let service = query.get("service");
    let mut status = backend.network.proxy_status().await;
    let errors = status.errors.remove(service).unwrap_or_default();
    problems.extend(errors.iter().map(describe_error));
    let is_explained = |status: u16| errors.iter().any(|error| error.status == status);
    for outage in status.outages.iter().filter(|outage| outage.service == service && !is_explained(outage.last_status))
    {
        let age = skep_units::duration::format_human_readable(outage.last_ago).to_lowercase();
        problems.push(format!("reports that {outage} {age} ago: see skep service logs {service}"));
    }
    status.notices.retain(|notice| notice.service.as_ref().is_none_or(|name| name == service));
    problems.extend(status.notices.iter().map(describe_notice));
    ok_json(&NodeProblems { problems })
}

pub(crate) async fn list_local_outages(State(backend): State<ApiBackend>) -> HandlerResult {
    if let Some(failure) = backend.network.proxy_failure() {
        return Err(Error::unavailable(format!("{PROXY_IS_DOWN}{failure}")).into());
    }
    ok_json(&backend.network.proxy_status().await.outages)
}

/// The age is computed on the node, whose clock may differ from the manager's.
fn describe_age(time: Timestamp) -> String {
    skep_units::duration::format_human_readable(skep_os::now().duration_since(time)).to_lowercase()
}

fn describe_notice(notice: &ProxyNotice) -> String {
    let ProxyNotice { action, cause, last_at, count, .. } = notice;
    format!("{action} ({count} in all, the last {} ago): {cause}", describe_age(*last_at))
}

fn describe_error(error: &GatewayError) -> String {
    let GatewayError { status, cause, last_at, count } = error;
    let age = describe_age(*last_at);
    let requests = if *count == 1 { "1 request".to_owned() } else { format!("{count} requests, the last") };
    format!("responded with {status} to {requests} {age} ago: {cause}")
}

/// Describes the proxies that are not running, and the recent 502, 503 and 504 responses for `service`.
pub(super) async fn explain_failed_requests(control: &ControlApi, service: &Service) -> Vec<String> {
    if service_https_routes(service).is_empty() {
        return Vec::new();
    }
    let mut nodes = control.nodes();
    nodes.retain(|node| {
        node.status.state == NodeState::Ready && node.feature_level() >= Some(FeatureLevel::ROUTE_SETTINGS)
    });
    let asked = nodes.into_iter().map(|node| {
        let control = control.clone();
        let path = format!("{NODE_PATH}?service={}", service.spec.name);
        async move {
            let problems = match get_json_from_node(&control, &node, &path, NODE_TIMEOUT).await {
                Ok(response) => NodeProblems::deserialize(response)
                    .map_or_else(|_| vec!["sent a malformed report".into()], |parsed| parsed.problems),
                Err(error) => vec![format!("cannot be asked: {}", error.message)],
            };
            problems.iter().map(|text| format!("the proxy on {} {text}", node.description.hostname)).collect::<Vec<_>>()
        }
    });
    let mut lines: Vec<String> = futures_util::stream::iter(asked).buffered(CONCURRENT_NODES_MAX).concat().await;
    if lines.len() > LINES_MAX {
        let more = lines.split_off(LINES_MAX).len();
        lines.push(format!("the proxies report {more} more problems"));
    }
    lines
}
