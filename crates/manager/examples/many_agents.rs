//! A load generator that runs many simulated agents in one process against a leader. They use real sessions over mutual
//! TLS, with heartbeats, assignments and a status for every task step, but run no containers.
//!
//! Usage: `many_agents HOST:PORT JOIN_TOKEN`. Each input line is a number of agents to grow to, and a line of JSON is
//! printed once all have a session. Exits at the end of input.

#![allow(clippy::unwrap_used, clippy::print_stdout, clippy::print_stderr, reason = "a measurement, for people")]

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use skep_identity::{CertificateRequest, Identity, JoinToken, StoredIdentity, connect_for_join};
use skep_model::node::{NodeDescription, Platform};
use skep_model::task::{Task, TaskContainerStatus, TaskState, TaskStatus};
use skep_proto::ca::IssueNodeCertificateRequest;
use skep_proto::ca::node_ca_client::NodeCaClient;
use skep_proto::codec::{decode, encode};
use skep_proto::dispatcher::assignment_change::{Action, Item};
use skep_proto::dispatcher::dispatcher_client::DispatcherClient;
use skep_proto::dispatcher::{
    AssignmentsMessage, AssignmentsRequest, HeartbeatRequest, ReportNetworkRequest, SessionMessage, SessionRequest,
    TaskStatusUpdate, TunnelRequest, TunnelRequestsRequest, UpdateTaskStatusRequest,
};
use std::collections::BTreeMap;
use std::error::Error;
use std::io::BufRead;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tonic::Streaming;
use tonic::transport::Channel;

/// Number of agents that connect concurrently. A manager allows at most 256 handshakes per address.
const CONNECTING_MAX: usize = 64;
/// Heartbeat interval as a fraction of the period, slightly early like real agents.
const HEARTBEAT_SHARE: std::ops::Range<f64> = 0.8..0.95;
const TRIES_MAX: usize = 5;
const RETRY: Duration = Duration::from_millis(500);
const MESSAGE_BYTES_MAX: usize = 128 * 1024 * 1024;
/// The states that a node reports for a starting task.
const STEPS: [TaskState; 3] = [TaskState::Preparing, TaskState::Starting, TaskState::Running];

type BoxError = Box<dyn Error + Send + Sync>;

fn main() -> Result<(), BoxError> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [address, token] = args.as_slice() else { return Err("usage: many_agents HOST:PORT JOIN_TOKEN".into()) };
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard)?;
    let runtime = tokio::runtime::Runtime::new()?;
    let swarm = Arc::new(SwarmUnderTest {
        address: address.clone(),
        token: token.parse()?,
        coming: Semaphore::new(CONNECTING_MAX),
        lost: AtomicUsize::new(0),
    });
    let mut count = 0;
    for line in std::io::stdin().lock().lines() {
        let wanted: usize = line?.trim().parse()?;
        let begin = Instant::now();
        runtime.block_on(start_more_agents(&swarm, count, wanted))?;
        count = count.max(wanted);
        let secs = begin.elapsed().as_secs_f64();
        let lost = swarm.lost.load(Ordering::Relaxed);
        println!("{{\"agents\":{count},\"secs\":{secs:.3},\"lost\":{lost}}}");
    }
    Ok(())
}

struct SwarmUnderTest {
    address: String,
    token: JoinToken,
    coming: Semaphore,
    /// Number of sessions that ended unexpectedly.
    lost: AtomicUsize,
}

async fn start_more_agents(swarm: &Arc<SwarmUnderTest>, from: usize, to: usize) -> Result<(), BoxError> {
    let mut coming = JoinSet::new();
    for number in from..to {
        let swarm = swarm.clone();
        coming.spawn(async move {
            let permit = swarm.coming.acquire().await?;
            let agent = SimulatedAgent::start(&swarm, number).await?;
            drop(permit);
            let swarm = swarm.clone();
            tokio::spawn(async move {
                if let Err(reason) = agent.run_session().await {
                    swarm.lost.fetch_add(1, Ordering::Relaxed);
                    eprintln!("agent {number}: {reason}");
                }
            });
            Ok::<_, BoxError>(())
        });
    }
    while let Some(ended) = coming.join_next().await {
        ended??;
    }
    Ok(())
}

/// Joins with the token, retrying if a busy manager rejects the request.
async fn join_swarm(swarm: &SwarmUnderTest) -> Result<Identity, BoxError> {
    let request = CertificateRequest::generate()?;
    let mut tries = 1;
    loop {
        let message = IssueNodeCertificateRequest {
            csr_pem: request.pem().to_owned(),
            token: swarm.token.to_secret_string(),
            availability: String::new(),
            ..Default::default()
        };
        let asked = async {
            let channel = connect_for_join(&swarm.address, &swarm.token).await?;
            Ok::<_, BoxError>(NodeCaClient::new(channel).issue_node_certificate(message).await?.into_inner())
        };
        match asked.await {
            Ok(response) => {
                return Ok(Identity::new(&StoredIdentity {
                    root_pem: response.root_ca_pem,
                    chain_pem: response.certificate_chain_pem,
                    key_pem: request.key_pem().to_owned().into(),
                })?);
            }
            Err(_) if tries < TRIES_MAX => tries += 1,
            Err(reason) => return Err(reason),
        }
        tokio::time::sleep(RETRY).await;
    }
}

