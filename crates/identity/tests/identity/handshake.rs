//! Tests of authentication with real TLS over loopback.

use skep_identity::{
    CertificateAuthority, CertificateRequest, Identity, JoinToken, NodeCertificateSubject, PeerIdentity, StoredIdentity,
};
use skep_model::node::Role;
use skep_os::now;
use std::os::fd::AsFd;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_rustls::TlsAcceptor;

fn issue(authority: &CertificateAuthority, node: &str, role: Role) -> StoredIdentity {
    let subject = NodeCertificateSubject { node_id: node.into(), role, cluster_id: "cluster1".into() };
    let request = CertificateRequest::generate().unwrap();
    let chain_pem = authority.sign_csr(request.pem(), &subject, now(), Duration::from_secs(7200)).unwrap();
    let key_pem = request.key_pem().to_owned().into();
    StoredIdentity { root_pem: authority.cert_pem().to_owned(), chain_pem, key_pem }
}

fn identity(authority: &CertificateAuthority, node: &str, role: Role) -> Identity {
    Identity::new(&issue(authority, node, role)).unwrap()
}

/// Accepts connections and reports each peer. `Ok(None)` is a client without a certificate.
async fn listen(server: Identity) -> (String, mpsc::Receiver<Result<Option<PeerIdentity>, String>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (seen, receiver) = mpsc::channel(8);
    tokio::spawn(async move {
        let mut open = Vec::new();
        while let Ok((stream, _)) = listener.accept().await {
            let accepted = TlsAcceptor::from(server.tls_server_config()).accept(stream).await;
            let outcome = match accepted {
                Ok(stream) => {
                    let certificates = stream.get_ref().1.peer_certificates().map(<[_]>::to_vec);
                    open.push(stream);
                    Ok(certificates.map(|chain| PeerIdentity::from_der(&chain[0]).unwrap()))
                }
                Err(e) => Err(e.to_string()),
            };
            if seen.send(outcome).await.is_err() {
                return;
            }
        }
    });
    (address, receiver)
}

#[tokio::test]
async fn a_node_of_the_swarm_is_recognised_by_its_certificate() {
    let authority = CertificateAuthority::generate(now()).unwrap();
    let (address, mut seen) = listen(identity(&authority, "manager1", Role::Manager)).await;
    let worker = identity(&authority, "worker1", Role::Worker);
    worker.connect_to_manager(&address).await.unwrap();
    let peer = seen.recv().await.unwrap().unwrap().unwrap();
    assert_eq!((peer.node_id.as_str(), peer.role), ("worker1", Role::Worker));
}

#[tokio::test]
async fn a_worker_cannot_pose_as_a_manager() {
    let authority = CertificateAuthority::generate(now()).unwrap();
    let (address, _seen) = listen(identity(&authority, "worker1", Role::Worker)).await;
    let error = identity(&authority, "worker2", Role::Worker).connect_to_manager(&address).await.unwrap_err();
    assert!(error.to_string().contains("certificate"), "{error}");
}

#[tokio::test]
async fn a_node_of_another_swarm_is_refused_by_both_sides() {
    let ours = CertificateAuthority::generate(now()).unwrap();
    let theirs = CertificateAuthority::generate(now()).unwrap();
    let (address, mut seen) = listen(identity(&ours, "manager1", Role::Manager)).await;
    let stranger = identity(&theirs, "worker1", Role::Worker);
    assert!(stranger.connect_to_manager(&address).await.is_err());
    assert!(seen.recv().await.unwrap().is_err());
}

#[tokio::test]
async fn a_joining_node_trusts_the_root_its_token_names_and_no_other() {
    let authority = CertificateAuthority::generate(now()).unwrap();
    let (address, mut seen) = listen(identity(&authority, "manager1", Role::Manager)).await;
    let token = JoinToken::generate(authority.root_ca_digest().unwrap()).unwrap();
    skep_identity::connect_for_join(&address, &token).await.unwrap();
    assert_eq!(seen.recv().await.unwrap().unwrap(), None);

    let other = CertificateAuthority::generate(now()).unwrap();
    let token = JoinToken::generate(other.root_ca_digest().unwrap()).unwrap();
    let error = skep_identity::connect_for_join(&address, &token).await.unwrap_err();
    assert!(error.to_string().contains("remote CA does not match fingerprint"), "{error}");
}

#[tokio::test]
async fn a_renewed_certificate_is_used_without_a_restart() {
    let authority = CertificateAuthority::generate(now()).unwrap();
    let (address, mut seen) = listen(identity(&authority, "manager1", Role::Manager)).await;
    let node = identity(&authority, "node1", Role::Worker);
    let changed = node.subscribe_to_changes();
    let promoted = issue(&authority, "node1", Role::Manager);
    node.clone().replace_credentials(&promoted).unwrap();
    assert_eq!((node.role(), changed.has_changed().unwrap()), (Role::Manager, true));
    node.connect_to_manager(&address).await.unwrap();
    assert_eq!(seen.recv().await.unwrap().unwrap().unwrap().role, Role::Manager);

    let foreign = issue(&authority, "node2", Role::Worker);
    assert!(node.replace_credentials(&foreign).is_err());
    assert_eq!(node.role(), Role::Manager);
}

