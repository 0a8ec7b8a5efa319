//! Tests of managers that have another's address, a diverged store, or a lost log.

use crate::config::{ManagerConfig, SwarmInitOptions};
use crate::manager::Manager;
use crate::partition_tests::{admitted, config, eventually, three, write};
use crate::raft::LeadershipState;
use skep_cluster::store_command::{Command, Write};
use skep_identity::Identity;
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(20);
/// Elections take a fraction of a second.
const ELECTED_WITHIN: Duration = Duration::from_secs(3);

async fn stop(managers: impl IntoIterator<Item = Manager>) {
    for manager in managers {
        manager.shutdown().await;
    }
}

/// Bootstraps a manager and stops it. Returns what is needed to restart it on the same port.
async fn stopped_manager(dir: &tempfile::TempDir) -> (ManagerConfig, Identity) {
    let manager = Manager::bootstrap_swarm(config(dir.path()), SwarmInitOptions::default()).await.unwrap();
    let same_port = ManagerConfig { listen_addr: manager.local_addr(), ..config(dir.path()) };
    let identity = manager.identity().clone();
    manager.shutdown().await;
    (same_port, identity)
}

#[tokio::test]
async fn a_manager_refuses_connections_while_it_replays_its_log() {
    let dir = tempfile::tempdir().unwrap();
    let (config, identity) = stopped_manager(&dir).await;
    let address = config.listen_addr;
    let mut opening = Manager::open_existing(config, identity);
    assert!(futures_util::poll!(&mut opening).is_pending());
    let refused = std::net::TcpStream::connect(address).unwrap_err();
    assert_eq!(refused.kind(), std::io::ErrorKind::ConnectionRefused);
    opening.await.unwrap().shutdown().await;
}

#[tokio::test]
async fn a_voter_that_joins_again_refuses_connections_while_it_replays_its_log() {
    let dir = tempfile::tempdir().unwrap();
    let (config, identity) = stopped_manager(&dir).await;
    let address = config.listen_addr;
    let mut joining = Box::pin(Manager::join_raft(config, identity, &[]));
    assert!(futures_util::poll!(&mut joining).is_pending());
    let refused = std::net::TcpStream::connect(address).unwrap_err();
    assert_eq!(refused.kind(), std::io::ErrorKind::ConnectionRefused);
    joining.await.unwrap().shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_manager_starts_once_its_port_is_free() {
    let dir = tempfile::tempdir().unwrap();
    let (config, identity) = stopped_manager(&dir).await;
    let occupant = tokio::net::TcpListener::bind(config.listen_addr).await.unwrap();
    let error = Manager::open_existing(config.clone(), identity.clone()).await.err().unwrap();
    assert!(error.message.contains("cannot listen on"), "{error}");
    drop(occupant);
    let manager = Manager::open_existing(config, identity).await.unwrap();
    write(&manager.control_api(), "after").await.unwrap();
    manager.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_manager_at_anothers_address_does_not_vote_for_it() {
    let dirs = [0; 3].map(|_| tempfile::tempdir().unwrap());
    let (first, mut others) = three(&dirs).await;
    let gone = others.pop().unwrap();
    let lone = others.pop().unwrap();
    let gone_id = gone.replicator().raft_id();
    let gone_address = gone.local_addr();
    stop([gone, first]).await;
    let listener = tokio::net::TcpListener::bind(gone_address).await.unwrap();
    let own_address = lone.local_addr();
    let taken = tokio::spawn(async move {
        loop {
            let (mut from, _) = listener.accept().await.unwrap();
            let mut to = tokio::net::TcpStream::connect(own_address).await.unwrap();
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut from, &mut to).await });
        }
    });
    let is_noticed =
        || lone.replicator().last_rpc_error(gone_id).is_some_and(|e| e.contains("the manager at its address"));
    eventually("it notices whom it reaches", is_noticed).await;
    let mut leadership = lone.replicator().watch_leadership();
    // The old leader may have transferred leadership to it when stopping.
    eventually("it has lost the majority", || *lone.replicator().watch_leadership().borrow() != LeadershipState::Us)
        .await;
    let elected = leadership.wait_for(|now| *now == LeadershipState::Us);
    assert!(tokio::time::timeout(ELECTED_WITHIN, elected).await.is_err(), "it is a majority by itself");
    write(&lone.control_api(), "lost").await.unwrap_err();
    taken.abort();
    stop([lone]).await;
}

