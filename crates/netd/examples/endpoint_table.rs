//! Measures the cost of an endpoint change on a node that knows many endpoints. Prints one line per size.
//!
//! `cargo run --release -p skep-netd --example endpoint_table -- PROGRAM [--json] [SERVICES ...]`. Run as root and in
//! new namespaces (`unshare --net --mount`), because it starts `PROGRAM netd` there.

#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "a measurement, for people")]
#![allow(clippy::disallowed_types, clippy::disallowed_methods, reason = "it reads the clock to measure")]

use hyper_util::rt::TokioIo;
use skep_model::id::{NetworkId, ServiceId, TaskId};
use skep_model::network::mac_from_ip;
use skep_model::network_state::state_delta::ClusterNetDelta;
use skep_model::network_state::{
    ClusterNetState, DesiredNetwork, DesiredService, NetdStatus, NetworkKind, RemoteEndpoint, ServiceBackend, Subnet,
};
use skep_proto::codec;
use skep_proto::netd::netd_client::NetdClient;
use skep_proto::netd::{Caller, State};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use tokio::net::UnixStream;
use tonic::transport::{Channel, Endpoint};

const SIZES: [u32; 2] = [100, 1_000];
const TASKS_PER_SERVICE: u32 = 10;
const NODES: u32 = 1_000;
/// Number of changes measured, each on different services.
const CHANGES: u32 = 100;
/// Number of tasks that move in one bulk change.
const AT_ONCE: u32 = 10;
const OWN_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 99, 255, 1);
/// The first IPv4 address given to tasks on the benchmark's overlay, 10.0.0.0/15.
const TASKS: u32 = 0x0a00_0100;
const SERVICES: u32 = 0x0a01_0100;
/// Tasks in the benchmark are initially numbered below this value. A task that moves gets a number above it, and thus a
/// new address.
const FREE: u32 = 0x8000;
const MESSAGE_BYTES_MAX: usize = 64 * 1024 * 1024;
const START_DEADLINE: Duration = Duration::from_secs(10);

fn main() {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let program = words.iter().find(|word| word.contains('/')).expect("the path of skep");
    let given: Vec<u32> = words.iter().filter_map(|word| word.parse().ok()).collect();
    let sizes = if given.is_empty() { SIZES.to_vec() } else { given };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    for services in sizes {
        let measured = runtime.block_on(measure_endpoint_updates(Path::new(program), services));
        if words.iter().any(|word| word == "--json") { measured.print_json() } else { measured.print() }
    }
}

struct BenchmarkResult {
    services: u32,
    loaded: Duration,
    /// Median time from the call until netd responds, which it does once the kernel is updated.
    changed: Duration,
    /// Median time for a change that moves [`AT_ONCE`] tasks.
    many_changed: Duration,
    table_bytes: usize,
    /// Size of one change, as sent from manager to agent and on to netd.
    change_bytes: usize,
    /// netd's proportional set size (PSS).
    pss_kib: u64,
}

impl BenchmarkResult {
    fn print(&self) {
        println!(
            "{} services of {TASKS_PER_SERVICE} tasks: told in {:.2?} and {} bytes; a task moves in {:.2?} and {} bytes, \
             {AT_ONCE} at once in {:.2?}; netd takes {} KiB",
            self.services,
            self.loaded,
            self.table_bytes,
            self.changed,
            self.change_bytes,
            self.many_changed,
            self.pss_kib
        );
    }

    fn print_json(&self) {
        println!(
            r#"{{"services":{},"endpoints":{},"loaded_ms":{},"changed_ms":{},"many_changed_ms":{},"table_bytes":{},"change_bytes":{},"pss_kib":{}}}"#,
            self.services,
            self.services * TASKS_PER_SERVICE,
            self.loaded.as_secs_f64() * 1e3,
            self.changed.as_secs_f64() * 1e3,
            self.many_changed.as_secs_f64() * 1e3,
            self.table_bytes,
            self.change_bytes,
            self.pss_kib
        );
    }
}

