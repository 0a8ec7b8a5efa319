//! The client for the restricted API that each node serves to managers through a tunnel.

mod mirrors;
mod transport;
mod volumes;

pub use mirrors::MirrorClient;
pub use transport::node_hostname;
pub use volumes::{FilePass, FreeSpace};

use axum::body::Body;
use http::{Method, Request, Response};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use serde::Serialize;
use serde::de::DeserializeOwned;
use skep_manager::ControlApi;
use skep_model::autoscaling::{NODE_LOAD_PATH, NodeLoad};
use skep_model::feature_level::FeatureLevel;
use skep_model::https_routing::HTTPS_PORT;
use skep_model::id::NodeId;
use skep_model::request_watch::{REQUEST_SAMPLES_PATH, RequestSample, SampleQuery};
use skep_model::{Error, Result};
use std::net::IpAddr;

const RESPONSE_BYTES_MAX: usize = 8 << 20;

pub type Connection = TokioIo<Upgraded>;
pub type Query<'a> = &'a [(&'a str, &'a str)];

/// Calls one node. A call fails if the node is unreachable or responds with an error, and that error names the node.
/// Paths have no version prefix.
#[derive(Clone, Copy)]
pub struct NodeClient<'a> {
    control: &'a ControlApi,
    node: &'a NodeId,
}

impl<'a> NodeClient<'a> {
    pub fn new(control: &'a ControlApi, node: &'a NodeId) -> Self {
        Self { control, node }
    }

    pub fn has_level(self, level: FeatureLevel) -> bool {
        self.control.node(self.node.as_str()).is_ok_and(|node| node.feature_level() >= Some(level))
    }

    /// Prefixes an error with the node's name, unless it already starts with it.
    pub fn name_in_error(self, error: Error) -> Error {
        let name = format!("node {}", node_hostname(self.control, self.node));
        if error.message.starts_with(&format!("{name} ")) { error } else { error.context(name) }
    }

    /// Waits for the node's next sample. `known` lists the services for which it is known to hold requests.
    pub async fn next_load(self, known: &str) -> Result<NodeLoad> {
        self.get(NODE_LOAD_PATH, &[("known", known)]).await
    }

    /// Returns `direct`, `relayed`, `plain` or `none`, unless the node has no link to one of that name.
    pub async fn link_path_to(self, hostname: &str) -> Result<Option<String>> {
        let report: serde_json::Value = self.get("/skep/networks/verify", &[]).await?;
        let peer = report["Link"]["Peers"].as_array().into_iter().flatten().find(|peer| peer["Hostname"] == hostname);
        Ok(peer.and_then(|peer| peer["Path"].as_str()).map(str::to_owned))
    }

    /// Asks a node that runs a proxy whether it fails to connect to port 443 of `address`.
    pub async fn finds_https_closed(self, address: IpAddr) -> Result<bool> {
        // The route lists the ports that are open at the second address, and closed at the first.
        let targets = format!("{address}_127.0.0.1");
        let report: serde_json::Value = self.get("/skep/networks/ports-behind-link", &[("targets", &targets)]).await?;
        Ok(report["Closed"].as_array().into_iter().flatten().any(|closed| closed[1] == HTTPS_PORT))
    }

    pub async fn request_samples(self, query: &SampleQuery) -> Result<Vec<RequestSample>> {
        self.get(REQUEST_SAMPLES_PATH, &[("service", &query.service), ("after", &query.after.to_string())]).await
    }

    pub async fn get<T: DeserializeOwned>(self, path: &str, query: Query<'_>) -> Result<T> {
        read_json(self.get_stream(path, query).await?).await
    }

    pub async fn get_stream(self, path: &str, query: Query<'_>) -> Result<Body> {
        self.send(Method::GET, &with_query(path, query), Body::empty()).await
    }

    pub async fn post<T: DeserializeOwned>(self, path: &str, request: &(impl Serialize + Sync)) -> Result<T> {
        read_json(self.post_for_stream(path, request).await?).await
    }

    pub async fn post_for_stream(self, path: &str, request: &(impl Serialize + Sync)) -> Result<Body> {
        self.send(Method::POST, path, to_json(request)?.into()).await
    }

    /// Sends a POST request in which neither side has a body.
    pub async fn post_query(self, path: &str, query: Query<'_>) -> Result<()> {
        self.send(Method::POST, &with_query(path, query), Body::empty()).await.map(drop)
    }

    /// Upgrades a request. The caller names the node in the error, as it does for those of the connection.
    pub async fn connect(self, path: &str, query: Query<'_>) -> Result<Connection> {
        Box::pin(transport::open_upgraded_connection(self.control, self.node, &with_query(path, query))).await
    }

    /// Sends a request unchanged, with its own version prefix, and returns the response whatever its status.
    pub async fn forward(self, request: Request<Body>) -> Result<Response<Body>> {
        transport::send_raw_request(self.control, self.node, request).await
    }

    async fn send(self, method: Method, path: &str, body: Body) -> Result<Body> {
        let response = Box::pin(transport::call_node_api(self.control, self.node, method, path, body)).await;
        response.map_err(|error| self.name_in_error(error))
    }
}

fn with_query(path: &str, query: Query<'_>) -> String {
    if query.is_empty() {
        return path.to_owned();
    }
    format!("{path}?{}", url::form_urlencoded::Serializer::new(String::new()).extend_pairs(query).finish())
}

fn to_json(request: &impl Serialize) -> Result<String> {
    serde_json::to_string(request).map_err(|error| Error::internal(error.to_string()))
}

async fn read_json<T: DeserializeOwned>(response: Body) -> Result<T> {
    let bytes = axum::body::to_bytes(response, RESPONSE_BYTES_MAX).await.map_err(unreadable_response)?;
    serde_json::from_slice(&bytes).map_err(unreadable_response)
}

fn unreadable_response(reason: impl std::fmt::Display) -> Error {
    Error::unavailable(format!("cannot read the response of a node: {reason}"))
}