/// Rejoins a failed manager as a new member, as the daemon does.
async fn rejoin(dir: &tempfile::TempDir, failed: Manager, through: &Manager) -> Manager {
    let identity = failed.identity().clone();
    let config = config(dir.path());
    failed.shutdown().await;
    assert!(!Manager::has_resumable_raft_state(&config), "it would go on as it is");
    Manager::join_raft(config, identity, &[through.advertise_addr().to_owned()]).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_differs_is_found_and_mended() {
    let dirs = [0; 3].map(|_| tempfile::tempdir().unwrap());
    let (first, mut others) = three(&dirs).await;
    write(&first.control_api(), "kept").await.unwrap();
    let third = others.pop().unwrap();
    let second = others.pop().unwrap();
    let handle = second.replicator().store();
    eventually("it has the config", || !second.control_api().configs().is_empty()).await;
    let lost = second.control_api().configs()[0].clone();
    let key =
        skep_cluster::store_command::ObjectKey::new(skep_cluster::store_command::ObjectKind::Config, lost.id.as_str());
    let remove = Write::Remove { key, expected: lost.meta.version };
    let index = handle.snapshot().applied_index() + 1;
    // This also makes it ignore the next real entry.
    handle.apply_command(index, &Command { id: "planted".into(), writes: vec![remove], ..Command::default() }).unwrap();
    assert!(second.control_api().configs().is_empty());
    // Stores are compared only after a write, and that for the first one may be over.
    write(&first.control_api(), "later").await.unwrap();

    let reason = tokio::time::timeout(DEADLINE, second.wait_for_failure()).await.expect("it is not noticed");
    assert!(Manager::is_raft_rejoin_error(&reason), "{reason}");
    let second = rejoin(&dirs[1], second, &first).await;
    eventually("all stores are the same", || {
        let digests = [&first, &second, &third].map(|manager| manager.control_api().store_digest());
        digests[0] == digests[1] && digests[1] == digests[2]
    })
    .await;
    assert_eq!(second.control_api().configs().len(), 2);
    stop([second, third, first]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_manager_without_its_log_is_not_a_member_until_it_has_rejoined() {
    let dirs = [0; 3].map(|_| tempfile::tempdir().unwrap());
    let (first, mut others) = three(&dirs).await;
    write(&first.control_api(), "kept").await.unwrap();
    let third = others.pop().unwrap();
    let second = others.pop().unwrap();
    let previous_id = second.replicator().raft_id();
    let identity = second.identity().clone();
    second.shutdown().await;
    std::fs::remove_dir_all(dirs[1].path().join("raft/log")).unwrap();

    let config = config(dirs[1].path());
    let refused = Manager::open_existing(config.clone(), identity.clone()).await.err().unwrap();
    assert!(refused.message.contains("neither votes nor leads"), "{refused}");
    assert!(!Manager::has_resumable_raft_state(&config));
    // While no manager is reachable, the old files stay.
    let nowhere = ["127.0.0.1:1".to_owned()];
    let refused = Manager::join_raft(config.clone(), identity.clone(), &nowhere).await.err().unwrap();
    assert!(refused.message.contains("--force-new-cluster"), "{refused}");
    assert!(dirs[1].path().join("raft/joined").exists());

    let through = [first.advertise_addr().to_owned()];
    let second = Manager::join_raft(config.clone(), identity, &through).await.unwrap();
    assert_ne!(second.replicator().raft_id(), previous_id);
    eventually("it has the config", || second.control_api().configs().len() == 1).await;
    let members = first.replicator().members();
    assert!(members.voters.len() == 3 && !members.voters.contains_key(&previous_id), "{members:?}");
    assert!(Manager::has_resumable_raft_state(&config) && !dirs[1].path().join("raft/former").exists());
    stop([second, third, first]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_manager_without_its_log_continues_from_its_snapshot_when_forced() {
    let dir = tempfile::tempdir().unwrap();
    let mut init = SwarmInitOptions::default();
    init.spec.snapshot_interval = 10;
    let manager = Manager::bootstrap_swarm(config(dir.path()), init).await.unwrap();
    for number in 0..20 {
        write(&manager.control_api(), &format!("c{number}")).await.unwrap();
    }
    eventually("there is a snapshot", || manager.replicator().snapshot_and_purged_indices().0 >= 10).await;
    let identity = manager.identity().clone();
    manager.shutdown().await;
    let config = config(dir.path());
    let key = dir.path().join("raft/data.key");
    let right = std::fs::read(&key).unwrap();
    std::fs::write(&key, [7; 32]).unwrap();
    assert!(Manager::open_existing(config.clone(), identity.clone()).await.is_err());
    assert!(Manager::has_resumable_raft_state(&config), "it is whole, and only its key is missing");
    std::fs::write(&key, right).unwrap();
    std::fs::remove_dir_all(dir.path().join("raft/log")).unwrap();

    let refused = Manager::open_existing(config.clone(), identity.clone()).await.err().unwrap();
    assert!(refused.message.contains("skep swarm init --force-new-cluster"), "{refused}");
    assert!(Manager::has_resumable_raft_state(&config), "it waits for a decision");
    let manager = Manager::force_new_cluster(config.clone(), identity.clone()).await.unwrap();
    assert!(!manager.control_api().configs().is_empty());
    write(&manager.control_api(), "after").await.unwrap();
    manager.shutdown().await;
    let manager = Manager::open_existing(config, identity).await.unwrap();
    assert!(manager.control_api().configs().iter().any(|config| config.spec.name == "after"));
    manager.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_machine_with_a_managers_certificate_does_not_take_its_place() {
    let dirs = [0; 2].map(|_| tempfile::tempdir().unwrap());
    let first = Manager::bootstrap_swarm(config(dirs[0].path()), SwarmInitOptions::default()).await.unwrap();
    let identity = admitted(&first, "second").await;
    let through = [first.advertise_addr().to_owned()];
    let second = Manager::join_raft(config(dirs[1].path()), identity.clone(), &through).await.unwrap();
    let copy = tempfile::tempdir().unwrap();
    let refused = Manager::join_raft(config(copy.path()), identity, &through).await.err().unwrap();
    assert!(refused.message.contains("is a member already"), "{refused}");
    stop([second, first]).await;
}
