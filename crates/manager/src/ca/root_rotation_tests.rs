use super::*;
use skep_cluster::store_command::Command;
use skep_model::cluster::ExternalCa;
use std::sync::Arc;

const NOW: Timestamp = Timestamp(1_800_000_000_000_000_000);

fn cluster() -> Cluster {
    let authority = CertificateAuthority::generate(NOW).unwrap();
    let root_ca = RootCa {
        cert_pem: authority.cert_pem().to_owned(),
        key_pem: authority.key_pem().to_owned(),
        digest: authority.root_ca_digest().unwrap().as_str().to_owned(),
        worker_token: "old worker token".into(),
        ..RootCa::default()
    };
    Cluster { id: "c".into(), root_ca, ..Cluster::default() }
}

/// A node that reports a certificate issued by `root_pem`, and trusts the swarm's roots.
fn node(id: &str, root_pem: &str, root_ca: &RootCa) -> Node {
    let mut node = Node { id: id.into(), ..Node::default() };
    node.status.state = NodeState::Ready;
    node.certificate.issuer = RootCaDigest::from_pem(root_pem).unwrap().as_str().to_owned();
    let issuer = CertificateIssuer::from_root_pem(root_pem).unwrap();
    node.description.trust_root_pem = root_ca.trusted_roots_pem();
    node.description.cert_issuer_subject_der = issuer.subject_der;
    node.description.cert_issuer_public_key_der = issuer.public_key_der;
    node
}

/// Stores objects unconditionally.
fn put(store: &mut Store, objects: Vec<Object>) {
    let index = store.applied_index() + 1;
    let writes = objects
        .into_iter()
        .map(|object| {
            let expected = store.get(&object.key()).map_or(0, |old| old.version());
            Write::Put { object, expected }
        })
        .collect();
    store
        .apply(
            index,
            &Command { id: index.to_string(), at: NOW, writes, independent: false, unknown: Default::default() },
        )
        .unwrap();
}

fn put_nodes(store: &mut Store, nodes: impl IntoIterator<Item = Node>) {
    put(store, nodes.into_iter().map(|node| Object::Node(Arc::new(node))).collect());
}

fn apply(store: &mut Store, writes: Vec<Write>) {
    let index = store.applied_index() + 1;
    store
        .apply(
            index,
            &Command { id: index.to_string(), at: NOW, writes, independent: false, unknown: Default::default() },
        )
        .unwrap();
}

fn asked(store: &Store) -> usize {
    store.nodes().filter(|node| node.certificate.renewal_due).count()
}

#[test]
fn a_rotation_goes_from_the_first_node_to_the_last() {
    let mut cluster = cluster();
    cluster.spec.external_cas = vec![ExternalCa::default()];
    let old_pem = cluster.root_ca.cert_pem.clone();
    let mut store = Store::default();
    put(&mut store, vec![Object::Cluster(cluster.clone().into())]);
    put_nodes(&mut store, (0..40).map(|n| node(&format!("n{n:02}"), &old_pem, &cluster.root_ca)));
    assert_eq!(plan_rotation_step(&store).unwrap(), RootRotationStep::default(), "nothing to do before");

    cluster.spec.ca_force_rotate = 1;
    start_rotation(&mut cluster, "", None, NOW).unwrap();
    let rotation = cluster.root_ca.rotation.clone().unwrap();
    assert!(cluster.root_ca.trusted_roots_pem().contains(old_pem.trim()));
    assert!(cluster.root_ca.trusted_roots_pem().contains(rotation.cert_pem.trim()));
    put(&mut store, vec![Object::Cluster(cluster.clone().into())]);
    let first = plan_rotation_step(&store).unwrap();
    assert!(first.busy);
    apply(&mut store, first.writes);
    assert_eq!(asked(&store), RENEWALS_AT_ONCE);
    assert_eq!(
        plan_rotation_step(&store).unwrap(),
        RootRotationStep { writes: Vec::new(), busy: true },
        "the others wait for their turn"
    );

    // Ten have renewed: ten more are asked. One that is down is not, and holds up the end.
    let renewed = (0..10).map(|n| node(&format!("n{n:02}"), &rotation.cert_pem, &cluster.root_ca));
    put_nodes(&mut store, renewed);
    let mut down = Node::clone(store.node("n39").unwrap());
    down.status.state = NodeState::Down;
    put_nodes(&mut store, [down.clone()]);
    let writes = plan_rotation_step(&store).unwrap().writes;
    apply(&mut store, writes);
    assert_eq!(asked(&store), 29);
    put_nodes(&mut store, (10..39).map(|n| node(&format!("n{n:02}"), &rotation.cert_pem, &cluster.root_ca)));
    assert_eq!(plan_rotation_step(&store).unwrap(), RootRotationStep { writes: Vec::new(), busy: true });

    // It comes back, and has a new certificate but does not trust the new root yet.
    let mut last = node("n39", &rotation.cert_pem, &cluster.root_ca);
    last.description.trust_root_pem = old_pem.clone();
    put_nodes(&mut store, [last.clone()]);
    assert!(plan_rotation_step(&store).unwrap().writes.is_empty());
    last.description.trust_root_pem = cluster.root_ca.trusted_roots_pem();
    put_nodes(&mut store, [last]);
    let writes = plan_rotation_step(&store).unwrap().writes;
    apply(&mut store, writes);
    let after = store.cluster().unwrap().root_ca.clone();
    assert_eq!((after.cert_pem, after.rotation), (rotation.cert_pem.clone(), None));
    let digest = RootCaDigest::from_pem(&rotation.cert_pem).unwrap();
    assert!(after.worker_token.contains(digest.as_str()) && after.manager_token.contains(digest.as_str()));
    let externals = &store.cluster().unwrap().spec.external_cas;
    assert_eq!(externals[0].ca_cert, old_pem, "it is not asked to sign for the new root");
    // No node is asked to renew again; the session still tells them to trust both roots.
    assert_eq!(plan_rotation_step(&store).unwrap(), RootRotationStep::default());
}

