//! Reads JSON objects from the restricted API of other nodes.

use crate::node_forwarding;
use crate::version::API_VERSION;
use futures_util::StreamExt;
use http::StatusCode;
use http_body_util::{BodyExt, Limited};
use serde_json::{Value, json};
use skep_manager::ControlApi;
use skep_model::node::Node;
use skep_model::{Error, Result};
use std::time::Duration;

/// Timeout for each node's response.
const NODE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of nodes queried concurrently.
const CONCURRENT_NODES_MAX: usize = 16;
const RESPONSE_BYTES_MAX: usize = 8 << 20;

/// Sends a GET request for `path` to every node. Returns the responses, each with its node's ID and hostname, in the
/// order in which the manager lists the nodes.
pub(super) async fn get_json_from_all_nodes(control: &ControlApi, path: &str) -> Vec<Value> {
    let asked = control.nodes().into_iter().map(|node| {
        let control = control.clone();
        async move {
            let queried = get_json_from_node(&control, &node, path, NODE_TIMEOUT).await;
            let mut facts = queried.unwrap_or_else(|error| json!({ "Error": error.message }));
            facts["ID"] = json!(node.id);
            facts["Hostname"] = json!(node.description.hostname);
            facts
        }
    });
    futures_util::stream::iter(asked).buffered(CONCURRENT_NODES_MAX).collect().await
}

pub(super) async fn get_json_from_node(
    control: &ControlApi,
    node: &Node,
    path: &str,
    limit: Duration,
) -> Result<Value> {
    let queried = tokio::time::timeout(limit, request_json(control, node, path)).await;
    queried.unwrap_or_else(|_| Err(Error::unavailable("it did not respond in time")))
}

async fn request_json(control: &ControlApi, node: &Node, path: &str) -> Result<Value> {
    let response = node_forwarding::http_get_from_node(control, &node.id, &format!("/v{API_VERSION}{path}")).await?;
    let status = response.status();
    let malformed = || Error::internal("its response is malformed");
    let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await.map_err(|_| malformed())?;
    let parsed: Value = serde_json::from_slice(&body.to_bytes()).map_err(|_| malformed())?;
    match (status, &parsed) {
        (StatusCode::OK, Value::Object(_)) => Ok(parsed),
        (StatusCode::OK, _) => Err(malformed()),
        _ => Err(Error::internal(parsed["message"].as_str().unwrap_or("it rejected the request").to_owned())),
    }
}
