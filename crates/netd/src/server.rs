//! The gRPC server on netd's Unix socket. It decodes requests, passes them to the worker and waits for the response.

use crate::client::{MESSAGE_BYTES_MAX, error_to_status};
use crate::kernel::thread_priority::raise_thread_priority;
use crate::reconciler_messages::{ReconcilerCommand, ReconcilerEvent};
use crate::worker::ReconcileWorker;
use crate::{NetdConfig, kernel};
use skep_model::error::{Error, Result};
use skep_proto::codec;
use skep_proto::netd::netd_server::{Netd, NetdServer};
use skep_proto::netd::{Ack, Caller, Differences, Empty, ObjectId, Silence, State};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::net::UnixListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::UnixListenerStream;
use tonic::{Request, Response, Status};

/// Capacity of the queue of requests to netd's worker thread, which configures the kernel. Callers wait while it is
/// full.
const QUEUE_LENGTH: usize = 64;

/// Runs netd's gRPC server and the worker thread that configures the kernel, until SIGTERM or SIGINT; see
/// [`crate::run_netd`].
pub(crate) async fn run_server(config: NetdConfig) -> Result<()> {
    raise_descriptor_limit();
    kernel::sysctl::raise_neighbour_limits();
    let (inputs, queue) = mpsc::channel(QUEUE_LENGTH);
    let changed = Arc::new(AtomicBool::new(false));
    let worker = ReconcileWorker::open(&config, changed.clone(), tokio::runtime::Handle::current())?;
    let listener = bind_unix_socket(&config.socket)?;
    let prober = worker.create_prober();
    let prober_ended = spawn_reporter("probes", inputs.clone(), move |worker| prober.run(worker))?;
    let link = worker.create_link_thread(&config);
    let link_ended = spawn_reporter("link", inputs.clone(), move |worker| link.run(worker))?;
    let (finished, mut worker_ended) = oneshot::channel();
    std::thread::Builder::new().name("worker".into()).spawn(move || {
        raise_thread_priority();
        worker.run(queue);
        // The server may already have exited, in which case nothing needs the notification.
        let _ = finished.send(());
    })?;
    spawn_netlink_watcher(inputs.clone(), changed)?;
    tracing::info!(socket = %config.socket.display(), "network daemon is ready");

    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let service = NetdServer::new(NetdGrpcService { inputs })
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let server =
        tonic::transport::Server::builder().add_service(service).serve_with_incoming(UnixListenerStream::new(listener));
    tokio::select! {
        outcome = server => outcome.map_err(|error| Error::internal(format!("the socket failed: {error}"))),
        _ = &mut worker_ended => Err(Error::internal("the worker ended")),
        _ = prober_ended => Err(Error::internal("the thread that probes other nodes ended")),
        _ = link_ended => Err(Error::internal("the thread that keeps the link to other nodes ended")),
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
    }
}

/// Raises the open file limit to the hard limit. netd needs two descriptors per container resolver and one per
/// published port.
fn raise_descriptor_limit() {
    use nix::sys::resource::{Resource, getrlimit, setrlimit};
    let raised =
        getrlimit(Resource::RLIMIT_NOFILE).and_then(|(_, hard)| setrlimit(Resource::RLIMIT_NOFILE, hard, hard));
    if let Err(error) = raised {
        tracing::warn!(%error, "cannot raise the limit of open files");
    }
}

/// Binds the socket under a temporary name and renames it, so that it appears with its final permissions.
fn bind_unix_socket(path: &Path) -> Result<UnixListener> {
    if let Some(directory) = path.parent() {
        std::fs::create_dir_all(directory)?;
    }
    let temporary = path.with_extension(format!("new.{}", std::process::id()));
    match std::fs::remove_file(&temporary) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error.into()),
        _ => {}
    }
    let listener = UnixListener::bind(&temporary)?;
    std::fs::set_permissions(&temporary, std::fs::Permissions::from_mode(0o600))?;
    std::fs::rename(&temporary, path)?;
    Ok(listener)
}

/// Starts a thread that probes other nodes. The returned channel closes when the thread exits or panics. netd must
/// then restart, because nodes marked as unreachable would otherwise stay so forever.
fn spawn_reporter(
    name: &str,
    worker: mpsc::Sender<ReconcilerEvent>,
    run: impl FnOnce(&mpsc::Sender<ReconcilerEvent>) + Send + 'static,
) -> Result<oneshot::Receiver<()>> {
    let (running, ended) = oneshot::channel();
    std::thread::Builder::new().name(name.into()).spawn(move || {
        raise_thread_priority();
        run(&worker);
        drop(running);
    })?;
    Ok(ended)
}

/// Starts a thread that tells netd's worker thread when the kernel's network state has changed. At most one
/// notification is pending at a time.
fn spawn_netlink_watcher(inputs: mpsc::Sender<ReconcilerEvent>, changed: Arc<AtomicBool>) -> Result<()> {
    let watch = kernel::netlink_watcher::NetlinkWatcher::open()?;
    let run = move || {
        loop {
            if let Err(error) = watch.wait_for_change() {
                tracing::warn!(%error, "cannot receive kernel notifications any more; periodic checks continue");
                return;
            }
            if !changed.swap(true, Ordering::AcqRel) && inputs.blocking_send(ReconcilerEvent::KernelChanged).is_err() {
                return;
            }
        }
    };
    std::thread::Builder::new().name("watch".into()).stack_size(128 * 1024).spawn(run)?;
    Ok(())
}

