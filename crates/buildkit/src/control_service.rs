//! BuildKit's `Control` gRPC service, through which clients request builds.

use crate::error::error_to_grpc_status;
use crate::frontend_attributes::{BuildKitRequest, DOCKERFILE_FRONTEND};
use crate::proto::control::control_server::Control;
use crate::proto::control::{
    BuildkitVersion, BytesMessage, DiskUsageRequest, DiskUsageResponse, Exporter, InfoRequest, InfoResponse,
    ListWorkersRequest, ListWorkersResponse, Platform, PruneRequest, SolveRequest, SolveResponse, StatusRequest,
    StatusResponse, UsageRecord, WorkerRecord,
};
use crate::session_tunnel;
use crate::shared_server_state::BuildKitServer;
use crate::status_encoder::{StatusEncoder, to_proto_timestamp};
use crate::status_log::BuildStatusLog;
use futures_util::{Stream, stream};
use skep_build::{BuiltImages, CacheMountInfo, PruneOptions};
use skep_image::binfmt_emulators;
use skep_image::progress::Progress;
use skep_model::image::host_architecture;
use skep_model::{Error, Timestamp};
use std::collections::HashMap;
use std::pin::Pin;
use tokio::sync::mpsc;
use tonic::{Request, Response, Status, Streaming};

/// Capacity of the queue of build events waiting to be converted to status messages.
const EVENTS_MAX: usize = 64;
const WORKER_ID: &str = "skep";

/// Serves the `Control` gRPC calls of one connection.
pub(crate) struct ControlService(pub(crate) BuildKitServer);

