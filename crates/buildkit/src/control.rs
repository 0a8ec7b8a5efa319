//! BuildKit's `Control` gRPC service, through which clients request builds.

use crate::attrs::{DOCKERFILE_FRONTEND, Request as BuildRequest};
use crate::error::status;
use crate::proto::control::control_server::Control;
use crate::proto::control::{
    BuildkitVersion, BytesMessage, DiskUsageRequest, DiskUsageResponse, Exporter, InfoRequest, InfoResponse,
    ListWorkersRequest, ListWorkersResponse, Platform, PruneRequest, SolveRequest, SolveResponse, StatusRequest,
    StatusResponse, UsageRecord, WorkerRecord,
};
use crate::services::BuildKit;
use crate::status::StatusLog;
use crate::trace::{StatusEncoder, to_proto_timestamp};
use crate::tunnel;
use futures_util::{Stream, stream};
use skep_engine::build::{Built, CacheRecord, PruneOptions};
use skep_engine::emulators;
use skep_engine::progress::Progress;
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
pub(crate) struct ControlService(pub(crate) BuildKit);

type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl Control for ControlService {
    type PruneStream = ResponseStream<UsageRecord>;
    type SessionStream = ResponseStream<BytesMessage>;
    type StatusStream = ResponseStream<StatusResponse>;

    async fn solve(&self, request: Request<SolveRequest>) -> Result<Response<SolveResponse>, Status> {
        let request = request.into_inner();
        let exporter = single_exporter(&request).map_err(status)?;
        let status_log =
            self.0.0.status_logs.begin(&request.ref_name()).ok_or_else(|| status(too_many_builds_error()))?;
        // Notifies status listeners when the build ends, on every exit path.
        let _over = FinishGuard { buildkit: self.0.clone(), name: request.ref_name() };
        let mut build_request = BuildRequest::default();
        build_request.export(&exporter.r#type, &exporter.attrs).map_err(status)?;
        let built = match request.frontend.as_str() {
            "" if request.definition.is_none() => self.0.gateway_build(&request, &status_log).await,
            // An empty definition builds nothing.
            "" if request.definition.as_ref().is_some_and(Vec::is_empty) => Ok(Built::default()),
            DOCKERFILE_FRONTEND => {
                let mut build =
                    BuildRequest::from_attributes(&request.session, &request.frontend_attrs).map_err(status)?;
                if build.question.is_some() {
                    return Err(Status::unimplemented("subrequests are only supported in gateway builds"));
                }
                add_cache_imports(&mut build, &request);
                self.0.build_with_status(build, &request.ref_name(), &status_log).await
            }
            "" => Err(Error::not_implemented("only Dockerfiles can be built: LLB is not supported")),
            other => {
                Err(Error::not_implemented(format!("the frontend {other} is not supported: use {DOCKERFILE_FRONTEND}")))
            }
        };
        let built = built.map_err(status)?;
        let mut exporter_response: HashMap<String, String> = HashMap::new();
        if !built.images.is_empty() {
            let pushed = self.0.finish(&request, &build_request, &built, &status_log).await.map_err(status)?;
            // A pushed image is identified by its manifest digest.
            exporter_response.insert("containerimage.digest".into(), pushed.unwrap_or_else(|| built.image.clone()));
            exporter_response.insert("containerimage.config.digest".into(), built.image);
        }
        if let Some(names) = exporter.attrs.get("name") {
            exporter_response.insert("image.name".into(), names.clone());
        }
        Ok(Response::new(SolveResponse { exporter_response }))
    }

    async fn status(&self, request: Request<StatusRequest>) -> Result<Response<Self::StatusStream>, Status> {
        let name = request.into_inner().r#ref;
        let status_log = self.0.0.status_logs.entry(&name).ok_or_else(|| status(too_many_builds_error()))?;
        let buildkit = self.0.clone();
        let messages = stream::unfold((status_log, 0), move |(status_log, from)| {
            let buildkit = buildkit.clone();
            let name = name.clone();
            async move {
                let Some(next) = status_log.next(from).await else {
                    buildkit.0.status_logs.forget(&name);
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
        Ok(Response::new(Box::pin(tunnel::session(self.0.clone(), request)?)))
    }

    async fn info(&self, _: Request<InfoRequest>) -> Result<Response<InfoResponse>, Status> {
        Ok(Response::new(InfoResponse { buildkit_version: Some(version()) }))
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
                .chain(emulators::emulated_architectures())
                .map(to_proto_platform)
                .collect(),
            buildkit_version: Some(version()),
        };
        Ok(Response::new(ListWorkersResponse { record: vec![record] }))
    }

    async fn disk_usage(&self, _: Request<DiskUsageRequest>) -> Result<Response<DiskUsageResponse>, Status> {
        let records = self.0.0.engine.builds().list().await.map_err(status)?;
        Ok(Response::new(DiskUsageResponse { record: records.iter().map(to_usage_record).collect() }))
    }

    async fn prune(&self, request: Request<PruneRequest>) -> Result<Response<Self::PruneStream>, Status> {
        let request = request.into_inner();
        if let Some(filter) = request.filter.iter().find(|filter| !filter.is_empty()) {
            return Err(Status::unimplemented(format!("the filter {filter} is not supported yet")));
        }
        let now = skep_os::now().0;
        let options = PruneOptions {
            all: request.all,
            keep_bytes: u64::try_from(request.keep_bytes).unwrap_or_default(),
            unused_since: (request.keep_duration > 0).then(|| Timestamp(now.saturating_sub(request.keep_duration))),
            id: None,
        };
        let engine = &self.0.0.engine;
        let before = engine.builds().list().await.map_err(status)?;
        let pruned = engine.build_prune(options).await.map_err(status)?;
        let known: u64 = before.iter().filter(|record| pruned.ids.contains(&record.id)).map(|record| record.size).sum();
        let mut steps = pruned.bytes.saturating_sub(known);
        let records: Vec<_> = pruned
            .ids
            .into_iter()
            .map(|id| match before.iter().find(|record| record.id == id) {
                Some(record) => Ok(to_usage_record(record)),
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

impl BuildKit {
    /// Runs a build and appends its progress to the build's status log.
    pub(crate) async fn build_with_status(
        &self,
        request: BuildRequest,
        name: &str,
        status_log: &StatusLog,
    ) -> skep_model::Result<Built> {
        let (progress, mut events) = mpsc::channel(EVENTS_MAX);
        let mut tracer = StatusEncoder::new(name);
        let report_status = async {
            while let Some(progress) = events.recv().await {
                if let Progress::Build(event) = progress {
                    status_log.push(tracer.message(&event));
                }
            }
        };
        let (built, ()) = tokio::join!(self.solve(request, progress), report_status);
        built
    }
}

impl SolveRequest {
    pub(crate) fn ref_name(&self) -> String {
        self.r#ref.clone()
    }
}

/// Guard that marks a build's status log as finished when dropped.
struct FinishGuard {
    buildkit: BuildKit,
    name: String,
}

impl Drop for FinishGuard {
    fn drop(&mut self) {
        self.buildkit.0.status_logs.finish(&self.name);
    }
}

/// Returns the exporter (the `--output`) of a build request, which must not have more than one. Both BuildKit's current
/// field and its deprecated field are read.
fn single_exporter(request: &SolveRequest) -> skep_model::Result<Exporter> {
    match request.exporters.as_slice() {
        [] => Ok(Exporter { r#type: request.exporter.clone(), attrs: request.exporter_attrs.clone() }),
        [only] => Ok(only.clone()),
        _ => Err(Error::not_implemented("several outputs of one build are not supported yet")),
    }
}

fn add_cache_imports(build: &mut BuildRequest, request: &SolveRequest) {
    for import in request.cache.iter().flat_map(|cache| &cache.imports) {
        build.import_cache(&import.r#type, import.attrs.get("ref"));
    }
    for export in request.cache.iter().flat_map(|cache| &cache.exports) {
        // Inline caching needs no export: every image from this builder is usable as a cache.
        if export.r#type != "inline" {
            build.warnings.push(format!("no cache of type {} is written", export.r#type));
        }
    }
}

fn to_usage_record(record: &CacheRecord) -> UsageRecord {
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

fn version() -> BuildkitVersion {
    BuildkitVersion {
        package: "skep".to_owned(),
        version: concat!("v", env!("CARGO_PKG_VERSION")).to_owned(),
        revision: String::new(),
    }
}

fn too_many_builds_error() -> Error {
    Error::unavailable("too many builds are running")
}