struct NetdGrpcService {
    inputs: mpsc::Sender<ReconcilerEvent>,
}

impl NetdGrpcService {
    async fn send_command<T>(
        &self,
        command: impl FnOnce(oneshot::Sender<Result<T>>) -> ReconcilerCommand,
    ) -> Result<T, Status> {
        let (sender, receiver) = oneshot::channel();
        let gone = || error_to_status(&Error::unavailable("the network daemon is stopping"));
        self.inputs.send(ReconcilerEvent::Command(Box::new(command(sender)))).await.map_err(|_| gone())?;
        receiver.await.map_err(|_| gone())?.map_err(|error| error_to_status(&error))
    }
}

#[tonic::async_trait]
impl Netd for NetdGrpcService {
    async fn sync_local(&self, request: Request<State>) -> Result<Response<Ack>, Status> {
        let state = codec::decode(&request.into_inner().body)?;
        self.send_command(|reply| ReconcilerCommand::SyncLocal(state, reply)).await.map(ack_response)
    }

    async fn put_network(&self, request: Request<State>) -> Result<Response<Ack>, Status> {
        let network = codec::decode(&request.into_inner().body)?;
        self.send_command(|reply| ReconcilerCommand::PutNetwork(network, reply)).await.map(ack_response)
    }

    async fn remove_network(&self, request: Request<ObjectId>) -> Result<Response<Ack>, Status> {
        let id = request.into_inner().id.into();
        self.send_command(|reply| ReconcilerCommand::RemoveNetwork(id, reply)).await.map(ack_response)
    }

    async fn attach(&self, request: Request<State>) -> Result<Response<Ack>, Status> {
        let endpoints = codec::decode(&request.into_inner().body)?;
        self.send_command(|reply| ReconcilerCommand::Connect(endpoints, reply)).await.map(ack_response)
    }

    async fn detach(&self, request: Request<ObjectId>) -> Result<Response<Ack>, Status> {
        let id = request.into_inner().id.into();
        self.send_command(|reply| ReconcilerCommand::Disconnect(id, reply)).await.map(ack_response)
    }

    async fn detach_endpoint(&self, request: Request<ObjectId>) -> Result<Response<Ack>, Status> {
        let id = request.into_inner().id.into();
        self.send_command(|reply| ReconcilerCommand::DisconnectEndpoint(id, reply)).await.map(ack_response)
    }

    async fn rename_endpoints(&self, request: Request<State>) -> Result<Response<Ack>, Status> {
        let names = codec::decode(&request.into_inner().body)?;
        self.send_command(|reply| ReconcilerCommand::RenameEndpoints(names, reply)).await.map(ack_response)
    }

    async fn set_cluster(&self, request: Request<State>) -> Result<Response<Ack>, Status> {
        let state = codec::decode(&request.into_inner().body)?;
        self.send_command(|reply| ReconcilerCommand::SetCluster(state, reply)).await.map(ack_response)
    }

    async fn change_cluster(&self, request: Request<State>) -> Result<Response<Ack>, Status> {
        let change = codec::decode(&request.into_inner().body)?;
        self.send_command(|reply| ReconcilerCommand::ChangeCluster(change, reply)).await.map(ack_response)
    }

    async fn clear_cluster(&self, _: Request<Empty>) -> Result<Response<Ack>, Status> {
        self.send_command(ReconcilerCommand::ClearCluster).await.map(ack_response)
    }

    async fn set_silence(&self, request: Request<Silence>) -> Result<Response<Ack>, Status> {
        let is_silent = request.into_inner().managers_are_silent;
        self.send_command(|reply| ReconcilerCommand::SetManagersUnreachable(is_silent, reply)).await.map(ack_response)
    }

    async fn ping(&self, _: Request<Empty>) -> Result<Response<Empty>, Status> {
        Ok(Response::new(Empty {}))
    }

    async fn status(&self, request: Request<Caller>) -> Result<Response<State>, Status> {
        let is_for_old_daemon = request.into_inner().version.is_empty();
        let status = self.send_command(|reply| ReconcilerCommand::Status { is_for_old_daemon, reply }).await?;
        Ok(Response::new(State { body: codec::encode(&status) }))
    }

    async fn verify(&self, _: Request<Empty>) -> Result<Response<Differences>, Status> {
        let lines = self.send_command(ReconcilerCommand::Verify).await?;
        Ok(Response::new(Differences { lines }))
    }

    async fn find_closed_ports(&self, request: Request<State>) -> Result<Response<State>, Status> {
        let peers =
            codec::decode(&request.into_inner().body).map_err(|error| Status::invalid_argument(error.to_string()))?;
        let closed = self.send_command(|reply| ReconcilerCommand::FindClosedPorts(peers, reply)).await?;
        Ok(Response::new(State { body: codec::encode(&closed) }))
    }

    async fn trace(&self, request: Request<ObjectId>) -> Result<Response<State>, Status> {
        let service = request.into_inner().id;
        let trace = self.send_command(|reply| ReconcilerCommand::Trace(service, reply)).await?;
        Ok(Response::new(State { body: codec::encode(&trace) }))
    }
}

fn ack_response((): ()) -> Response<Ack> {
    Response::new(Ack {})
}
