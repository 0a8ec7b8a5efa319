//! BuildKit's gateway API, for clients such as buildx that control a build step by step. The client first opens a named
//! build with the `Solve` call. It then runs Dockerfile builds through gateway calls that carry this name, and finally
//! says which result to keep.

use crate::error::error_to_grpc_status;
use crate::frontend_attributes::{BuildKitRequest, DOCKERFILE_FRONTEND};
use crate::gateway_builds::GatewayBuild;
use crate::image_definitions::{context_of_definition, definition_of_image};
use crate::proto::control::SolveRequest;
use crate::proto::gateway::llb_bridge_server::LlbBridge;
use crate::proto::gateway::result::Result as Reference;
use crate::proto::gateway::{
    Capability, EvaluateRequest, EvaluateResponse, PingRequest, PongResponse, Ref, Result as BuildResult,
    ReturnRequest, ReturnResponse, SolveRequest as BridgeRequest, SolveResponse as BridgeResponse,
};
use crate::shared_server_state::BuildKitServer;
use crate::status_log::BuildStatusLog;
use skep_build::BuiltImages;
use skep_model::{Error, Result};
use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::oneshot;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};

/// The gRPC metadata key whose value identifies the build that a gateway call belongs to.
const BUILD_KEY: &str = "buildkit-controlapi-buildid";
/// How long a call to BuildKit's gateway API waits for the `Solve` call that starts the build it belongs to. Clients
/// send both calls concurrently, so they can arrive in either order.
const SOLVE_WAIT_MAX: Duration = Duration::from_secs(10);
/// Maximum number of results that a client can create within one build through BuildKit's gateway API.
const RESULTS_MAX: usize = 64;
/// The supported capabilities, by BuildKit's names.
const CAPABILITIES: [&str; 9] = [
    "solve.base",
    "solve.inlinereturn",
    "return",
    "returnmap",
    "proto.refarray",
    "importcaches",
    "reference.output",
    "frontend.inputs",
    "gateway.evaluate",
];
/// buildx looks among the capabilities of LLB for `build --load --push` and `prune --max-used-space`.
const LLB_CAPABILITIES: [&str; 2] = ["exporter.multiple", "gc.freespacefilter"];

/// Guard that unregisters a gateway build when dropped.
struct UnregisterGatewayBuildOnDrop<'a>(&'a BuildKitServer, String);

impl Drop for UnregisterGatewayBuildOnDrop<'_> {
    fn drop(&mut self) {
        self.0.0.gateways.lock().remove(&self.1);
    }
}

impl BuildKitServer {
    /// Runs a client-driven build, in which the client requests each result itself through BuildKit's gateway API.
    /// Registers the build, then waits until the client reports which result is the final one.
    pub(crate) async fn run_gateway_build(
        &self,
        request: &SolveRequest,
        status_log: &Arc<BuildStatusLog>,
    ) -> Result<BuiltImages> {
        let (sender, returned) = oneshot::channel();
        let gateway = GatewayBuild {
            session: request.session.clone(),
            status_log: Arc::clone(status_log),
            warnings: request.cache_export_warnings(),
            results: Mutex::default(),
            returned: Mutex::new(Some(sender)),
        };
        let name = request.build_ref();
        self.0.gateways.lock().insert(name.clone(), Arc::new(gateway));
        self.0.gateways.changes.send_modify(|count| *count += 1);
        let _closing = UnregisterGatewayBuildOnDrop(self, name);
        let session = self.0.sessions.wait_for_session(&request.session).await?;
        tokio::select! {
            built = returned => built.map_err(|_| Error::internal("the build was cancelled by the client"))?,
            () = session.closed.cancelled() => Err(Error::internal("the client closed its session")),
        }
    }

