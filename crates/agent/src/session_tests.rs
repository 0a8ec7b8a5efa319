use super::*;
use crate::secret_config_cache::{SecretConfigFetcher, SecretOrConfigKind};
use crate::secret_config_files::TaskSecretsAndConfigs;
use crate::testing::{FakeExecutor, assignment_updating_task, assignments_message, new_assigned_task, overlay_network};
use crate::{Agent, AgentConfig};
use async_trait::async_trait;
use skep_identity::Identity;
use skep_model::id::AttachmentId;
use skep_model::network_state::ClusterNetState;
use skep_model::node::{AttachmentRequest, ContainerNetworkAttachment};
use skep_model::secret::{Config, ConfigSpec};
use skep_model::task::{TaskState, TaskStatus};
use skep_proto::dispatcher::assignment_change::Item;
use skep_proto::dispatcher::assignments_message::Kind;
use skep_proto::dispatcher::content_request::Wanted;
use skep_proto::dispatcher::dispatcher_server::{Dispatcher, DispatcherServer};
use skep_proto::dispatcher::{
    AssignmentChange, AttachContainersResponse, AwaitNetworkResponse, ContentPiece, ContentRequest, HeartbeatResponse,
    LeaveRequest, LeaveResponse, Manager, ReportNetworkResponse, ReportPeerProblemsRequest, ReportPeerProblemsResponse,
    TunnelPiece, TunnelRequest, UpdateTaskStatusRequest, UpdateTaskStatusResponse,
};
use std::net::SocketAddr;
use std::sync::Mutex;
use tokio::net::TcpListener;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::{Request, Response};

/// A fake manager that assigns one task and records what it receives.
#[derive(Clone)]
struct FakeManager {
    state: Arc<Mutex<FakeState>>,
    reported: watch::Sender<Vec<(String, TaskState)>>,
    described: watch::Sender<NodeDescription>,
    /// Ends every session when it changes.
    break_sessions: watch::Sender<u32>,
}

#[derive(Default)]
struct FakeState {
    sessions: u32,
    heartbeats: u32,
    /// Text received through tunnels, their names first.
    tunnelled: Vec<String>,
    /// Number of attachments in each request.
    attached: Vec<usize>,
    open: Vec<mpsc::Sender<Result<SessionMessage, Status>>>,
}

