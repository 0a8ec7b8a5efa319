//! Gives access to task containers on any node. If a name matches no local container, it may name a task (`web.1` or a
//! task ID). The call is then forwarded through a tunnel to [`RestrictedNodeApi`] on the task's node.

pub(crate) mod forwardable_call;
pub(crate) mod history;
pub(crate) mod remote_logs;
mod tunnel_request;

pub(crate) use remote_logs::{RemoteLogStream, open_remote_log};
pub(crate) use tunnel_request::{forward_request_to_node, http_get_from_node};

use crate::backend::ApiBackend;
use crate::error::{ApiError, json_reply};
use crate::json::task::Task as WireTask;
use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use forwardable_call::ForwardableApiCall;
use http::StatusCode;
use http_body_util::{BodyExt, Limited};
use skep_manager::ControlApi;
use skep_model::container::ContainerInfo;
use skep_model::id::NodeId;
use skep_model::task::{ONE_OFF_LABEL, Task};
use skep_model::{Error, ErrorKind, Result};
use std::collections::VecDeque;
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use tower::{Service, ServiceExt};

/// The label that marks containers of swarm tasks.
pub(crate) const TASK_LABEL: &str = "com.docker.swarm.task";
pub(crate) const TASK_ID_LABEL: &str = "com.docker.swarm.task.id";
const TASK_NAME_LABEL: &str = "com.docker.swarm.task.name";
/// Maximum number of entries in the table that maps exec IDs to the other nodes that run them. The oldest entries are
/// evicted first.
const EXECS_MAX: usize = 4096;
/// Maximum size of another node's response to exec create or container inspect. These responses are limited because
/// they are parsed in memory before being passed to the client.
const RESPONSE_BYTES_MAX: usize = 8 << 20;

/// Middleware that forwards an API request to another node if it concerns a task container on that node. All other
/// requests go to the inner router.
#[derive(Clone)]
pub(crate) struct TaskRequestForwarder {
    inner: Router,
    backend: ApiBackend,
    execs: Arc<Mutex<VecDeque<(String, NodeId)>>>,
}

/// Where an API call is handled.
enum RequestDestination {
    /// The request is handled on this node, unchanged.
    Here,
    /// The request concerns the container of this swarm task, which runs either on this node or on another.
    Task(Box<TaskNamedInRequest>),
    /// The request is handled on this node, after replacing the container name in its path with the container ID held
    /// here.
    HereAs(String),
    /// The request concerns an exec on another node, and is forwarded to the node with this ID.
    Exec(NodeId),
}

struct TaskNamedInRequest {
    control: ControlApi,
    task: Arc<Task>,
    container: String,
    /// Whether the request named the task by its ID, rather than by a replica name such as `web.1` or a container name.
    by_task_id: bool,
}

impl TaskRequestForwarder {
    pub(crate) fn new(inner: Router, backend: ApiBackend) -> Self {
        Self { inner, backend, execs: Arc::default() }
    }

    async fn handle_request(self, request: Request) -> Result<Response, ApiError> {
        let method = request.method().clone();
        let path = request.uri().path().to_owned();
        let Some(call) = ForwardableApiCall::parse(&method, &path) else {
            return self.serve_locally(request).await;
        };
        match self.resolve_destination(call)? {
            RequestDestination::Here => self.serve_locally(request).await,
            RequestDestination::HereAs(container) => {
                let ForwardableApiCall::Container { verb, .. } = call else {
                    return self.serve_locally(request).await;
                };
                self.serve_locally(rewrite_path_to_container_id(request, &container, verb)?).await
            }
            RequestDestination::Exec(node) => {
                Ok(forward_request_to_node(&self.backend.swarm.manager_handle()?, &node, request).await?)
            }
            RequestDestination::Task(found) => {
                let ForwardableApiCall::Container { verb, .. } = call else {
                    return self.serve_locally(request).await;
                };
                self.serve_task_container_request(*found, verb, request).await
            }
        }
    }

    async fn serve_locally(&self, request: Request) -> Result<Response, ApiError> {
        match self.inner.clone().oneshot(request).await {
            Ok(response) => Ok(response),
            Err(never) => match never {},
        }
    }

    fn resolve_destination(&self, call: ForwardableApiCall<'_>) -> Result<RequestDestination> {
        match call {
            ForwardableApiCall::Container { name, .. } => self.locate_container(name),
            ForwardableApiCall::Exec { id, .. } => {
                let here = self.backend.engine.exec_inspect(id).is_ok();
                let execs = self.execs.lock().unwrap_or_else(PoisonError::into_inner);
                let there = execs.iter().find(|(known, _)| known == id).filter(|_| !here);
                Ok(there.map_or(RequestDestination::Here, |(_, node)| RequestDestination::Exec(node.clone())))
            }
        }
    }

    fn locate_container(&self, name: &str) -> Result<RequestDestination> {
        match self.backend.engine.inspect_container(name) {
            Err(error) if error.kind == ErrorKind::NotFound => {}
            Ok(_) | Err(_) => return Ok(RequestDestination::Here),
        }
        // Workers know only their own tasks, which they find by container labels.
        let Ok(control) = self.backend.swarm.manager_handle() else {
            return Ok(self
                .find_local_task_container(name)
                .map_or(RequestDestination::Here, RequestDestination::HereAs));
        };
        let task = match control.task_of_container(name) {
            Ok(task) => task,
            Err(error) if error.kind == ErrorKind::NotFound => return Ok(RequestDestination::Here),
            Err(error) => return Err(error),
        };
        let reported = task.status.container.as_ref().map(|container| container.container_id.to_string());
        // A node reports a container's ID only after its start, and a client attaches to a one-off before that.
        let is_one_off = task.spec.container.labels.contains_key(ONE_OFF_LABEL) && !task.node_id.is_empty();
        let Some(container) = reported.or_else(|| is_one_off.then(|| task.container_name())) else {
            return Err(task_has_no_container_error(name, &task));
        };
        let by_task_id = task.id.as_str().starts_with(name);
        Ok(RequestDestination::Task(Box::new(TaskNamedInRequest { control, task, container, by_task_id })))
    }

