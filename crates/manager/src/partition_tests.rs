//! Tests of network partitions between running managers.

use crate::config::{ManagerConfig, SwarmInitOptions};
use crate::control::ControlApi;
use crate::manager::Manager;
use openraft::async_runtime::WatchReceiver;
use skep_identity::{CertificateAuthority, CertificateRequest, Identity, NodeCertificateSubject, StoredIdentity};
use skep_model::node::{Node, Role};
use skep_model::secret::ConfigSpec;
use skep_os::now;
use std::path::Path;
use std::time::{Duration, Instant};

const DEADLINE: Duration = Duration::from_secs(20);

pub(crate) fn config(dir: &Path) -> ManagerConfig {
    let listen_addr = (std::net::Ipv4Addr::LOCALHOST, 0).into();
    let vault = ManagerConfig::data_key_store_for_dir(dir);
    ManagerConfig { state_dir: dir.to_owned(), listen_addr, advertise_addr: String::new(), vault }
}

/// Creates the identity of an additional manager node, as the CA service would.
pub(crate) async fn admitted(first: &Manager, name: &str) -> Identity {
    let replicator = first.replicator();
    let cluster = replicator.store().snapshot().cluster().unwrap().clone();
    let authority = CertificateAuthority::from_pem(&cluster.root_ca.cert_pem, &cluster.root_ca.key_pem).unwrap();
    let request = CertificateRequest::generate().unwrap();
    let subject = NodeCertificateSubject { node_id: name.into(), role: Role::Manager, cluster_id: cluster.id.clone() };
    let chain_pem = authority.sign_csr(request.pem(), &subject, now(), Duration::from_secs(7200)).unwrap();
    let stored = StoredIdentity {
        root_pem: cluster.root_ca.cert_pem.clone(),
        chain_pem,
        key_pem: request.key_pem().to_owned().into(),
    };
    let mut node = Node { id: name.into(), role: Role::Manager, ..Node::default() };
    node.spec.role = Role::Manager;
    let writes = skep_cluster::edit::add_joining_node(&replicator.store().snapshot(), node).unwrap();
    replicator.propose(writes, false).await.unwrap();
    Identity::new(&stored).unwrap()
}