#[test]
fn the_user_may_bring_a_root_and_go_back() {
    let mut cluster = cluster();
    let old_cert = cluster.root_ca.cert_pem.clone();
    let old_key = cluster.root_ca.key_pem.clone();
    let own = CertificateAuthority::generate(NOW).unwrap();
    cluster.spec.signing_ca_cert = own.cert_pem().to_owned();
    let error = start_rotation(&mut cluster, "", None, NOW).unwrap_err();
    assert!(error.message.contains("a signing CA key must be given"), "{error}");
    start_rotation(&mut cluster, own.key_pem(), None, NOW).unwrap();
    assert_eq!(cluster.root_ca.rotation.as_ref().unwrap().cert_pem, own.cert_pem());

    // The same spec again, as `swarm update` sends it, starts no new rotation.
    let before = cluster.clone();
    start_rotation(&mut cluster, "", None, NOW).unwrap();
    assert_eq!(cluster, before);

    // Another one instead; then back to the first, which is still there.
    cluster.spec.ca_force_rotate += 1;
    start_rotation(&mut cluster, "", None, NOW).unwrap();
    assert_ne!(cluster.root_ca.rotation.as_ref().unwrap().cert_pem, own.cert_pem());
    assert!(cluster.spec.signing_ca_cert.is_empty());
    cluster.spec.signing_ca_cert = old_cert.clone();
    start_rotation(&mut cluster, &old_key, None, NOW).unwrap();
    assert!(cluster.root_ca.rotation.is_none());
    assert_eq!(cluster.root_ca.cert_pem, old_cert);

    // Nodes that had moved are asked to move back.
    let mut store = Store::default();
    put(&mut store, vec![Object::Cluster(Cluster { root_ca: RootCa::default(), ..cluster.clone() }.into())]);
    put_nodes(&mut store, [node("n", own.cert_pem(), &cluster.root_ca)]);
    put(&mut store, vec![Object::Cluster(cluster.into())]);
    let step = plan_rotation_step(&store).unwrap();
    assert!(step.busy && step.writes.len() == 1);
}

#[test]
fn bad_roots_are_refused() {
    let check = |cert: &str, key: &str, expect: &str| {
        let mut cluster = cluster();
        cluster.spec.signing_ca_cert = cert.to_owned();
        let error = start_rotation(&mut cluster, key, None, NOW).unwrap_err();
        assert!(error.message.contains(expect), "{error}");
        assert!(cluster.root_ca.rotation.is_none());
    };
    let one = CertificateAuthority::generate(NOW).unwrap();
    let other = CertificateAuthority::generate(NOW).unwrap();
    check("garbage", one.key_pem(), "no certificate in the PEM text");
    check(one.cert_pem(), other.key_pem(), "invalid private key");
    check("", one.key_pem(), "without its certificate");
}