async fn measure_endpoint_updates(program: &Path, services: u32) -> BenchmarkResult {
    let netd = NetdProcess::start(program);
    let mut client = netd.client().await;
    let mut state = build_cluster_state(services);
    let body = codec::encode(&state);
    let table_bytes = body.len();
    let start = Instant::now();
    client.set_cluster(State { body }).await.unwrap();
    let loaded = start.elapsed();
    let status = client.status(Caller { version: env!("CARGO_PKG_VERSION").into() }).await.unwrap().into_inner().body;
    let status: NetdStatus = codec::decode(&status).unwrap();
    assert!(status.failing.is_empty(), "{:?}", status.failing);
    let (changed, change_bytes) = time_task_moves(&mut client, &mut state, 1).await;
    let (many_changed, _) = time_task_moves(&mut client, &mut state, AT_ONCE).await;
    BenchmarkResult { services, loaded, changed, many_changed, table_bytes, change_bytes, pss_kib: netd.pss_kib() }
}

/// Applies [`CHANGES`] changes that each move `tasks` tasks. Returns the median time and the size of the last.
async fn time_task_moves(
    client: &mut NetdClient<Channel>,
    state: &mut ClusterNetState,
    tasks: u32,
) -> (Duration, usize) {
    let mut times = Vec::new();
    let mut bytes = 0;
    for number in 0..CHANGES {
        let mut next = state.clone();
        next.generation += 1;
        for task in 0..tasks {
            let service = (number * state.services.len() as u32 / CHANGES + task) as usize % state.services.len();
            move_task(&mut next, service);
        }
        next.sort();
        let body = codec::encode(&ClusterNetDelta::between(state, &next));
        bytes = body.len();
        let start = Instant::now();
        client.change_cluster(State { body }).await.unwrap();
        times.push(start.elapsed());
        *state = next;
    }
    times.sort();
    (times[times.len() / 2], bytes)
}

/// Builds a network state with one overlay and `services` services on it, whose tasks all run on other nodes.
fn build_cluster_state(services: u32) -> ClusterNetState {
    let network = NetworkId("overlaynetworkidoflength25".into());
    let tasks = services * TASKS_PER_SERVICE;
    let service = |number: u32| DesiredService {
        id: ServiceId(format!("service{number:018}")),
        name: format!("service{number}"),
        aliases: Vec::new(),
        network: network.clone(),
        vip: Some(u32_to_ip(SERVICES + number)),
        vip_ipv6: None,
        by_source: false,
        resolves_to_own_task: false,
        backends: (0..TASKS_PER_SERVICE)
            .map(|slot| task_backend(number, slot, number * TASKS_PER_SERVICE + slot))
            .collect(),
    };
    let mut state = ClusterNetState {
        generation: 1,
        data_path_address: Some(OWN_ADDRESS.into()),
        networks: vec![DesiredNetwork {
            id: network.clone(),
            name: "bench".into(),
            kind: NetworkKind::Overlay { vni: 4097, vxlan_port: 4789 },
            subnets: vec![Subnet { net: "10.0.0.0/15".parse().unwrap(), gateway: Some(u32_to_ip(0x0a00_0001)) }],
            internal: false,
            mtu: 0,
            dns: true,
            encrypted: false,
            exits: Vec::new(),
        }],
        remotes: BTreeMap::from([(
            network.clone(),
            (0..tasks).map(|task| remote_endpoint(task, task % NODES)).collect(),
        )]),
        load_balancer_addresses: BTreeMap::from([(network.clone(), "10.0.0.2/15".parse().unwrap())]),
        services: (0..services).map(service).collect(),
        ..ClusterNetState::default()
    };
    state.sort();
    state
}