type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl Control for ControlService {
    type PruneStream = ResponseStream<UsageRecord>;
    type SessionStream = ResponseStream<BytesMessage>;
    type StatusStream = ResponseStream<StatusResponse>;

    async fn solve(&self, request: Request<SolveRequest>) -> Result<Response<SolveResponse>, Status> {
        let request = request.into_inner();
        let outputs = parse_outputs(&request).map_err(error_to_grpc_status)?;
        let status_log = self
            .0
            .0
            .status_logs
            .start_build_log(&request.build_ref())
            .ok_or_else(|| error_to_grpc_status(too_many_builds_error()))?;
        // Notifies status listeners when the build ends, on every exit path.
        let _over = FinishStatusLogOnDrop { buildkit: self.0.clone(), name: request.build_ref() };
        let built = match request.frontend.as_str() {
            "" if request.definition.is_none() => self.0.run_gateway_build(&request, &status_log).await,
            // An empty definition builds nothing.
            "" if request.definition.as_ref().is_some_and(Vec::is_empty) => Ok(BuiltImages::default()),
            DOCKERFILE_FRONTEND => {
                let mut build = BuildKitRequest::from_attributes(&request.session, &request.frontend_attrs)
                    .map_err(error_to_grpc_status)?;
                if build.question.is_some() {
                    return Err(Status::unimplemented("subrequests are only supported in gateway builds"));
                }
                add_cache_imports(&mut build, &request);
                self.0.build_and_log_status(build, &request.build_ref(), &status_log).await
            }
            "" => Err(Error::not_implemented("only Dockerfiles can be built: LLB is not supported")),
            other => {
                Err(Error::not_implemented(format!("the frontend {other} is not supported: use {DOCKERFILE_FRONTEND}")))
            }
        };
        let built = built.map_err(error_to_grpc_status)?;
        let mut exporter_response: HashMap<String, String> = HashMap::new();
        if !built.images.is_empty() {
            let mut pushed = None;
            for (number, output) in outputs.iter().enumerate() {
                let exported = self.0.export_build_result(&request, number, output, &built, &status_log).await;
                pushed = pushed.or(exported.map_err(error_to_grpc_status)?);
            }
            // A pushed image is identified by its manifest digest.
            exporter_response.insert("containerimage.digest".into(), pushed.unwrap_or_else(|| built.image.clone()));
            exporter_response.insert("containerimage.config.digest".into(), built.image);
        }
        if let Some(named) = outputs.iter().find(|output| !output.options.tags.is_empty()) {
            exporter_response.insert("image.name".into(), named.options.tags.join(","));
        }
        Ok(Response::new(SolveResponse { exporter_response }))
    }

    async fn status(&self, request: Request<StatusRequest>) -> Result<Response<Self::StatusStream>, Status> {
        let name = request.into_inner().r#ref;
        let status_log =
            self.0.0.status_logs.get_or_create(&name).ok_or_else(|| error_to_grpc_status(too_many_builds_error()))?;
        let buildkit = self.0.clone();
        let messages = stream::unfold((status_log, 0), move |(status_log, from)| {
            let buildkit = buildkit.clone();
            let name = name.clone();
            async move {
                let Some(next) = status_log.wait_for_messages(from).await else {
                    buildkit.0.status_logs.remove(&name);
                    return None;
                };
                let count = from + next.len();
                let next: Vec<_> = next.into_iter().map(|message| Ok((*message).clone())).collect();
                Some((stream::iter(next), (status_log, count)))
            }
        });
        Ok(Response::new(Box::pin(futures_util::StreamExt::flatten(messages))))
    }

    async fn session(
        &self,
        request: Request<Streaming<BytesMessage>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        Ok(Response::new(Box::pin(session_tunnel::serve_tunnelled_session(self.0.clone(), request)?)))
    }

    async fn info(&self, _: Request<InfoRequest>) -> Result<Response<InfoResponse>, Status> {
        Ok(Response::new(InfoResponse { buildkit_version: Some(buildkit_version_info()) }))
    }

    async fn list_workers(&self, _: Request<ListWorkersRequest>) -> Result<Response<ListWorkersResponse>, Status> {
        let bridge = self.0.0.engine.network_inspect("bridge").ok();
        let gateway = bridge.and_then(|bridge| bridge.spec.ipam.first()?.gateway).map(|gateway| gateway.to_string());
        let labels = [
            ("org.mobyproject.buildkit.worker.executor", "skep"),
            ("org.mobyproject.buildkit.worker.snapshotter", "overlay"),
            // The address that `--add-host x:host-gateway` resolves to.
            ("org.mobyproject.buildkit.worker.moby.host-gateway-ip", gateway.as_deref().unwrap_or_default()),
        ];
        let labels = labels.iter().filter(|(_, value)| !value.is_empty());
        let record = WorkerRecord {
            id: WORKER_ID.to_owned(),
            labels: labels.map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect(),
            platforms: std::iter::once(host_architecture())
                .chain(binfmt_emulators::emulated_architectures())
                .map(to_proto_platform)
                .collect(),
            buildkit_version: Some(buildkit_version_info()),
        };
        Ok(Response::new(ListWorkersResponse { record: vec![record] }))
    }

    async fn disk_usage(&self, _: Request<DiskUsageRequest>) -> Result<Response<DiskUsageResponse>, Status> {
        let records = self.0.0.engine.image_builder().list_cache_mounts().await.map_err(error_to_grpc_status)?;
        Ok(Response::new(DiskUsageResponse { record: records.iter().map(to_buildkit_usage_record).collect() }))
    }

    async fn prune(&self, request: Request<PruneRequest>) -> Result<Response<Self::PruneStream>, Status> {
        let request = request.into_inner();
        let now = skep_os::now().0;
        let mut options = PruneOptions {
            all: request.all,
            keep_bytes: u64::try_from(request.keep_bytes.max(request.max_used_space)).unwrap_or_default(),
            unused_since: (request.keep_duration > 0).then(|| Timestamp(now.saturating_sub(request.keep_duration))),
            ..PruneOptions::default()
        };
        for filter in request.filter.iter().flat_map(|filters| filters.split_terminator(',')) {
            let (name, value) = filter.split_once("==").or_else(|| filter.split_once("~=")).unwrap_or((filter, ""));
            options.add_filter(name, value).map_err(error_to_grpc_status)?;
        }
        let engine = &self.0.0.engine;
        let before = engine.image_builder().list_cache_mounts().await.map_err(error_to_grpc_status)?;
        let pruned = engine.prune_build_cache(options).await.map_err(error_to_grpc_status)?;
        let known: u64 = before.iter().filter(|record| pruned.ids.contains(&record.id)).map(|record| record.size).sum();
        let mut steps = pruned.bytes.saturating_sub(known);
        let records: Vec<_> = pruned
            .ids
            .into_iter()
            .map(|id| match before.iter().find(|record| record.id == id) {
                Some(record) => Ok(to_buildkit_usage_record(record)),
                // Cached steps share their layers, so their total size is reported on the first record.
                None => Ok(UsageRecord {
                    id,
                    size: i64::try_from(std::mem::take(&mut steps)).unwrap_or(i64::MAX),
                    record_type: "regular".to_owned(),
                    ..UsageRecord::default()
                }),
            })
            .collect();
        Ok(Response::new(Box::pin(stream::iter(records))))
    }
}

