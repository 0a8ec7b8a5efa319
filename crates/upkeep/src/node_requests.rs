//! Sends requests to nodes and adds the node's name to errors.

use axum::body::Body;
use http::Method;
use serde::de::DeserializeOwned;
use skep_manager::ControlApi;
use skep_model::feature_level::FeatureLevel;
use skep_model::id::NodeId;
use skep_model::{Error, Result};
use skep_operations::node_client::call_node_api;

const RESPONSE_BYTES_MAX: usize = 1 << 20;

pub(crate) fn node_hostname(control: &ControlApi, node: &NodeId) -> String {
    control.node(node.as_str()).map_or_else(|_| node.to_string(), |node| node.description.hostname.clone())
}

/// Returns whether a node has the API endpoints for volume sizes and multi-volume backups. Version 0.3 lacks them.
pub(crate) fn supports_multi_volume_backups(control: &ControlApi, node: &NodeId) -> bool {
    control.node(node.as_str()).is_ok_and(|node| node.feature_level() >= Some(FeatureLevel::VOLUME_COPIES))
}

pub(crate) async fn send_request(
    control: &ControlApi,
    node: &NodeId,
    method: Method,
    path: &str,
    body: Body,
) -> Result<Body> {
    Box::pin(call_node_api(control, node, method, path, body))
        .await
        .map_err(|error| prefix_error_with_node(control, node, error))
}

/// Sends a request to a node and discards the response body.
pub(crate) async fn send_ignoring_response_body(
    control: &ControlApi,
    node: &NodeId,
    method: Method,
    path: &str,
    body: Body,
) -> Result<()> {
    send_request(control, node, method, path, body).await.map(|_response| ())
}

/// Prefixes an error with the node's name, unless it already starts with it.
pub(crate) fn prefix_error_with_node(control: &ControlApi, node: &NodeId, error: Error) -> Error {
    let name = format!("node {}", node_hostname(control, node));
    if error.message.starts_with(&format!("{name} ")) { error } else { error.context(name) }
}

pub(crate) async fn read_json<T: DeserializeOwned>(response: Body) -> Result<T> {
    let unreadable = |reason: String| Error::unavailable(format!("cannot read the response of a node: {reason}"));
    let bytes =
        axum::body::to_bytes(response, RESPONSE_BYTES_MAX).await.map_err(|error| unreadable(error.to_string()))?;
    serde_json::from_slice(&bytes).map_err(|error| unreadable(error.to_string()))
}
