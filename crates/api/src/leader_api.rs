//! The API as the leader calls it for an operation: in this process, and through the same checks as the submitter.

use crate::access::AccessGate;
use crate::access::connection::Connection;
use crate::access::limited_swarm::leader_backend;
use crate::backend::ApiBackend;
use crate::version::{API_VERSION, VersionMiddleware};
use async_trait::async_trait;
use axum::Router;
use axum::body::{Body, to_bytes};
use http::header::CONTENT_TYPE;
use skep_manager::ControlApi;
use skep_model::operation::Submitter;
use skep_releases::{LeaderApi, SubmitterApi};
use skep_rollout::{Error, Request, Result};
use std::sync::Arc;
use tower::ServiceExt;

/// Enough for the task list of a large stack.
const RESPONSE_BYTES_MAX: usize = 512 << 20;

impl LeaderApi for ApiBackend {
    fn control_as_leader(&self) -> Option<ControlApi> {
        // A release must not fail because a shutdown stops its tasks.
        let is_staying = !self.system.borrow().shutting_down;
        let control = self.swarm.manager_handle().ok().filter(|control| is_staying && control.is_leader())?;
        Some(control.writing_only_as_leader())
    }

    fn acting_as(&self, submitter: &Submitter) -> Box<dyn SubmitterApi> {
        let gate = AccessGate::into_router(leader_backend(self));
        let router = Router::new().fallback_service(VersionMiddleware::new(gate));
        Box::new(InProcessClient { router, connection: Connection::of_submitter(submitter) })
    }
}

struct InProcessClient {
    router: Router,
    connection: Arc<Connection>,
}

#[async_trait]
impl SubmitterApi for InProcessClient {
    async fn request(&self, Request { method, path, registry_auth, body }: Request<'_>) -> Result<Vec<u8>> {
        let mut request = http::Request::builder()
            .method(method)
            .uri(format!("/v{API_VERSION}{path}"))
            .header(CONTENT_TYPE, "application/json")
            .extension(self.connection.clone());
        if let Some(auth) = registry_auth {
            request = request.header("X-Registry-Auth", auth);
        }
        let body = if body.is_null() { Body::empty() } else { body.to_string().into() };
        let request = request.body(body).map_err(|error| Error::new(format!("cannot request {path}: {error}")))?;
        let Ok(response) = self.router.clone().oneshot(request).await;
        let status = response.status().as_u16();
        let body = to_bytes(response.into_body(), RESPONSE_BYTES_MAX).await;
        let body = body.map_err(|error| Error::new(format!("cannot read the response of {path}: {error}")))?;
        if status < 400 {
            return Ok(body.into());
        }
        let error: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
        Err(Error::of_response(status, error["message"].as_str().unwrap_or_default()))
    }
}