    /// Finds the local container for `name`, which names a task or a service replica such as `web.1`. A running
    /// container is preferred.
    fn find_local_task_container(&self, name: &str) -> Option<String> {
        let matches_name = |info: &ContainerInfo| {
            let label = |key: &str| info.config.labels.get(key).map_or("", String::as_str);
            let slot = label(TASK_NAME_LABEL).rsplit_once('.').map_or("", |(slot, _)| slot);
            is_task_container(info) && (label(TASK_ID_LABEL) == name || slot == name)
        };
        // The list is newest first, and the stable sort keeps that order for ties.
        let mut own = self.backend.engine.list_containers();
        own.retain(|info| matches_name(info));
        own.sort_by_key(|info| !info.state.status.is_running());
        own.first().map(|info| info.id.to_string())
    }

    async fn serve_task_container_request(
        &self,
        found: TaskNamedInRequest,
        verb: &str,
        request: Request,
    ) -> Result<Response, ApiError> {
        let request = rewrite_path_to_container_id(request, &found.container, verb)?;
        let method = request.method().clone();
        let node = &found.task.node_id;
        let here = found.control.node_id() == node;
        let response = if here {
            self.serve_locally(request).await?
        } else {
            forward_request_to_node(&found.control, node, request).await?
        };
        match (method.as_str(), verb) {
            ("POST", "exec") if !here && response.status() == StatusCode::CREATED => {
                self.record_node_for_exec_id(node.clone(), response).await
            }
            ("GET", "json") if found.by_task_id && response.status() == StatusCode::OK => {
                add_task_fields_to_inspect(&found, response).await
            }
            _ => Ok(response),
        }
    }

    /// Reads the exec ID from another node's `response` to exec create, and remembers that node, so that later requests
    /// for the exec can be forwarded to it.
    async fn record_node_for_exec_id(&self, node: NodeId, response: Response) -> Result<Response, ApiError> {
        let (parts, body) = response.into_parts();
        let body = read_body(body).await?;
        let created: serde_json::Value = serde_json::from_slice(&body).map_err(|_| malformed_response_error())?;
        let id = created["Id"].as_str().ok_or_else(malformed_response_error)?.to_owned();
        let mut execs = self.execs.lock().unwrap_or_else(PoisonError::into_inner);
        if execs.len() >= EXECS_MAX {
            execs.pop_front();
        }
        execs.push_back((id, node));
        Ok(Response::from_parts(parts, Body::from(body)))
    }
}

impl Service<Request> for TaskRequestForwarder {
    type Response = Response;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Response, Infallible>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        // A router is always ready.
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request) -> Self::Future {
        let this = self.clone();
        Box::pin(async move { Ok(this.handle_request(request).await.unwrap_or_else(IntoResponse::into_response)) })
    }
}

/// Rewrites the request's path to address the container with the given ID.
fn rewrite_path_to_container_id(mut request: Request, container: &str, verb: &str) -> Result<Request> {
    let query = request.uri().query().map(|query| format!("?{query}")).unwrap_or_default();
    let path = format!("/containers/{container}/{verb}{query}");
    *request.uri_mut() = path.parse().map_err(|_| Error::invalid("malformed request path"))?;
    Ok(request)
}

/// Adds the fields of a swarm task to the `inspect` response of the task's container.
///
/// `docker inspect TASK_ID` tries the container endpoint before the task endpoint. In skep the container endpoint
/// accepts task IDs, so its response must describe the task too. The task's `ID` is left out, because clients would
/// mistake it for the container's `Id`.
async fn add_task_fields_to_inspect(found: &TaskNamedInRequest, response: Response) -> Result<Response, ApiError> {
    let mut shown: serde_json::Map<String, serde_json::Value> =
        serde_json::from_slice(&read_body(response.into_body()).await?).map_err(|_| malformed_response_error())?;
    let service = found.control.service(found.task.service_id.as_str()).ok();
    let node = found.control.node(found.task.node_id.as_str()).ok();
    let networks = found.control.networks();
    let task = serde_json::to_value(WireTask::from_model(&found.task, service.as_deref(), node.as_deref(), &networks));
    if let Ok(serde_json::Value::Object(task)) = task {
        for (key, value) in task.into_iter().filter(|(key, _)| key != "ID") {
            shown.entry(key).or_insert(value);
        }
    }
    Ok(json_reply(StatusCode::OK, &shown))
}

async fn read_body(body: Body) -> Result<bytes::Bytes> {
    let limited = Limited::new(body, RESPONSE_BYTES_MAX).collect().await;
    limited.map(|collected| collected.to_bytes()).map_err(|_| malformed_response_error())
}

fn malformed_response_error() -> Error {
    Error::internal("the node's response is malformed")
}

fn task_has_no_container_error(name: &str, task: &Task) -> Error {
    let reason = if task.status.err.is_empty() { &task.status.message } else { &task.status.err };
    Error::not_found(format!("No such container: {name}: its task is {} ({reason})", task.status.state.as_str()))
}

pub(crate) fn is_task_container(info: &ContainerInfo) -> bool {
    let labels = &info.config.labels;
    labels.contains_key(TASK_LABEL) && labels.get(TASK_ID_LABEL).is_some_and(|id| !id.is_empty())
}