    async fn find_gateway_build(
        &self,
        metadata: &MetadataMap,
    ) -> std::result::Result<(String, Arc<GatewayBuild>), Status> {
        let name = metadata.get(BUILD_KEY).and_then(|value| value.to_str().ok()).unwrap_or_default().to_owned();
        let mut changes = self.0.gateways.changes.subscribe();
        let found = async {
            loop {
                if let Some(gateway) = self.0.gateways.lock().get(&name).cloned() {
                    return gateway;
                }
                if changes.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
        };
        match tokio::time::timeout(SOLVE_WAIT_MAX, found).await {
            Ok(gateway) => Ok((name, gateway)),
            Err(_) => Err(Status::not_found(format!("no such job {name}"))),
        }
    }
}

/// Serves the gateway (`LlbBridge`) gRPC calls of one connection.
pub(crate) struct GatewayService(pub(crate) BuildKitServer);

#[tonic::async_trait]
impl LlbBridge for GatewayService {
    async fn ping(&self, request: Request<PingRequest>) -> std::result::Result<Response<PongResponse>, Status> {
        self.0.find_gateway_build(request.metadata()).await?;
        let capability = |id: &&str| Capability { id: (*id).to_owned(), enabled: true };
        let frontend_api_caps = CAPABILITIES.iter().map(capability).collect();
        Ok(Response::new(PongResponse {
            frontend_api_caps,
            llb_caps: LLB_CAPABILITIES.iter().map(capability).collect(),
        }))
    }

    /// A result is complete when `solve` returns it.
    async fn evaluate(&self, _: Request<EvaluateRequest>) -> std::result::Result<Response<EvaluateResponse>, Status> {
        Ok(Response::new(EvaluateResponse {}))
    }

    async fn solve(&self, request: Request<BridgeRequest>) -> std::result::Result<Response<BridgeResponse>, Status> {
        let (name, gateway) = self.0.find_gateway_build(request.metadata()).await?;
        let request = request.into_inner();
        match (request.frontend.as_str(), request.definition.as_ref().is_none_or(Vec::is_empty)) {
            (DOCKERFILE_FRONTEND, _) => {}
            ("", true) => return Ok(Response::new(response_with_result(Ref::default()))),
            ("", false) => return Err(Status::unimplemented("only Dockerfiles can be built: LLB is not supported")),
            (other, _) => return Err(Status::unimplemented(format!("the frontend {other} is not supported"))),
        }
        let mut build =
            BuildKitRequest::from_attributes(&gateway.session, &request.frontend_opt).map_err(error_to_grpc_status)?;
        if let Some(question) = build.question {
            let metadata = self.0.serve_subrequest(question, &build).await.map_err(error_to_grpc_status)?;
            let result = BuildResult { result: None, metadata };
            return Ok(Response::new(BridgeResponse { r#ref: String::new(), result: Some(result) }));
        }
        for import in &request.cache_imports {
            build.add_cache_import(&import.r#type, import.attrs.get("ref"));
        }
        build.warnings.extend_from_slice(&gateway.warnings);
        for context in build.named.values_mut() {
            if let Some(input) = context.strip_prefix("input:").and_then(|name| request.frontend_inputs.get(name)) {
                *context = context_of_definition(input).map_err(error_to_grpc_status)?;
            }
        }
        let built =
            self.0.build_and_log_status(build, &name, &gateway.status_log).await.map_err(error_to_grpc_status)?;
        let id = hex::encode(rand::random::<[u8; 12]>());
        let mut results = gateway.results.lock().unwrap_or_else(PoisonError::into_inner);
        if results.len() >= RESULTS_MAX {
            return Err(Status::resource_exhausted("too many results of one build"));
        }
        let def = Some(definition_of_image(&built.image));
        results.insert(id.clone(), built);
        Ok(Response::new(response_with_result(Ref { id, def })))
    }

    async fn r#return(&self, request: Request<ReturnRequest>) -> std::result::Result<Response<ReturnResponse>, Status> {
        let (_, gateway) = self.0.find_gateway_build(request.metadata()).await?;
        let request = request.into_inner();
        let outcome = match request.error {
            Some(error) => Err(Error::invalid(error.message)),
            None => gateway.images_for_build_result(request.result),
        };
        if let Some(sender) = gateway.returned.lock().unwrap_or_else(PoisonError::into_inner).take() {
            // The `Solve` call may have been cancelled.
            let _ = sender.send(outcome);
        }
        Ok(Response::new(ReturnResponse {}))
    }
}

fn response_with_result(reference: Ref) -> BridgeResponse {
    let result = BuildResult { result: Some(Reference::Ref(reference)), metadata: HashMap::new() };
    BridgeResponse { r#ref: String::new(), result: Some(result) }
}
