//! Tests of three managers: replication, joining and leaving, and failover.

use crate::common::*;
use skep_identity::Identity;
use skep_manager::{ControlApi, Manager, ManagerConfig, SwarmInitOptions};
use skep_model::ErrorKind;
use skep_model::id::NodeId;
use skep_model::node::{NodeSpec, NodeState, Role};
use skep_model::secret::SecretSpec;
use skep_proto::LEADER_METADATA;
use skep_proto::dispatcher::SessionRequest;
use skep_proto::dispatcher::dispatcher_client::DispatcherClient;
use std::path::Path;
use std::time::{Duration, Instant};
use tempfile::TempDir;

const NO_LEADER: &str = "rpc error: code = Unknown desc = The swarm does not have a leader. It's possible that too few \
                         managers are online. Make sure more than half of the managers are online.";

fn dirs(count: usize) -> Vec<TempDir> {
    (0..count).map(|_| tempfile::tempdir().unwrap()).collect()
}

async fn join_manager(dir: &Path, first: &Manager) -> Manager {
    join_manager_at(settled_config(dir), first).await
}

async fn join_manager_at(config: ManagerConfig, first: &Manager) -> Manager {
    let token = first.control_api().join_tokens().unwrap().manager;
    let identity = join(first.advertise_addr(), &token).await.unwrap();
    // An unreachable manager is skipped.
    let managers = ["127.0.0.1:1".to_owned(), first.advertise_addr().to_owned()];
    Manager::join_raft(config, identity, &managers).await.unwrap()
}

async fn three(dirs: &[TempDir]) -> [Manager; 3] {
    let first = Manager::bootstrap_swarm(settled_config(dirs[0].path()), SwarmInitOptions::default()).await.unwrap();
    let second = join_manager(dirs[1].path(), &first).await;
    let third = join_manager(dirs[2].path(), &first).await;
    for manager in [&first, &second, &third] {
        wait_for(&manager.control_api(), "all three are managers", |control| reachable(control) == 3).await;
    }
    [first, second, third]
}

fn leads(control: &ControlApi, node: &NodeId) -> bool {
    let nodes = control.nodes();
    nodes.iter().any(|n| n.id == *node && n.manager_status.as_ref().is_some_and(|status| status.leader))
}

fn reachable(control: &ControlApi) -> usize {
    control.nodes().iter().filter(|node| node.manager_status.as_ref().is_some_and(|s| s.reachable)).count()
}

fn managers(control: &ControlApi) -> usize {
    control.nodes().iter().filter(|node| node.manager_status.is_some()).count()
}

/// Returns the configuration for restarting a manager at the same address.
fn again(dir: &Path, manager: &Manager) -> ManagerConfig {
    ManagerConfig { listen_addr: manager.local_addr(), ..config(dir) }
}