#[tokio::test]
async fn roots_change_under_running_nodes() {
    let old = CertificateAuthority::generate(now()).unwrap();
    let new = CertificateAuthority::generate(now()).unwrap();
    let cross_signed = old.cross_sign(&new, now()).unwrap();
    let manager = identity(&old, "manager1", Role::Manager);
    let (address, mut seen) = listen(manager.clone()).await;
    let node = identity(&old, "node1", Role::Worker);
    let channel = node.connect_to_manager_lazily(&address).unwrap();

    // The manager's certificate is of the new root, which the node does not trust yet.
    let mut moved = issue(&new, "manager1", Role::Manager);
    moved.chain_pem.push_str(&cross_signed);
    let mut unconvincing = moved.clone();
    unconvincing.chain_pem = issue(&new, "manager1", Role::Manager).chain_pem;
    unconvincing.root_pem = old.cert_pem().to_owned();
    assert!(manager.replace_credentials(&unconvincing).is_err(), "a certificate that its own roots do not trust");
    moved.root_pem = format!("{}{}", old.cert_pem(), new.cert_pem());
    manager.replace_credentials(&moved).unwrap();
    assert_eq!(manager.issuer().unwrap(), skep_identity::CertificateIssuer::from_root_pem(new.cert_pem()).unwrap());
    drop(channel);
    node.connect_to_manager(&address).await.unwrap();
    seen.recv().await.unwrap().unwrap();

    // In the end both trust only the new root, and the old one is rejected.
    let mut node_moved = issue(&new, "node1", Role::Worker);
    node_moved.root_pem = new.cert_pem().to_owned();
    node.replace_credentials(&node_moved).unwrap();
    moved.root_pem = new.cert_pem().to_owned();
    manager.replace_credentials(&moved).unwrap();
    node.connect_to_manager(&address).await.unwrap();
    seen.recv().await.unwrap().unwrap();
    let left_behind = identity(&old, "node2", Role::Worker);
    let _ = left_behind.connect_to_manager(&address).await;
    assert!(seen.recv().await.unwrap().is_err());
}

#[tokio::test]
async fn a_closed_port_is_a_clear_error() {
    let authority = CertificateAuthority::generate(now()).unwrap();
    let node = identity(&authority, "node1", Role::Worker);
    let error = node.connect_to_manager("127.0.0.1:1").await.unwrap_err().to_string();
    assert!(error.starts_with("cannot connect to 127.0.0.1:1: "), "{error}");
    for address in ["", "nohost", "http://x:1", "a:1/path"] {
        assert!(node.connect_to_manager(address).await.is_err(), "{address}");
    }
}

#[tokio::test]
async fn a_worker_takes_a_new_address_from_its_own_managers_only() {
    use skep_identity::address_announcement;
    let [own, foreign] = [(); 2].map(|()| CertificateAuthority::generate(now()).unwrap());
    let worker = identity(&own, "worker1", Role::Worker);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = "[fd00::7]:2377".parse().unwrap();
    // It trusts the worker, so that the refusal is the worker's.
    let stranger = StoredIdentity { root_pem: own.cert_pem().to_owned(), ..issue(&foreign, "other", Role::Manager) };
    for (caller, expect) in [
        (identity(&own, "manager1", Role::Manager), Some(address)),
        (identity(&own, "worker2", Role::Worker), None),
        (Identity::new(&stranger).unwrap(), None),
    ] {
        let received =
            async { address_announcement::receive_manager_address(&worker, listener.accept().await.unwrap().0).await };
        let (_, received) = tokio::join!(
            address_announcement::announce_manager_address(&caller, listener.local_addr().unwrap(), address),
            received
        );
        assert_eq!(received.ok(), expect, "{caller:?}");
    }
}

#[tokio::test]
async fn a_connection_that_is_cut_gives_an_error_without_a_link_to_rustls() {
    let authority = CertificateAuthority::generate(now()).unwrap();
    let acceptor = TlsAcceptor::from(identity(&authority, "manager1", Role::Manager).tls_server_config());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let worker = identity(&authority, "worker1", Role::Worker);
    let accept = async { acceptor.accept(listener.accept().await.unwrap().0).await.unwrap() };
    let (_channel, mut stream) = tokio::join!(worker.connect_to_manager(&address), accept);
    let socket = stream.get_ref().0.as_fd().try_clone_to_owned().unwrap();
    std::net::TcpStream::from(socket).shutdown(std::net::Shutdown::Read).unwrap();
    let error = skep_model::Error::from(stream.read_to_end(&mut Vec::new()).await.unwrap_err());
    assert_eq!(error.message, "the connection ended unexpectedly");
}
