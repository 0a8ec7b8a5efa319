//! skep extension that reports each node's clock offset from this node and its certificate expiry, and the managers
//! that do not reach each other.

use crate::backend::ApiBackend;
use crate::error::{HandlerResult, ok_json};
use crate::node_forwarding;
use crate::version::API_VERSION;
use axum::extract::State;
use chrono::{DateTime, Utc};
use futures_util::StreamExt;
use http::header::DATE;
use serde_json::{Value, json};
use skep_manager::ControlApi;
use skep_model::node::{Node, NodeState};
use std::time::Duration;

pub(crate) const PATH: &str = "/skep/nodes/health";
/// Timeout for reading a node's clock. After it, the offset is reported as unknown.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of nodes queried concurrently.
const CONCURRENT_NODES_MAX: usize = 16;

pub(crate) async fn get_nodes_health(State(backend): State<ApiBackend>) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    let asked = control.nodes().into_iter().map(|node| {
        let control = control.clone();
        async move {
            let is_ready = node.status.state == NodeState::Ready;
            let ahead = if is_ready { clock_offset_seconds(&control, &node).await } else { None };
            node_health_json(&node, ahead)
        }
    });
    let nodes = futures_util::stream::iter(asked).buffered(CONCURRENT_NODES_MAX).collect::<Vec<Value>>();
    let (nodes, separated) = tokio::join!(nodes, control.find_separated_managers());
    ok_json(&json!({
        "Leader": control.require_swarm_has_leader().is_ok(), "Nodes": nodes, "SeparatedManagers": separated,
        "IpFamilyMismatches": control.find_ip_family_mismatches(),
    }))
}

fn node_health_json(node: &Node, ahead: Option<i64>) -> Value {
    let until = node.certificate.not_after;
    json!({
        "ID": node.id, "Hostname": node.description.hostname, "ClockAheadSeconds": ahead,
        "CertificateExpiry": (until.as_secs() > 0).then(|| until.to_rfc3339()),
    })
}

/// Returns a lower bound, in seconds, for the difference between the clock of `node` and the local clock. The result is
/// positive if `node` is ahead, negative if it is behind, and `None` if it does not respond.
async fn clock_offset_seconds(control: &ControlApi, node: &Node) -> Option<i64> {
    // Every response has a `Date` header, even a 404.
    let path = format!("/v{API_VERSION}{PATH}");
    let before = Utc::now();
    let response = tokio::time::timeout(NODE_TIMEOUT, node_forwarding::http_get_from_node(control, &node.id, &path))
        .await
        .ok()?
        .ok()?;
    let date = DateTime::parse_from_rfc2822(response.headers().get(DATE)?.to_str().ok()?).ok()?;
    Some(clock_offset_beyond_round_trip(before, date.into(), Utc::now()))
}

/// Returns the part of a clock difference, in seconds, that the request's round trip cannot explain.
///
/// `before` and `after` are the local times at which the request was sent and answered. `node_time` is the other node's
/// time, truncated to whole seconds. The result is 0 if it lies between the two, positive if it is later and negative
/// if it is earlier.
fn clock_offset_beyond_round_trip(before: DateTime<Utc>, node_time: DateTime<Utc>, after: DateTime<Utc>) -> i64 {
    let ahead = node_time - after;
    let behind = before - node_time - chrono::Duration::seconds(1);
    ahead.num_seconds().max(0) - behind.num_seconds().max(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_offset_excludes_the_round_trip_time() {
        let at = |millis: i64| DateTime::from_timestamp_millis(1_000_000_000 + millis).unwrap();
        let check = |node_time: i64, expect: i64| {
            assert_eq!(clock_offset_beyond_round_trip(at(500), at(node_time), at(2500)), expect, "{node_time}")
        };
        check(0, 0);
        check(2000, 0);
        check(10_000, 7);
        check(-10_000, -9);
    }
}