impl BuildKitServer {
    /// Runs a build and appends its progress to the build's status log.
    pub(crate) async fn build_and_log_status(
        &self,
        request: BuildKitRequest,
        name: &str,
        status_log: &BuildStatusLog,
    ) -> skep_model::Result<BuiltImages> {
        let (progress, mut events) = mpsc::channel(EVENTS_MAX);
        let mut tracer = StatusEncoder::new(name);
        let report_status = async {
            while let Some(progress) = events.recv().await {
                if let Progress::Build(event) = progress {
                    status_log.push(tracer.event_to_status(&event));
                }
            }
        };
        let (built, ()) = tokio::join!(self.run_build(request, progress), report_status);
        built
    }
}

impl SolveRequest {
    pub(crate) fn build_ref(&self) -> String {
        self.r#ref.clone()
    }

    pub(crate) fn cache_export_warnings(&self) -> Vec<String> {
        // Inline caching needs no export: every image from this builder is usable as a cache.
        let exports = self.cache.iter().flat_map(|cache| &cache.exports).filter(|export| export.r#type != "inline");
        exports.map(|export| format!("no cache of type {} is written", export.r#type)).collect()
    }
}

/// Guard that marks a build's status log as finished when dropped.
struct FinishStatusLogOnDrop {
    buildkit: BuildKitServer,
    name: String,
}

impl Drop for FinishStatusLogOnDrop {
    fn drop(&mut self) {
        self.buildkit.0.status_logs.mark_build_finished(&self.name);
    }
}

/// Returns what each `--output` of a build asks for. Older clients send their only one in deprecated fields.
fn parse_outputs(request: &SolveRequest) -> skep_model::Result<Vec<BuildKitRequest>> {
    let deprecated = [Exporter { r#type: request.exporter.clone(), attrs: request.exporter_attrs.clone() }];
    let exporters = if request.exporters.is_empty() { deprecated.as_slice() } else { &request.exporters };
    let parse = |exporter: &Exporter| {
        let mut output = BuildKitRequest::default();
        output.apply_exporter(&exporter.r#type, &exporter.attrs)?;
        Ok(output)
    };
    exporters.iter().map(parse).collect()
}

fn add_cache_imports(build: &mut BuildKitRequest, request: &SolveRequest) {
    for import in request.cache.iter().flat_map(|cache| &cache.imports) {
        build.add_cache_import(&import.r#type, import.attrs.get("ref"));
    }
    build.warnings.extend(request.cache_export_warnings());
}

fn to_buildkit_usage_record(record: &CacheMountInfo) -> UsageRecord {
    UsageRecord {
        id: record.id.clone(),
        mutable: true,
        in_use: record.in_use,
        size: i64::try_from(record.size).unwrap_or(i64::MAX),
        created_at: Some(to_proto_timestamp(record.created)),
        last_used_at: Some(to_proto_timestamp(record.last_used)),
        usage_count: i64::try_from(record.uses).unwrap_or(i64::MAX),
        description: record.description.clone(),
        record_type: "exec.cachemount".to_owned(),
        shared: false,
    }
}

fn to_proto_platform(architecture: &str) -> Platform {
    Platform { architecture: architecture.to_owned(), os: "linux".to_owned(), variant: String::new() }
}

fn buildkit_version_info() -> BuildkitVersion {
    BuildkitVersion {
        package: "skep".to_owned(),
        version: concat!("v", env!("CARGO_PKG_VERSION")).to_owned(),
        revision: String::new(),
    }
}

fn too_many_builds_error() -> Error {
    Error::unavailable("too many builds are running")
}