type Answer<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Dispatcher for FakeManager {
    type SessionStream = ReceiverStream<Result<SessionMessage, Status>>;
    type AssignmentsStream = ReceiverStream<Result<AssignmentsMessage, Status>>;
    type ContentsStream = ReceiverStream<Result<ContentPiece, Status>>;
    type TunnelRequestsStream = ReceiverStream<Result<TunnelRequest, Status>>;
    type OpenTunnelStream = ReceiverStream<Result<TunnelPiece, Status>>;
    type ReachNodeStream = ReceiverStream<Result<TunnelPiece, Status>>;

    async fn session(&self, request: Request<SessionRequest>) -> Answer<Self::SessionStream> {
        let description: NodeDescription = codec::decode(&request.into_inner().description)?;
        self.described.send_replace(description);
        let (sender, receiver) = mpsc::channel(4);
        let session = {
            let mut state = self.state.lock().unwrap();
            state.sessions += 1;
            state.open.push(sender.clone());
            state.sessions
        };
        let managers = vec![Manager { node_id: "m1".into(), address: "127.0.0.9:2377".into(), weight: 1 }];
        let first = SessionMessage {
            session_id: session.to_string(),
            node: codec::encode(&Node { id: "n1".into(), ..Node::default() }),
            managers,
            root_ca_pem: String::new(),
            heartbeat_period_ms: 20,
        };
        sender.send(Ok(first)).await.unwrap();
        let mut broken = self.break_sessions.subscribe();
        tokio::spawn(async move {
            let _ = broken.changed().await;
            let _ = sender.send(Err(Status::unavailable("leader changed"))).await;
        });
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    async fn heartbeat(&self, _: Request<HeartbeatRequest>) -> Answer<HeartbeatResponse> {
        self.state.lock().unwrap().heartbeats += 1;
        Ok(Response::new(HeartbeatResponse { period_ms: 20, generation: 7 }))
    }

    async fn leave(&self, _: Request<LeaveRequest>) -> Result<Response<LeaveResponse>, Status> {
        Err(Status::unimplemented("not needed"))
    }

    async fn update_task_status(&self, request: Request<UpdateTaskStatusRequest>) -> Answer<UpdateTaskStatusResponse> {
        for update in request.into_inner().updates {
            let status: TaskStatus = codec::decode(&update.status)?;
            self.reported.send_modify(|reported| reported.push((update.task_id, status.state)));
        }
        Ok(Response::new(UpdateTaskStatusResponse {}))
    }

    async fn assignments(&self, _: Request<AssignmentsRequest>) -> Answer<Self::AssignmentsStream> {
        let (sender, receiver) = mpsc::channel(4);
        let open = ClusterNetState { networks: vec![overlay_network("open")], ..ClusterNetState::default() };
        let network = AssignmentChange { item: Some(Item::NetworkState(codec::encode(&open))), action: 0 };
        let set = assignments_message(
            Kind::Complete,
            0,
            7,
            vec![assignment_updating_task(&new_assigned_task("t1", TaskState::Running)), network],
        );
        sender.send(Ok(set)).await.unwrap();
        // Kept open by a task that ends with the sessions.
        let mut broken = self.break_sessions.subscribe();
        tokio::spawn(async move {
            let _ = broken.changed().await;
            drop(sender);
        });
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    /// Has one config, which it sends in pieces of a few bytes.
    async fn contents(&self, request: Request<tonic::Streaming<ContentRequest>>) -> Answer<Self::ContentsStream> {
        let (sender, receiver) = mpsc::channel(1);
        let mut requests = request.into_inner();
        tokio::spawn(async move {
            while let Ok(Some(request)) = requests.message().await {
                let Some(Wanted::Config(config)) = request.wanted else { panic!("{request:?}") };
                let whole = codec::encode(&large_config());
                let rest = &whole[usize::try_from(request.offset).unwrap()..];
                let data = rest[..rest.len().min(7)].to_vec();
                let piece = ContentPiece { data, total: whole.len() as u64, gone: config.id != "large" };
                sender.send(Ok(piece)).await.unwrap();
            }
        });
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    /// Asks for one tunnel.
    async fn tunnel_requests(&self, _: Request<TunnelRequestsRequest>) -> Answer<Self::TunnelRequestsStream> {
        let (sender, receiver) = mpsc::channel(4);
        sender.send(Ok(TunnelRequest { tunnel_id: "tunnel1".into(), ..TunnelRequest::default() })).await.unwrap();
        let mut broken = self.break_sessions.subscribe();
        tokio::spawn(async move {
            let _ = broken.changed().await;
            drop(sender);
        });
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    /// Sends a word through the tunnel and records the reply.
    async fn open_tunnel(&self, request: Request<tonic::Streaming<TunnelPiece>>) -> Answer<Self::OpenTunnelStream> {
        let (sender, receiver) = mpsc::channel(4);
        let state = self.state.clone();
        let mut pieces = request.into_inner();
        tokio::spawn(async move {
            let first = pieces.message().await.unwrap().unwrap();
            state.lock().unwrap().tunnelled.push(first.target);
            let word = TunnelPiece { data: b"hello".to_vec(), end: true, ..TunnelPiece::default() };
            sender.send(Ok(word)).await.unwrap();
            while let Ok(Some(piece)) = pieces.message().await {
                let text = String::from_utf8(piece.data).unwrap();
                state.lock().unwrap().tunnelled.push(format!("{text}{}", if piece.end { "." } else { "" }));
            }
        });
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    async fn reach_node(&self, _: Request<tonic::Streaming<TunnelPiece>>) -> Answer<Self::ReachNodeStream> {
        Err(Status::unimplemented("not here"))
    }

    async fn report_network(&self, _: Request<ReportNetworkRequest>) -> Answer<ReportNetworkResponse> {
        Ok(Response::new(ReportNetworkResponse {}))
    }

    async fn report_peer_problems(&self, _: Request<ReportPeerProblemsRequest>) -> Answer<ReportPeerProblemsResponse> {
        Err(Status::unimplemented("this manager takes no such reports"))
    }

    async fn await_network(&self, _: Request<AwaitNetworkRequest>) -> Answer<AwaitNetworkResponse> {
        Ok(Response::new(AwaitNetworkResponse { reached: true }))
    }

    /// Grants each request a subnet's first address, but only on the second attempt.
    async fn attach_containers(&self, request: Request<AttachContainersRequest>) -> Answer<AttachContainersResponse> {
        let requests: BTreeMap<AttachmentId, AttachmentRequest> =
            codec::decode(&request.into_inner().requests).unwrap();
        let mut state = self.state.lock().unwrap();
        state.attached.push(requests.len());
        let early = state.attached.len() == 1;
        let mut attached = GrantedAttachments::default();
        for (id, attachment_request) in requests {
            if early {
                attached.refused.insert(id, Error::unavailable("no subnet yet"));
            } else if attachment_request.network == "closed" {
                attached.refused.insert(id, Error::forbidden("not attachable"));
            } else {
                let addresses = vec!["10.0.1.2/24".parse().unwrap()];
                let network = attachment_request.network.as_str().into();
                attached.attachments.insert(
                    id,
                    ContainerNetworkAttachment {
                        network,
                        addresses,
                        names: attachment_request.names,
                        unknown: Default::default(),
                    },
                );
            }
        }
        Ok(Response::new(AttachContainersResponse { attached: codec::encode(&attached) }))
    }
}

fn large_config() -> Config {
    let spec = ConfigSpec { data: b"what is too large for a message".to_vec(), ..ConfigSpec::default() };
    Config { id: "large".into(), spec, ..Config::default() }
}

impl FakeManager {
    async fn serve() -> (Self, SocketAddr) {
        let manager = Self {
            state: Arc::default(),
            reported: watch::Sender::default(),
            described: watch::Sender::default(),
            break_sessions: watch::Sender::new(0),
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let server = tonic::transport::Server::builder().add_service(DispatcherServer::new(manager.clone()));
        tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
        (manager, address)
    }

    async fn hears(&self, id: &str, state: TaskState) {
        let mut reported = self.reported.subscribe();
        let heard = reported.wait_for(|all| all.iter().any(|(of, s)| of == id && *s == state));
        tokio::time::timeout(Duration::from_secs(10), heard).await.expect("never reported").unwrap();
    }
}

/// Echoes its input.
struct Echo;

#[async_trait]
impl crate::TunnelApiServer for Echo {
    async fn serve(&self, connection: tokio::io::DuplexStream) {
        let (mut reader, mut writer) = tokio::io::split(connection);
        tokio::io::copy(&mut reader, &mut writer).await.unwrap();
    }
}

/// Connects to the fake manager regardless of the address.
struct FakeDial(SocketAddr);

#[async_trait]
impl ManagerDialer for FakeDial {
    async fn dial(&self, _: &str) -> Result<Channel, Error> {
        let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{}", self.0)).unwrap();
        endpoint.connect().await.map_err(|e| Error::unavailable(e.to_string()))
    }
}

async fn agent(directory: &std::path::Path, executor: Arc<FakeExecutor>, address: SocketAddr) -> Agent {
    described_agent(directory, executor, address, &watch::Sender::default()).await
}

async fn described_agent(
    directory: &std::path::Path,
    executor: Arc<FakeExecutor>,
    address: SocketAddr,
    description: &watch::Sender<NodeDescription>,
) -> Agent {
    let config = agent_config(directory, executor, address, description);
    Agent::start_with_dialer(&config, Arc::new(FakeDial(address))).await.unwrap()
}

fn agent_config(
    directory: &std::path::Path,
    executor: Arc<FakeExecutor>,
    address: SocketAddr,
    description: &watch::Sender<NodeDescription>,
) -> AgentConfig {
    AgentConfig {
        lease: None,
        session_runtime: tokio::runtime::Handle::current(),
        listen_addr: None,
        state_dir: directory.to_owned(),
        identity: test_identity(),
        certificates: skep_identity::CertStore::new(directory.join("certificates")),
        managers: vec![address.to_string()],
        description: description.subscribe(),
        data_path_address: String::new(),
        executor,
        task_api: Arc::new(Echo),
    }
}

fn test_identity() -> Identity {
    use skep_identity::{CertificateAuthority, CertificateRequest, NodeCertificateSubject, StoredIdentity};
    let now = skep_os::now();
    let authority = CertificateAuthority::generate(now).unwrap();
    let request = CertificateRequest::generate().unwrap();
    let subject =
        NodeCertificateSubject { node_id: "n1".into(), role: skep_model::node::Role::Worker, cluster_id: "c1".into() };
    let chain_pem = authority.sign_csr(request.pem(), &subject, now, Duration::from_secs(7200)).unwrap();
    let parts = StoredIdentity {
        root_pem: authority.cert_pem().to_owned(),
        chain_pem,
        key_pem: request.key_pem().to_owned().into(),
    };
    Identity::new(&parts).unwrap()
}

#[tokio::test]
async fn runs_what_is_assigned_and_reports_it() {
    let (manager, address) = FakeManager::serve().await;
    let directory = tempfile::tempdir().unwrap();
    let executor = Arc::new(FakeExecutor::default());
    let agent = agent(directory.path(), executor.clone(), address).await;
    manager.hears("t1", TaskState::Running).await;
    let view = agent.last_known_swarm_state();
    assert!(view.connected);
    assert_eq!(view.node.unwrap().id.as_str(), "n1");
    assert_eq!(view.managers, [("m1".into(), "127.0.0.9:2377".to_owned())]);
    let beaten = || manager.state.lock().unwrap().heartbeats > 1;
    while !beaten() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    agent.shutdown().await;
    assert_eq!(executor.recorded_calls(), ["prepare t1", "start t1"], "containers outlive the agent");
}

#[test]
fn heartbeats_and_new_sessions_do_not_wait_for_the_runtime_of_the_containers() {
    let session = tokio::runtime::Runtime::new().unwrap();
    // This one runs only during `block_on`.
    let containers = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let (manager, address) = session.block_on(FakeManager::serve());
    let directory = tempfile::tempdir().unwrap();
    let description = watch::Sender::default();
    let agent = containers.block_on(async {
        let config = agent_config(directory.path(), Arc::default(), address, &description);
        let config = AgentConfig { session_runtime: session.handle().clone(), ..config };
        let agent = Agent::start_with_dialer(&config, Arc::new(FakeDial(address))).await.unwrap();
        manager.hears("t1", TaskState::Running).await;
        agent
    });
    manager.break_sessions.send_modify(|count| *count += 1);
    let before = manager.state.lock().unwrap().heartbeats;
    let beats = async {
        while manager.state.lock().unwrap().heartbeats < before + 10 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    session.block_on(async { tokio::time::timeout(Duration::from_secs(20), beats).await.unwrap() });
    assert!(manager.state.lock().unwrap().sessions > 1);
    containers.block_on(agent.shutdown());
}

#[tokio::test]
async fn reconnects_after_a_lost_session_and_reports_what_was_missed() {
    let (manager, address) = FakeManager::serve().await;
    let directory = tempfile::tempdir().unwrap();
    let executor = Arc::new(FakeExecutor::default());
    let agent = agent(directory.path(), executor.clone(), address).await;
    manager.hears("t1", TaskState::Running).await;
    manager.break_sessions.send_modify(|count| *count += 1);
    let mut view = agent.watch_swarm_view();
    view.wait_for(|view| !view.connected).await.unwrap();
    executor.exit_container("t1", 1);
    manager.hears("t1", TaskState::Failed).await;
    assert!(manager.state.lock().unwrap().sessions >= 2);
    agent.shutdown().await;
}

#[tokio::test]
async fn a_node_resends_its_description_when_it_changes() {
    let (manager, address) = FakeManager::serve().await;
    let directory = tempfile::tempdir().unwrap();
    let description = watch::Sender::new(NodeDescription { memory_bytes: 1, ..NodeDescription::default() });
    let agent = described_agent(directory.path(), Arc::new(FakeExecutor::default()), address, &description).await;
    let mut descriptions = manager.described.subscribe();
    for memory_bytes in [1, 2, 3] {
        description.send_modify(|description| description.memory_bytes = memory_bytes);
        let heard = descriptions.wait_for(|description| description.memory_bytes == memory_bytes);
        tokio::time::timeout(Duration::from_secs(10), heard).await.expect("never told").unwrap();
    }
    assert!(agent.last_known_swarm_state().error.is_empty(), "no session was lost");
    agent.shutdown().await;
}

#[tokio::test]
async fn leaving_removes_tasks_networks_and_records() {
    let (manager, address) = FakeManager::serve().await;
    let directory = tempfile::tempdir().unwrap();
    let executor = Arc::new(FakeExecutor::default());
    let agent = agent(directory.path(), executor.clone(), address).await;
    manager.hears("t1", TaskState::Running).await;
    agent.leave_swarm().await.unwrap();
    assert_eq!(executor.recorded_calls()[2..], ["remove t1", "clear network"]);
    let db = TaskDb::open(directory.path()).unwrap();
    assert!(db.load_tasks().unwrap().is_empty());
}

/// A manager that only redirects to the leader.
#[derive(Clone)]
struct Follower {
    leader: SocketAddr,
    asked: Arc<Mutex<u32>>,
}

impl Follower {
    fn refuse<T>(&self) -> Answer<T> {
        *self.asked.lock().unwrap() += 1;
        let mut status = Status::unavailable("this manager is not the leader");
        status.metadata_mut().insert(LEADER_METADATA, self.leader.to_string().parse().unwrap());
        Err(status)
    }
}

#[tonic::async_trait]
impl Dispatcher for Follower {
    type SessionStream = ReceiverStream<Result<SessionMessage, Status>>;
    type AssignmentsStream = ReceiverStream<Result<AssignmentsMessage, Status>>;
    type ContentsStream = ReceiverStream<Result<ContentPiece, Status>>;
    type TunnelRequestsStream = ReceiverStream<Result<TunnelRequest, Status>>;
    type OpenTunnelStream = ReceiverStream<Result<TunnelPiece, Status>>;
    type ReachNodeStream = ReceiverStream<Result<TunnelPiece, Status>>;

    async fn session(&self, _: Request<SessionRequest>) -> Answer<Self::SessionStream> {
        self.refuse()
    }

    async fn heartbeat(&self, _: Request<HeartbeatRequest>) -> Answer<HeartbeatResponse> {
        self.refuse()
    }

    async fn leave(&self, _: Request<LeaveRequest>) -> Result<Response<LeaveResponse>, Status> {
        Err(Status::unimplemented("not needed"))
    }

    async fn update_task_status(&self, _: Request<UpdateTaskStatusRequest>) -> Answer<UpdateTaskStatusResponse> {
        self.refuse()
    }

    async fn assignments(&self, _: Request<AssignmentsRequest>) -> Answer<Self::AssignmentsStream> {
        self.refuse()
    }

    async fn contents(&self, _: Request<tonic::Streaming<ContentRequest>>) -> Answer<Self::ContentsStream> {
        self.refuse()
    }

    async fn report_network(&self, _: Request<ReportNetworkRequest>) -> Answer<ReportNetworkResponse> {
        self.refuse()
    }

    async fn report_peer_problems(&self, _: Request<ReportPeerProblemsRequest>) -> Answer<ReportPeerProblemsResponse> {
        Err(Status::unimplemented("this manager takes no such reports"))
    }

    async fn await_network(&self, _: Request<AwaitNetworkRequest>) -> Answer<AwaitNetworkResponse> {
        self.refuse()
    }

    async fn tunnel_requests(&self, _: Request<TunnelRequestsRequest>) -> Answer<Self::TunnelRequestsStream> {
        self.refuse()
    }

    async fn attach_containers(&self, _: Request<AttachContainersRequest>) -> Answer<AttachContainersResponse> {
        self.refuse()
    }

    async fn open_tunnel(&self, _: Request<tonic::Streaming<TunnelPiece>>) -> Answer<Self::OpenTunnelStream> {
        self.refuse()
    }

    async fn reach_node(&self, _: Request<tonic::Streaming<TunnelPiece>>) -> Answer<Self::ReachNodeStream> {
        self.refuse()
    }
}

/// Connects to the given address.
struct PlainDial;

#[async_trait]
impl ManagerDialer for PlainDial {
    async fn dial(&self, address: &str) -> Result<Channel, Error> {
        let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{address}")).unwrap();
        endpoint.connect().await.map_err(|e| Error::unavailable(e.to_string()))
    }
}

#[tokio::test]
async fn a_follower_sends_the_agent_straight_to_the_leader() {
    let (manager, leader) = FakeManager::serve().await;
    let follower = Follower { leader, asked: Arc::default() };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let server = tonic::transport::Server::builder().add_service(DispatcherServer::new(follower.clone()));
    tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
    let directory = tempfile::tempdir().unwrap();
    let config = AgentConfig {
        lease: None,
        session_runtime: tokio::runtime::Handle::current(),
        listen_addr: None,
        state_dir: directory.path().to_owned(),
        identity: test_identity(),
        certificates: skep_identity::CertStore::new(directory.path().join("certificates")),
        managers: vec![address.to_string()],
        description: watch::Sender::default().subscribe(),
        data_path_address: String::new(),
        executor: Arc::new(FakeExecutor::default()),
        task_api: Arc::new(Echo),
    };
    let agent = Agent::start_with_dialer(&config, Arc::new(PlainDial)).await.unwrap();
    manager.hears("t1", TaskState::Running).await;
    assert_eq!(*follower.asked.lock().unwrap(), 1);
    agent.shutdown().await;
}

#[tokio::test]
async fn a_tunnel_that_is_asked_for_is_opened_and_served() {
    let (manager, address) = FakeManager::serve().await;
    let directory = tempfile::tempdir().unwrap();
    let agent = agent(directory.path(), Arc::new(FakeExecutor::default()), address).await;
    let heard = || manager.state.lock().unwrap().tunnelled.clone();
    let until = tokio::time::Instant::now() + Duration::from_secs(10);
    while heard().last().is_none_or(|last| !last.ends_with('.')) {
        assert!(tokio::time::Instant::now() < until, "{:?}", heard());
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert_eq!(heard()[0], "tunnel1");
    assert_eq!(heard()[1..].concat(), "hello.");
    agent.shutdown().await;
}

#[tokio::test]
async fn an_attachment_is_requested_until_granted_and_released_when_unused() {
    let (manager, address) = FakeManager::serve().await;
    let directory = tempfile::tempdir().unwrap();
    let agent = agent(directory.path(), Arc::new(FakeExecutor::default()), address).await;
    let attachments = agent.attachments();
    let attachment_request =
        |network: &str| AttachmentRequest { network: network.into(), ..AttachmentRequest::default() };
    let given = attachments.request(attachment_request("open")).await.unwrap();
    assert_eq!(given.addresses, ["10.0.1.2/24".parse().unwrap()]);
    assert_eq!(attachments.request(attachment_request("closed")).await.err(), Some(Error::forbidden("not attachable")));
    drop(given);
    let asked = || manager.state.lock().unwrap().attached.clone();
    let until = tokio::time::Instant::now() + Duration::from_secs(10);
    while asked().last() != Some(&0) {
        assert!(tokio::time::Instant::now() < until, "{:?}", asked());
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    agent.shutdown().await;
}

#[tokio::test]
async fn what_assignments_name_comes_piece_by_piece() {
    let (_manager, address) = FakeManager::serve().await;
    let client = DispatcherClient::new(FakeDial(address).dial("").await.unwrap());
    let contents = SecretConfigFetcher::default();
    // The managers have dropped one of them meanwhile.
    contents.set_required_secrets_and_configs(
        &["dropped", "large"].map(|id| ((SecretOrConfigKind::Config, id.to_owned()), 0)).into(),
    );
    let mut task = new_assigned_task("t1", TaskState::Running);
    let reference = skep_model::service::ConfigReference { config_id: "large".into(), ..Default::default() };
    Arc::make_mut(&mut task.spec).container.configs = vec![reference];
    tokio::select! {
        fetched = contents.run_fetch_loop(client, "1") => panic!("{fetched:?}"),
        () = contents.wait_until_fetched(&task) => {}
        () = tokio::time::sleep(Duration::from_secs(10)) => panic!("it never came"),
    }
    let mut dependencies = TaskSecretsAndConfigs::default();
    contents.add_fetched_secrets_and_configs(&mut dependencies);
    assert_eq!(*dependencies.configs["large"], large_config());
    assert_eq!(dependencies.configs.len(), 1);
}
