//! Tests root certificate rotation in a running swarm, with real managers, agents and TLS.

use crate::swarm_tests::{Machine, agent, config, count, service, until};
use skep_agent::Agent;
use skep_identity::{
    CertStore, CertificateAuthority, CertificateRequest, Identity, NodeCertificateSubject, StoredIdentity,
};
use skep_manager::{ControlApi, CredentialsToRotate, Manager, SwarmInitOptions};
use skep_model::Timestamp;
use skep_model::node::{Availability, Role};
use skep_model::task::TaskState;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

async fn join(home: &Path, address: &str, token: &str) -> skep_model::Result<Identity> {
    let store = CertStore::new(home.join("swarm/certificates"));
    skep_agent::join_swarm(&store, &[address.to_owned()], token, Availability::Active).await
}

async fn rotate(control: &ControlApi) {
    let cluster = control.redacted_cluster().unwrap();
    let mut spec = cluster.spec.clone();
    spec.ca_force_rotate += 1;
    control.update_cluster(cluster.meta.version, spec, CredentialsToRotate::default()).await.unwrap();
}

/// Returns whether every node trusts only `root_pem` and no rotation is in progress.
fn settled_on(control: &ControlApi, root_pem: &str) -> bool {
    let root_ca = &control.redacted_cluster().unwrap().root_ca;
    let nodes = control.nodes();
    root_ca.rotation.is_none()
        && root_ca.cert_pem != root_pem
        && nodes.iter().all(|node| node.description.trust_root_pem == root_ca.cert_pem)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rotation_of_the_root_moves_every_node_while_tasks_run() {
    let dir = tempfile::tempdir().unwrap();
    let manager = Manager::bootstrap_swarm(config(dir.path()), SwarmInitOptions::default()).await.unwrap();
    let control = manager.control_api();
    let address = manager.local_addr().to_string();
    let before = control.join_tokens().unwrap().worker;
    let old_root = control.redacted_cluster().unwrap().root_ca.cert_pem.clone();
    let machines: Vec<Arc<Machine>> = (0..3).map(|_| Arc::default()).collect();
    let mut agents: Vec<Agent> =
        vec![agent(dir.path(), manager.identity().clone(), &address, machines[0].clone()).await];
    for (number, machine) in machines.iter().enumerate().skip(1) {
        let home = dir.path().join(format!("w{number}"));
        let identity = join(&home, &address, &before).await.unwrap();
        agents.push(agent(&home, identity, &address, machine.clone()).await);
    }
    control.create_service(service("web", 6)).await.unwrap();
    until(&control, "six tasks", |control| count(control, TaskState::Running) == 6).await;
    let tasks: Vec<_> = control.tasks().iter().map(|task| task.id.clone()).collect();

    // One node is offline when the rotation begins, and keeps it from completing.
    agents.pop().unwrap().shutdown().await;
    rotate(&control).await;
    until(&control, "two nodes have moved", |control| {
        let wanted = control.expected_node_tls_info().unwrap();
        let nodes = control.nodes();
        let moved = nodes
            .iter()
            .filter(|node| node.description.cert_issuer_public_key_der == wanted.cert_issuer_public_key_der);
        moved.count() == 2
    })
    .await;
    assert!(control.redacted_cluster().unwrap().root_ca.rotation.is_some());
    // Meanwhile a node joins with the token of the old root.
    let third = dir.path().join("w3");
    let identity = join(&third, &address, &before).await.unwrap();
    agents.push(agent(&third, identity, &address, Arc::default()).await);

    let home = dir.path().join("w2");
    let stored = CertStore::new(home.join("swarm/certificates")).load().unwrap().unwrap();
    agents.push(agent(&home, Identity::new(&stored).unwrap(), &address, machines[2].clone()).await);
    until(&control, "all nodes have moved", |control| settled_on(control, &old_root)).await;
    assert_eq!(manager.identity().root_pem(), control.redacted_cluster().unwrap().root_ca.cert_pem.as_str().into());

    // The old root and its tokens are no longer valid, and the tasks were not affected.
    let after = control.join_tokens().unwrap().worker;
    assert_ne!(after.split('-').nth(2), before.split('-').nth(2), "the digest is another");
    assert!(join(&dir.path().join("late"), &address, &before).await.is_err());
    join(&dir.path().join("late"), &address, &after).await.unwrap();
    let now: Vec<_> = control.tasks().iter().map(|task| task.id.clone()).collect();
    assert_eq!(now, tasks);
    until(&control, "six tasks still", |control| count(control, TaskState::Running) == 6).await;

    for agent in agents {
        agent.shutdown().await;
    }
    manager.shutdown().await;
    // The stored identity uses the new root too.
    let manager = {
        let stored = config(dir.path()).cert_store().load().unwrap().unwrap();
        assert_ne!(stored.root_pem, old_root);
        Manager::open_existing(config(dir.path()), Identity::new(&stored).unwrap()).await.unwrap()
    };
    manager.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refused_client_gets_the_reason() {
    let dir = tempfile::tempdir().unwrap();
    let manager = Manager::bootstrap_swarm(config(dir.path()), SwarmInitOptions::default()).await.unwrap();
    let control = manager.control_api();
    let address = manager.local_addr().to_string();
    let removed = join(&dir.path().join("w1"), &address, &control.join_tokens().unwrap().worker).await.unwrap();
    control.remove_node(removed.node_id().as_str(), true).await.unwrap();

    let subject = NodeCertificateSubject { node_id: "x".into(), role: Role::Worker, cluster_id: removed.cluster_id() };
    let request = CertificateRequest::generate().unwrap();
    let now = Timestamp(UNIX_EPOCH.elapsed().unwrap().as_nanos() as i64);
    let stranger = CertificateAuthority::generate(now).unwrap();
    let chain_pem = stranger.sign_csr(request.pem(), &subject, now, Duration::from_secs(3600)).unwrap();
    let key_pem = request.key_pem().to_owned().into();
    let foreign = Identity::new(&StoredIdentity { root_pem: removed.root_pem().to_string(), chain_pem, key_pem });

    for (name, identity, expect) in
        [("w1", removed, "this node was removed from the swarm"), ("x", foreign.unwrap(), "received fatal alert")]
    {
        let agent = agent(&dir.path().join(name), identity, &address, Arc::default()).await;
        let mut view = agent.watch_swarm_view();
        let reported = tokio::time::timeout(Duration::from_secs(20), view.wait_for(|view| view.error.contains(expect)));
        assert!(reported.await.is_ok(), "{:?}", agent.last_known_swarm_state());
        agent.shutdown().await;
    }
    manager.shutdown().await;
}