/// Sets a node's role like a client does: read, modify, and retry on a version conflict.
async fn set_role(control: &ControlApi, node: &NodeId, role: Role) -> skep_model::Result<()> {
    loop {
        let present = control.node(node.as_str())?;
        let spec = NodeSpec { role, ..present.spec.clone() };
        match control.update_node(node.as_str(), present.meta.version, spec).await {
            Err(error) if error.message.contains("update out of sequence") => {}
            result => return result,
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_background_job_cannot_write_through_another_leader() {
    let dirs = dirs(3);
    let [leader, follower, _third] = three(&dirs).await;
    let secret = || SecretSpec { name: "made".into(), data: b"x".to_vec(), ..SecretSpec::default() };
    let refused = follower.control_api().writing_only_as_leader().create_secret(secret()).await.unwrap_err();
    assert_eq!(refused.kind, ErrorKind::Unavailable, "{refused}");
    leader.control_api().writing_only_as_leader().create_secret(secret()).await.unwrap();
}

/// Asks for a certificate as a node's agent does, until it says `role`.
async fn renewed(identity: &Identity, address: &str, role: Role) -> Identity {
    let begin = Instant::now();
    loop {
        match issue(identity.connect_to_manager(address).await.unwrap(), "").await {
            Ok(fresh) if fresh.role() == role => return fresh,
            Ok(_) => {}
            // The role changed while the certificate was made.
            Err(status) => assert_eq!(status.code(), tonic::Code::Unavailable, "{status}"),
        }
        assert!(begin.elapsed() < DEADLINE, "the certificate never says {role:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Polls until `check` holds, for conditions that are not store changes.
async fn eventually(what: &str, check: impl Fn() -> bool) {
    let begin = Instant::now();
    while !check() {
        assert!(begin.elapsed() < DEADLINE, "never: {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_swarm_outlives_its_leader() {
    let dirs = dirs(3);
    let [first, second, third] = three(&dirs).await;
    let first_identity = first.identity().clone();
    first.control_api().create_service(service("before", 1)).await.unwrap();
    let first_id = first.control_api().node_id().clone();
    assert!(leads(&third.control_api(), &first_id));

    // A follower takes writes too, and sees them at once.
    second.control_api().create_service(service("by-follower", 2)).await.unwrap();
    second.control_api().service("by-follower").unwrap();
    wait_for(&third.control_api(), "it is everywhere", |control| control.service("by-follower").is_ok()).await;
    let error = second.control_api().create_service(service("by-follower", 2)).await.unwrap_err();
    assert!(error.message.contains("already exists"), "{error}");

    first.shutdown().await;
    let started = Instant::now();
    third.control_api().create_service(service("after", 1)).await.unwrap();
    eprintln!("the first write without the old leader took {:?}", started.elapsed());
    wait_for(&second.control_api(), "another manager leads", |control| {
        control.leader_id().is_some_and(|leader| leader != first_id && leads(control, &leader))
    })
    .await;
    wait_for(&second.control_api(), "the old leader is known to be away", |control| {
        let node = control.node(first_id.as_str()).unwrap();
        node.manager_status.as_ref().is_some_and(|status| !status.leader && !status.reachable)
    })
    .await;

    // The old leader comes back at another port and catches up.
    let first = Manager::open_existing(config(dirs[0].path()), first_identity).await.unwrap();
    wait_for(&first.control_api(), "it has caught up", |control| control.service("after").is_ok()).await;
    let address = first.advertise_addr().to_owned();
    wait_for(&second.control_api(), "it is reachable where it is now", |control| {
        let node = control.node(first_id.as_str()).unwrap();
        node.manager_status.as_ref().is_some_and(|status| status.reachable && status.address == address)
    })
    .await;
    eventually("all stores are the same", || {
        first.control_api().store_digest() == second.control_api().store_digest()
            && second.control_api().store_digest() == third.control_api().store_digest()
    })
    .await;
    for manager in [first, second, third] {
        manager.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn managers_join_at_the_same_time() {
    let dirs = dirs(4);
    let first = bootstrap(dirs[0].path()).await;
    let joining = dirs[1..].iter().map(|dir| join_manager(dir.path(), &first));
    let others = futures_util::future::join_all(joining).await;
    wait_for(&first.control_api(), "all are managers", |control| reachable(control) == 4).await;
    for manager in others {
        manager.shutdown().await;
    }
    first.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_is_promoted_and_a_leader_demoted() {
    let dirs = dirs(3);
    let [first, second, third] = three(&dirs).await;
    let control = second.control_api();
    let address = second.advertise_addr().to_owned();
    let worker = join(&address, &control.join_tokens().unwrap().worker).await.unwrap();
    set_role(&control, &worker.node_id(), Role::Manager).await.unwrap();
    let worker = renewed(&worker, &address, Role::Manager).await;
    let fourth_dir = tempfile::tempdir().unwrap();
    let fourth = Manager::join_raft(config(fourth_dir.path()), worker, std::slice::from_ref(&address)).await.unwrap();
    for manager in [&first, &fourth] {
        wait_for(&manager.control_api(), "there are four managers", |control| reachable(control) == 4).await;
    }

    // The leader is demoted: another one leads first.
    let first_id = first.control_api().node_id().clone();
    assert!(leads(&control, &first_id));
    set_role(&fourth.control_api(), &first_id, Role::Worker).await.unwrap();
    wait_for(&control, "the old leader is a worker", |control| {
        let node = control.node(first_id.as_str()).unwrap();
        node.role == Role::Worker && node.manager_status.is_none() && managers(control) == 3
    })
    .await;
    let demoted = renewed(first.identity(), &address, Role::Worker).await;
    assert_eq!(demoted.node_id(), first_id);
    control.create_service(service("after", 1)).await.unwrap();

    // With its old certificate it does not get in again.
    let again = tempfile::tempdir().unwrap();
    let error = Manager::join_raft(config(again.path()), first.identity().clone(), &[address]).await;
    let error = error.err().expect("a demoted node was admitted").message;
    // Rejected by the leader or by access control, depending on which manager was asked.
    let refused = ["is not to be a manager", "is not a manager any more"].iter().any(|text| error.contains(text));
    assert!(refused, "{error}");
    for manager in [first, second, third, fourth] {
        manager.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_manager_is_removed_by_force() {
    let dirs = dirs(3);
    let [first, second, third] = three(&dirs).await;
    let control = first.control_api();
    let third_id = third.control_api().node_id().clone();
    let error = control.remove_node(third_id.as_str(), true).await.unwrap_err();
    assert!(error.message.contains("It must be demoted to worker before removal"), "{error}");
    third.shutdown().await;
    wait_for(&control, "it is unreachable", |control| reachable(control) == 2).await;
    assert_ne!(control.node(third_id.as_str()).unwrap().status.state, NodeState::Ready);
    control.remove_node(third_id.as_str(), true).await.unwrap();
    wait_for(&second.control_api(), "two managers are left", |control| {
        control.nodes().len() == 2 && reachable(control) == 2
    })
    .await;
    // Without one of the two there is no quorum.
    let second_id = second.control_api().node_id().clone();
    second.shutdown().await;
    eventually("writes are refused", || control.require_swarm_has_leader().is_err()).await;
    let error = set_role(&control, &second_id, Role::Worker).await.unwrap_err();
    assert_eq!((error.kind, error.message.as_str()), (ErrorKind::Unavailable, NO_LEADER));
    first.shutdown().await;
}

/// The second manager knows that it is a voter before the leader has recorded that.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_manager_demotes_the_first_at_once() {
    let dirs = dirs(2);
    let first = Manager::bootstrap_swarm(settled_config(dirs[0].path()), SwarmInitOptions::default()).await.unwrap();
    let second = join_manager(dirs[1].path(), &first).await;
    set_role(&second.control_api(), first.control_api().node_id(), Role::Worker).await.unwrap();
    wait_for(&second.control_api(), "it leads alone", |control| {
        managers(control) == 1 && control.leader_id().as_ref() == Some(control.node_id())
    })
    .await;
    first.shutdown().await;
    second.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_manager_that_retires_leaves_a_smaller_swarm_behind() {
    let dirs = dirs(3);
    let [first, second, third] = three(&dirs).await;
    // The leader, then one of the two that are left.
    first.control_api().leave_raft().await.unwrap();
    first.shutdown().await;
    wait_for(&second.control_api(), "two are left", |control| managers(control) == 2 && reachable(control) == 2).await;
    third.control_api().leave_raft().await.unwrap();
    third.shutdown().await;
    wait_for(&second.control_api(), "one is left", |control| managers(control) == 1 && control.leader_id().is_some())
        .await;
    second.control_api().create_service(service("after", 1)).await.unwrap();
    let error = second.control_api().leave_raft().await.unwrap_err();
    assert_eq!(error.kind, ErrorKind::Unavailable);
    second.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_quorum_reads_are_served_and_writes_refused_at_once() {
    let dirs = dirs(3);
    let [first, second, third] = three(&dirs).await;
    let control = first.control_api();
    control.create_service(service("web", 1)).await.unwrap();
    let identity = second.identity().clone();
    let second_config = again(dirs[1].path(), &second);
    second.shutdown().await;
    third.shutdown().await;
    eventually("nobody leads", || control.require_swarm_has_leader().is_err()).await;
    assert_eq!(control.require_swarm_has_leader().unwrap_err().message, NO_LEADER);
    // The first refusals wait for a leader, later ones come at once.
    let _ = control.create_service(service("more", 1)).await.unwrap_err();
    let started = Instant::now();
    let error = control.create_service(service("more", 1)).await.unwrap_err();
    assert_eq!((error.kind, error.message.as_str()), (ErrorKind::Unavailable, NO_LEADER));
    assert!(started.elapsed() < Duration::from_millis(500), "{:?}", started.elapsed());
    assert!(control.service("web").is_ok());
    assert_eq!(control.leader_id(), None);
    eventually("only this manager is reachable", || reachable(&control) == 1).await;
    assert!(!leads(&control, control.node_id()));

    // One of them comes back: together they are two of three.
    let second = Manager::open_existing(second_config, identity).await.unwrap();
    eventually("there is a leader", || control.require_swarm_has_leader().is_ok()).await;
    control.create_service(service("more", 1)).await.unwrap();
    wait_for(&second.control_api(), "both have it", |control| control.service("more").is_ok()).await;
    second.shutdown().await;
    first.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_manager_goes_on_alone_by_force() {
    let dirs = dirs(3);
    let [first, second, third] = three(&dirs).await;
    second.control_api().create_service(service("web", 1)).await.unwrap();
    let lost = [first.identity().clone(), second.identity().clone()];
    let addresses = [&first, &second, &third].map(Manager::local_addr);
    let at = |number: usize| ManagerConfig { listen_addr: addresses[number], ..config(dirs[number].path()) };
    let identity = third.identity().clone();
    let before = *third.control_api().watch_store_version().borrow();
    first.shutdown().await;
    second.shutdown().await;
    third.shutdown().await;
    let third = Manager::force_new_cluster(at(2), identity.clone()).await.unwrap();
    let control = third.control_api();
    let now = *control.watch_store_version().borrow();
    assert!(now > before + 1_000_000, "nodes heard of later entries than this manager has: {now}");
    assert!(control.service("web").is_ok());
    control.create_service(service("after", 1)).await.unwrap();
    let roles: Vec<Role> = control.nodes().iter().map(|node| node.spec.role).collect();
    assert_eq!(roles.iter().filter(|role| **role == Role::Manager).count(), 1);
    assert_eq!(managers(&control), 1);

    // The others return and form a quorum of the old swarm, but this one ignores them.
    let old_first = Manager::open_existing(at(0), lost[0].clone()).await.unwrap();
    let old_second = Manager::open_existing(at(1), lost[1].clone()).await.unwrap();
    eventually("the old swarm has a leader", || old_first.control_api().require_swarm_has_leader().is_ok()).await;
    let _ = old_first.control_api().create_service(service("elsewhere", 1)).await;
    control.create_service(service("still-here", 1)).await.unwrap();
    assert_eq!(control.leader_id().as_ref(), Some(control.node_id()));
    assert!(control.service("elsewhere").is_err());
    old_first.shutdown().await;
    old_second.shutdown().await;

    // It survives a restart, and takes new managers.
    third.shutdown().await;
    let third = Manager::open_existing(at(2), identity).await.unwrap();
    let fresh = tempfile::tempdir().unwrap();
    eventually("it leads again", || third.control_api().require_swarm_has_leader().is_ok()).await;
    let fourth = join_manager(fresh.path(), &third).await;
    wait_for(&fourth.control_api(), "everything is there", |control| control.service("still-here").is_ok()).await;
    fourth.shutdown().await;
    third.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_names_the_leader_to_agents_who_find_the_next_one_there() {
    let dirs = dirs(3);
    let [first, second, third] = three(&dirs).await;
    let control = second.control_api();
    let worker = join(second.advertise_addr(), &control.join_tokens().unwrap().worker).await.unwrap();
    let mut client = DispatcherClient::new(worker.connect_to_manager(second.advertise_addr()).await.unwrap());
    let refused = client.session(SessionRequest::default()).await.unwrap_err();
    let leader = refused.metadata().get(LEADER_METADATA).unwrap().to_str().unwrap().to_owned();
    assert_eq!(leader, first.advertise_addr());

    let mut agent = Agent::start(&worker, &leader, "host1").await;
    let mut known: Vec<_> = agent.first.managers.iter().map(|m| m.address.clone()).collect();
    let mut expect = [&first, &second, &third].map(|manager| manager.advertise_addr().to_owned());
    known.sort();
    expect.sort();
    assert_eq!(known, expect);
    let heaviest = agent.first.managers.iter().max_by_key(|manager| manager.weight).unwrap();
    assert_eq!(heaviest.address, leader);

    // The leader goes: the task stays, and the agent's next session is with another one.
    control.create_service(service("web", 1)).await.unwrap();
    agent.until(|tasks| tasks.len() == 1).await;
    agent.obey().await;
    wait_for(&control, "it runs", |control| running(control) == 1).await;
    let task = control.tasks()[0].id.clone();
    first.shutdown().await;
    while let Ok(Some(_)) = agent.session.message().await {}
    let is_leader =
        |manager: &Manager| manager.control_api().leader_id().as_ref() == Some(manager.control_api().node_id());
    eventually("one of the two leads", || is_leader(&second) || is_leader(&third)).await;
    let next = if is_leader(&second) { &second } else { &third };
    let agent = Agent::start(&worker, next.advertise_addr(), "host1").await;
    assert!(agent.tasks.contains_key(task.as_str()));
    wait_for(&control, "the node is ready", |control| control.node("host1").unwrap().status.state == NodeState::Ready)
        .await;
    assert_eq!(control.tasks().len(), 1, "no task was restarted");
    second.shutdown().await;
    third.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_demotion_waits_until_a_promoted_node_votes() {
    let dirs = dirs(4);
    let [first, second, third] = three(&dirs).await;
    let control = first.control_api();
    let through = [first.advertise_addr().to_owned()];
    let promoted = join(&through[0], &control.join_tokens().unwrap().manager).await.unwrap();
    let third_id = third.identity().node_id();
    let demoting = async {
        set_role(&control, &third_id, Role::Worker).await.unwrap();
        let status = |id: &NodeId| control.node(id.as_str()).unwrap().manager_status.clone();
        assert!(status(&promoted.node_id()).is_some_and(|status| !status.learner));
        assert_eq!(status(&third_id), None);
    };
    let joining = async {
        // A demotion that did not wait would be committed among these writes.
        for number in 0..20 {
            control.create_service(service(&format!("s{number}"), 0)).await.unwrap();
        }
        assert_eq!(control.node(third_id.as_str()).unwrap().spec.role, Role::Manager);
        Manager::join_raft(config(dirs[3].path()), promoted.clone(), &through).await.unwrap()
    };
    let ((), fourth) = tokio::join!(Box::pin(demoting), Box::pin(joining));
    for manager in [fourth, third, second, first] {
        manager.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_demotion_right_after_another_manager_died_keeps_the_quorum() {
    let dirs = dirs(3);
    let [first, second, third] = three(&dirs).await;
    let control = first.control_api();
    third.shutdown().await;
    let error = set_role(&control, &second.identity().node_id(), Role::Worker).await.unwrap_err();
    assert!(error.message.contains("quorum"), "{error}");
    control.create_service(service("after", 0)).await.unwrap();
    second.shutdown().await;
    first.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_manager_recovers_from_announcing_a_wrong_address() {
    let dirs = dirs(3);
    let [first, second, third] = three(&dirs).await;
    let control = first.control_api();
    let identity = third.identity().clone();
    let right = again(dirs[2].path(), &third);
    let wrong =
        ManagerConfig { advertise_addr: settled_config(dirs[2].path()).listen_addr.to_string(), ..right.clone() };
    let status = || control.node(identity.node_id().as_str()).unwrap().manager_status.clone().unwrap();
    third.shutdown().await;
    // It listens at neither address, so the entry with the wrong one cannot reach it.
    let wrong = ManagerConfig { listen_addr: config(dirs[2].path()).listen_addr, ..wrong };
    let third = Manager::open_existing(wrong, identity.clone()).await.unwrap();
    eventually("the wrong address is recorded", || status().address == third.advertise_addr() && !status().reachable)
        .await;
    third.shutdown().await;

    let third = Manager::open_existing(right, identity.clone()).await.unwrap();
    eventually("it is reachable again", || status().address == third.advertise_addr() && status().reachable).await;
    for manager in [third, second, first] {
        manager.shutdown().await;
    }
}