/// One simulated node's session with its manager.
struct SimulatedAgent {
    client: DispatcherClient<Channel>,
    session_id: String,
    period: Duration,
    session: Streaming<SessionMessage>,
    assignments: Streaming<AssignmentsMessage>,
    tunnels: Streaming<TunnelRequest>,
}

impl SimulatedAgent {
    async fn start(swarm: &SwarmUnderTest, number: usize) -> Result<Self, BoxError> {
        let identity = join_swarm(swarm).await?;
        let channel = identity.connect_to_manager(&swarm.address).await?;
        let mut client = DispatcherClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let description = NodeDescription {
            hostname: format!("agent{number}"),
            platform: Platform { architecture: "x86_64".into(), os: "linux".into(), unknown: Default::default() },
            nano_cpus: 4_000_000_000,
            memory_bytes: 8 << 30,
            trust_root_pem: identity.root_pem().to_string(),
            ..NodeDescription::default()
        };
        let data_path_address = format!("10.{}.{}.{}", 200 + number / 65_536, number / 256 % 256, number % 256);
        let request =
            SessionRequest { description: encode(&description), data_path_address, ..SessionRequest::default() };
        let mut session = client.session(request).await?.into_inner();
        let first = session.message().await?.ok_or("the session has ended")?;
        let session_id = first.session_id;
        let request = AssignmentsRequest { session_id: session_id.clone(), ..Default::default() };
        let assignments = client.assignments(request).await?.into_inner();
        let request = TunnelRequestsRequest { session_id: session_id.clone() };
        let tunnels = client.tunnel_requests(request).await?.into_inner();
        let period = Duration::from_millis(first.heartbeat_period_ms);
        Ok(Self { client, session_id, period, session, assignments, tunnels })
    }

    /// Serves the session until the manager ends it.
    async fn run_session(self) -> Result<(), BoxError> {
        let Self { client, session_id, period, mut session, assignments, mut tunnels } = self;
        let ended = || BoxError::from("a stream has ended");
        tokio::select! {
            ended = send_heartbeats(client.clone(), &session_id, period) => ended,
            ended = follow_assignments(client.clone(), &session_id, assignments) => ended,
            reason = async { while session.message().await?.is_some() {} Ok::<_, BoxError>(()) } => reason.and(Err(ended())),
            reason = async { while tunnels.message().await?.is_some() {} Ok::<_, BoxError>(()) } => reason.and(Err(ended())),
        }
    }
}

async fn send_heartbeats(
    mut client: DispatcherClient<Channel>,
    session_id: &str,
    period: Duration,
) -> Result<(), BoxError> {
    loop {
        let share = rand::random_range(HEARTBEAT_SHARE);
        tokio::time::sleep(period.mul_f64(share)).await;
        client.heartbeat(HeartbeatRequest { session_id: session_id.to_owned() }).await?;
    }
}

/// Receives assignments and reports the statuses that a real node would.
async fn follow_assignments(
    mut client: DispatcherClient<Channel>,
    session_id: &str,
    mut assignments: Streaming<AssignmentsMessage>,
) -> Result<(), BoxError> {
    let mut states: BTreeMap<String, TaskState> = BTreeMap::new();
    while let Some(message) = assignments.message().await? {
        let mut network = false;
        let mut wanted: BTreeMap<String, TaskState> = BTreeMap::new();
        for change in message.changes {
            match change.item {
                Some(Item::Task(bytes)) => {
                    let task: Task = decode(&bytes)?;
                    if change.action == i32::from(Action::Update) {
                        wanted.insert(task.id.0, task.desired_state);
                    } else {
                        states.remove(task.id.as_str());
                    }
                }
                Some(Item::NetworkState(_) | Item::NetworkChange(_)) => network = true,
                Some(
                    Item::Secret(_)
                    | Item::Config(_)
                    | Item::SecretContent(_)
                    | Item::ConfigContent(_)
                    | Item::ProxyTable(_),
                )
                | None => {}
            }
        }
        if network {
            let request = ReportNetworkRequest { session_id: session_id.to_owned(), generation: message.results_in };
            client.report_network(request).await?;
        }
        for (id, desired) in wanted {
            let ends = [TaskState::Shutdown];
            let steps: &[TaskState] = if desired > TaskState::Running { &ends } else { &STEPS };
            for step in steps {
                if states.get(&id).is_none_or(|state| state < step) {
                    report_task_state(&mut client, session_id, &id, *step).await?;
                    states.insert(id.clone(), *step);
                }
            }
        }
    }
    Err("the assignments have ended".into())
}

async fn report_task_state(
    client: &mut DispatcherClient<Channel>,
    session_id: &str,
    id: &str,
    state: TaskState,
) -> Result<(), BoxError> {
    let timestamp = skep_os::now();
    let container = Some(TaskContainerStatus { container_id: id.into(), ..TaskContainerStatus::default() });
    let status = TaskStatus { state, timestamp, container, ..TaskStatus::default() };
    let updates = vec![TaskStatusUpdate { task_id: id.to_owned(), status: encode(&status) }];
    client.update_task_status(UpdateTaskStatusRequest { session_id: session_id.to_owned(), updates }).await?;
    Ok(())
}