/// The first task of a service is replaced by one on another node, with another address.
fn move_task(next: &mut ClusterNetState, service: usize) {
    let remotes = next.remotes.values_mut().next().unwrap();
    let old = next.services[service].backends.remove(0);
    // Pick a number above all earlier ones, so that no address is reused.
    let highest = remotes.iter().filter_map(|remote| address_to_task_number(remote.addresses[0])).max().unwrap();
    let free = highest.max(FREE) + 1;
    let moved =
        ServiceBackend { task: TaskId(format!("moved{free:020}")), address: u32_to_ip(TASKS + free), ..old.clone() };
    next.services[service].backends.push(moved);
    remotes.retain(|remote| remote.addresses[0] != old.address);
    remotes.push(remote_endpoint(free, free % NODES));
}

fn address_to_task_number(address: IpAddr) -> Option<u32> {
    let IpAddr::V4(address) = address else { return None };
    u32::from(address).checked_sub(TASKS)
}

fn task_backend(service: u32, slot: u32, task: u32) -> ServiceBackend {
    let id = format!("task{task:021}");
    ServiceBackend {
        name: format!("service{service}.{}.{id}", slot + 1),
        aliases: vec![format!("{task:012x}")],
        task: TaskId(id),
        address: u32_to_ip(TASKS + task),
        weight: 1,
    }
}

fn remote_endpoint(task: u32, node: u32) -> RemoteEndpoint {
    let own = u32_to_ip(TASKS + task);
    RemoteEndpoint {
        addresses: vec![own],
        mac: mac_from_ip(own),
        tunnel: u32_to_ip(0x0a63_0001 + node),
        responds_to_probes: false,
    }
}

fn u32_to_ip(number: u32) -> IpAddr {
    Ipv4Addr::from(number).into()
}

/// A private netd process, which is stopped and cleaned up on drop.
struct NetdProcess {
    process: Child,
    directory: PathBuf,
}

impl NetdProcess {
    fn start(program: &Path) -> Self {
        let directory = std::env::temp_dir().join(format!("skep-endpoint-table-{}", std::process::id()));
        std::fs::create_dir_all(&directory).unwrap();
        // Use a tmpfs, like /run on a real host.
        let kind = Some("tmpfs");
        let no_text = None::<&str>;
        nix::mount::mount(kind, &directory, kind, nix::mount::MsFlags::empty(), no_text).unwrap();
        let link = format!("ip link set lo up && ip address replace {OWN_ADDRESS}/16 dev lo");
        assert!(Command::new("sh").args(["-c", &link]).status().unwrap().success());
        let path = |name: &str| directory.join(name).into_os_string();
        let process = Command::new(program)
            .args(["netd".into(), "--socket".into(), path("netd.sock"), "--state".into(), path("state")])
            .args(["--balancer", "nftables"])
            .stdin(Stdio::null())
            .spawn()
            .unwrap();
        Self { process, directory }
    }

    async fn client(&self) -> NetdClient<Channel> {
        let socket = self.directory.join("netd.sock");
        let deadline = Instant::now() + START_DEADLINE;
        while !socket.exists() {
            assert!(Instant::now() < deadline, "netd does not listen");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let connect = tower::service_fn(move |_| {
            let socket = socket.clone();
            async move { Ok::<_, std::io::Error>(TokioIo::new(UnixStream::connect(socket).await?)) }
        });
        let channel = Endpoint::from_static("http://netd").connect_with_connector(connect).await.unwrap();
        NetdClient::new(channel).max_encoding_message_size(MESSAGE_BYTES_MAX)
    }

    fn pss_kib(&self) -> u64 {
        let rollup = std::fs::read_to_string(format!("/proc/{}/smaps_rollup", self.process.id())).unwrap();
        let line = rollup.lines().find_map(|line| line.strip_prefix("Pss:")).unwrap();
        line.split_whitespace().next().unwrap().parse().unwrap()
    }
}

impl Drop for NetdProcess {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        // With the namespaces that are mounted there.
        let _ = nix::mount::umount2(&self.directory, nix::mount::MntFlags::MNT_DETACH);
        let _ = std::fs::remove_dir(&self.directory);
    }
}