pub(crate) async fn eventually(what: &str, check: impl Fn() -> bool) {
    let begin = Instant::now();
    while !check() {
        assert!(begin.elapsed() < DEADLINE, "never: {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

pub(crate) async fn write(control: &ControlApi, name: &str) -> skep_model::Result<()> {
    control.create_config(ConfigSpec { name: name.into(), data: b"x".to_vec(), ..Default::default() }).await.map(drop)
}

/// The leader and two others.
pub(crate) async fn three(dirs: &[tempfile::TempDir; 3]) -> (Manager, Vec<Manager>) {
    let first = Manager::bootstrap_swarm(config(dirs[0].path()), SwarmInitOptions::default()).await.unwrap();
    let mut others = Vec::new();
    for (dir, name) in dirs[1..].iter().zip(["second", "third"]) {
        let identity = admitted(&first, name).await;
        let through = [first.advertise_addr().to_owned()];
        others.push(Manager::join_raft(config(dir.path()), identity, &through).await.unwrap());
    }
    (first, others)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_manager_that_reaches_all_leads_when_two_cannot_reach_each_other() {
    let dirs = [0; 3].map(|_| tempfile::tempdir().unwrap());
    let (first, others) = three(&dirs).await;
    first.replicator().simulate_one_way_partition(others[1].replicator());
    others[1].replicator().simulate_one_way_partition(first.replicator());
    let middle = others[0].control_api();
    eventually("the one in the middle leads", || middle.leader_id().as_ref() == Some(middle.node_id())).await;
    for (manager, name) in [(&first, "a"), (&others[0], "b"), (&others[1], "c")] {
        let control = manager.control_api();
        eventually("it hears the leader", || control.leader_id().as_ref() == Some(middle.node_id())).await;
        write(&control, name).await.unwrap();
    }
    for manager in others.into_iter().chain([first]) {
        manager.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopped_leader_closes_its_log_although_its_followers_do_not_respond() {
    let dirs = [0; 3].map(|_| tempfile::tempdir().unwrap());
    let (first, others) = three(&dirs).await;
    for manager in others.iter().chain([&first]) {
        manager.replicator().simulate_network_latency(Duration::from_secs(3600));
    }
    // Only the transfer of a large entry has a timeout that outlasts the shutdown.
    let large = ConfigSpec { name: "large".into(), data: vec![1; 100_000], ..Default::default() };
    first.control_api().create_config(large).await.unwrap_err();
    first.shutdown().await;
    let log = std::fs::File::open(dirs[0].path().join("raft/log/db")).unwrap();
    eventually("the log is unlocked", || log.try_lock().is_ok()).await;
    for manager in others {
        manager.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_that_the_leader_committed_is_not_reported_as_refused() {
    let dirs = [0; 3].map(|_| tempfile::tempdir().unwrap());
    let (first, others) = three(&dirs).await;
    let isolated = others[1].control_api();
    write(&isolated, "before").await.unwrap();

    // The third manager can still forward a write, but receives no more entries.
    for sender in [&first, &others[0]] {
        sender.replicator().simulate_one_way_partition(others[1].replicator());
    }
    let error = write(&isolated, "committed").await.unwrap_err();
    assert!(error.message.contains("the leader has committed the command"), "{error}");
    assert!(first.control_api().configs().iter().any(|config| config.spec.name == "committed"));
    for manager in others.into_iter().chain([first]) {
        manager.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_in_the_log_of_a_leader_without_a_quorum_is_not_reported_as_refused() {
    let dirs = [0; 3].map(|_| tempfile::tempdir().unwrap());
    let (first, others) = three(&dirs).await;
    write(&first.control_api(), "before").await.unwrap();
    first.replicator().simulate_partition(true);
    let error = first.replicator().propose(Vec::new(), false).await.unwrap_err();
    assert!(error.to_string().contains("may still take effect"), "{error}");
    for manager in others.into_iter().chain([first]) {
        manager.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_without_a_majority_refuses_writes_and_follows_when_it_is_back() {
    let dirs = [0; 3].map(|_| tempfile::tempdir().unwrap());
    let (first, others) = three(&dirs).await;
    let old = first.control_api();
    let new = others[0].control_api();
    write(&old, "before").await.unwrap();

    first.replicator().simulate_partition(true);
    // Its lease lasts a moment longer, but writes accepted then are not acknowledged.
    write(&old, "lost").await.unwrap_err();
    let refused = old.require_swarm_has_leader().unwrap_err();
    assert!(refused.message.contains("The swarm does not have a leader"), "{refused}");
    let begin = Instant::now();
    write(&old, "refused").await.unwrap_err();
    assert!(begin.elapsed() < Duration::from_secs(1), "it is refused at once");
    assert!(old.configs().iter().any(|config| config.spec.name == "before"), "reads are answered");

    write(&new, "after").await.unwrap();
    assert_ne!(new.leader_id().as_ref(), Some(old.node_id()));

    first.replicator().simulate_partition(false);
    eventually("all stores are the same", || {
        let digests = [&old, &new, &others[1].control_api()].map(ControlApi::store_digest);
        digests[0] == digests[1] && digests[1] == digests[2]
    })
    .await;
    let names: Vec<String> = old.configs().iter().map(|config| config.spec.name.clone()).collect();
    assert!(names.contains(&"after".to_owned()) && !names.contains(&"refused".to_owned()), "{names:?}");
    eventually("it follows", || old.leader_id().is_some()).await;
    write(&old, "again").await.unwrap();
    for manager in others.into_iter().chain([first]) {
        manager.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_manager_that_lags_does_not_deny_an_acknowledged_write() {
    let dirs = [0; 3].map(|_| tempfile::tempdir().unwrap());
    let (first, others) = three(&dirs).await;
    let lagging = others[1].control_api();
    others[1].replicator().simulate_partition(true);
    write(&first.control_api(), "new").await.unwrap();
    assert_eq!(lagging.remove_config("new").await.unwrap_err().kind, skep_model::ErrorKind::Unavailable);

    others[1].replicator().simulate_partition(false);
    eventually("it follows", || lagging.leader_id().is_some()).await;
    lagging.remove_config("new").await.unwrap();
    assert_eq!(lagging.remove_config("new").await.unwrap_err().kind, skep_model::ErrorKind::NotFound);
    for manager in others.into_iter().chain([first]) {
        manager.shutdown().await;
    }
}

/// Managers on two continents.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn distant_managers_keep_their_leader_and_elect_another() {
    let dirs = [0; 3].map(|_| tempfile::tempdir().unwrap());
    let (first, others) = three(&dirs).await;
    for manager in others.iter().chain([&first]) {
        manager.replicator().simulate_network_latency(Duration::from_millis(200));
    }
    let control = first.control_api();
    let term = || first.replicator().openraft_handle().metrics().borrow_watched().current_term;
    let before = term();
    for number in 0..20 {
        write(&control, &format!("c{number}")).await.unwrap();
    }
    assert_eq!(term(), before, "nobody stood for election");

    first.replicator().simulate_partition(true);
    let other = others[0].control_api();
    eventually("another one leads", || other.leader_id().is_some_and(|leader| leader != *control.node_id())).await;
    write(&other, "after").await.unwrap();
    for manager in others.into_iter().chain([first]) {
        manager.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_log_is_compacted_as_the_settings_say() {
    let dir = tempfile::tempdir().unwrap();
    let mut init = SwarmInitOptions::default();
    init.spec.snapshot_interval = 50;
    init.spec.log_entries_for_slow_followers = 10;
    let manager = Manager::bootstrap_swarm(config(dir.path()), init).await.unwrap();
    let control = manager.control_api();
    for number in 0..120 {
        write(&control, &format!("c{number}")).await.unwrap();
    }
    let replicator = manager.replicator();
    eventually("there are two snapshots' worth", || replicator.snapshot_and_purged_indices().0 >= 100).await;
    eventually("the log begins a little before", || replicator.snapshot_and_purged_indices().1 >= 90).await;
    let (snapshot, purged) = replicator.snapshot_and_purged_indices();
    assert!(snapshot - purged >= 10, "entries stay for slow followers");
    assert!(dir.path().join("raft/snapshot").exists());
    // From now on rarely.
    let cluster = control.redacted_cluster().unwrap();
    let spec = skep_model::cluster::ClusterSpec { snapshot_interval: 1_000_000, ..cluster.spec.clone() };
    control.update_cluster(cluster.meta.version, spec, Default::default()).await.unwrap();
    for number in 0..60 {
        write(&control, &format!("d{number}")).await.unwrap();
    }
    assert_eq!(replicator.snapshot_and_purged_indices(), (snapshot, purged));
    manager.shutdown().await;
}
