//! Swarms whose certificates are signed outside: by a small server that speaks CFSSL's `sign`
//! call over real TLS.

use crate::common::*;
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::{Value, json};
use skep_identity::{CertificateAuthority, CertificateIssuer, CertificateRequest, NodeCertificateSubject};
use skep_manager::{CredentialsToRotate, Manager, SwarmInitOptions};
use skep_model::cluster::{ClusterSpec, ExternalCa, SecretBytes};
use skep_model::node::Role;
use skep_os::now;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_rustls::TlsAcceptor;

const VALIDITY: Duration = Duration::from_secs(90 * 24 * 3600);

struct Cfssl {
    root_pem: String,
    url: String,
    serving: JoinHandle<()>,
}

impl Cfssl {
    async fn start() -> Self {
        let authority = Arc::new(CertificateAuthority::generate(now()).unwrap());
        let root_pem = authority.cert_pem().to_owned();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://localhost:{}/api/v1/cfssl/sign", listener.local_addr().unwrap().port());
        let acceptor = acceptor(&authority);
        let serving = tokio::spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                // A client that does not trust us disconnects during the handshake.
                let Ok(stream) = acceptor.accept(stream).await else { continue };
                respond(stream, &authority).await;
            }
        });
        Self { root_pem, url, serving }
    }

    fn as_external(&self) -> ExternalCa {
        ExternalCa { url: self.url.clone(), ca_cert: self.root_pem.clone(), ..ExternalCa::default() }
    }
}

fn acceptor(authority: &CertificateAuthority) -> TlsAcceptor {
    let request = CertificateRequest::generate().unwrap();
    let subject = NodeCertificateSubject { node_id: "localhost".into(), role: Role::Worker, cluster_id: "none".into() };
    let chain_pem = authority.sign_csr(request.pem(), &subject, now(), VALIDITY).unwrap();
    let chain = CertificateDer::pem_slice_iter(chain_pem.as_bytes()).collect::<Result<Vec<_>, _>>().unwrap();
    let key = PrivateKeyDer::from_pem_slice(request.key_pem().as_bytes()).unwrap();
    // It accepts any client, since the managers' certificates may be from a root that it does not know.
    let config = ServerConfig::builder_with_provider(skep_identity::crypto_provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(chain, key)
        .unwrap();
    TlsAcceptor::from(Arc::new(config))
}

async fn respond(mut stream: impl AsyncRead + AsyncWrite + Unpin, authority: &CertificateAuthority) {
    let mut text = Vec::new();
    let body = loop {
        if stream.read_buf(&mut text).await.unwrap() == 0 {
            return;
        }
        let Some(end) = text.windows(4).position(|window| window == b"\r\n\r\n") else { continue };
        let head = String::from_utf8(text[..end].to_vec()).unwrap().to_lowercase();
        assert!(head.starts_with("post /api/v1/cfssl/sign"), "{head}");
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")).unwrap();
        let body = &text[end + 4..];
        if body.len() == length.parse::<usize>().unwrap() {
            break serde_json::from_slice::<Value>(body).unwrap();
        }
    };
    let csr_pem = body["certificate_request"].as_str().unwrap();
    let signed =
        if body["profile"] == "CA" { cross_signed(authority, csr_pem) } else { leaf(authority, csr_pem, &body) };
    let response =
        json!({"success": true, "result": {"certificate": signed}, "errors": [], "messages": []}).to_string();
    let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\nconnection: close\r\n\r\n", response.len());
    stream.write_all(format!("{head}{response}").as_bytes()).await.unwrap();
    stream.shutdown().await.unwrap();
}

/// Another root's name and key, certified by this one.
fn cross_signed(authority: &CertificateAuthority, csr_pem: &str) -> String {
    use rcgen::{BasicConstraints, CertificateSigningRequestParams, IsCa, KeyPair};
    let key = KeyPair::from_pem(authority.key_pem()).unwrap();
    let issuer = rcgen::Issuer::from_ca_cert_pem(authority.cert_pem(), key).unwrap();
    let mut request = CertificateSigningRequestParams::from_pem(csr_pem).unwrap();
    request.params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    request.signed_by(&issuer).unwrap().pem()
}

fn leaf(authority: &CertificateAuthority, csr_pem: &str, body: &Value) -> String {
    let subject = &body["subject"];
    let name = &subject["names"][0];
    let role = if name["OU"] == "swarm-manager" { Role::Manager } else { Role::Worker };
    let subject = NodeCertificateSubject {
        node_id: subject["CN"].as_str().unwrap().into(),
        role,
        cluster_id: name["O"].as_str().unwrap().into(),
    };
    authority.sign_csr(csr_pem, &subject, now(), VALIDITY).unwrap()
}

async fn update(manager: &Manager, change: impl FnOnce(&mut ClusterSpec)) -> Result<(), String> {
    let cluster = manager.control_api().redacted_cluster().unwrap();
    let mut spec = cluster.spec.clone();
    change(&mut spec);
    let updated =
        manager.control_api().update_cluster(cluster.meta.version, spec, CredentialsToRotate::default()).await;
    updated.map_err(|error| error.to_string())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_swarm_founded_on_an_external_ca_signs_nothing_itself() {
    let dir = tempfile::tempdir().unwrap();
    let cfssl = Cfssl::start().await;
    let mut init = SwarmInitOptions::default();
    init.spec.external_cas = vec![cfssl.as_external()];
    let manager = Manager::bootstrap_swarm(config(dir.path()), init).await.unwrap();
    let cluster = manager.control_api().redacted_cluster().unwrap();
    assert_eq!(cluster.root_ca.cert_pem, cfssl.root_pem);
    let token = manager.control_api().join_tokens().unwrap().worker;
    let worker = join(manager.advertise_addr(), &token).await.unwrap();
    assert_eq!(worker.issuer().unwrap(), CertificateIssuer::from_root_pem(&cfssl.root_pem).unwrap());
    worker.connect_to_manager(manager.advertise_addr()).await.unwrap();

    let refused = update(&manager, |spec| spec.external_cas.clear()).await.unwrap_err();
    assert!(refused.contains("at least one valid, reachable external CA"), "{refused}");
    let backup = manager.control_api().create_swarm_backup(Some("passphrase".into())).await.unwrap();
    let elsewhere = tempfile::tempdir().unwrap();
    let init = SwarmInitOptions::default();
    let restored =
        Manager::restore_from_backup(config(elsewhere.path()), init, backup, "passphrase".into()).await.unwrap();
    assert_eq!(restored.identity().issuer().unwrap(), CertificateIssuer::from_root_pem(&cfssl.root_pem).unwrap());
    restored.shutdown().await;
    cfssl.serving.abort();
    let refused = join(manager.advertise_addr(), &token).await.unwrap_err();
    assert!(refused.message().contains("no external CA has signed"), "{refused}");
    manager.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_swarm_with_its_own_key_stores_external_cas_that_do_not_answer() {
    let dir = tempfile::tempdir().unwrap();
    let away = Cfssl::start().await;
    away.serving.abort();
    let first = ExternalCa { ca_cert: String::new(), ..away.as_external() };
    let second = ExternalCa { url: format!("{}/second", first.url), ..first.clone() };
    let mut init = SwarmInitOptions::default();
    init.spec.external_cas = vec![first.clone()];
    let manager = Manager::bootstrap_swarm(config(dir.path()), init).await.unwrap();
    update(&manager, |spec| spec.external_cas.push(second.clone())).await.unwrap();
    assert_eq!(manager.control_api().redacted_cluster().unwrap().spec.external_cas, [first, second]);
    manager.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_swarm_founded_on_a_root_of_the_users_own_signs_with_it() {
    let dir = tempfile::tempdir().unwrap();
    let own = CertificateAuthority::generate(now()).unwrap();
    let mut init = SwarmInitOptions::default();
    init.spec.signing_ca_cert = own.cert_pem().to_owned();
    let refused = Manager::bootstrap_swarm(config(dir.path()), init.clone()).await.err().unwrap();
    assert!(refused.to_string().contains("must be given together"), "{refused}");
    init.spec.signing_ca_key = SecretBytes(own.key_pem().as_bytes().to_vec());
    let manager = Manager::bootstrap_swarm(config(dir.path()), init).await.unwrap();
    let token = manager.control_api().join_tokens().unwrap().worker;
    let worker = join(manager.advertise_addr(), &token).await.unwrap();
    assert_eq!(worker.issuer().unwrap(), CertificateIssuer::from_root_pem(own.cert_pem()).unwrap());
    manager.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_swarm_moves_to_the_root_of_an_external_ca() {
    let dir = tempfile::tempdir().unwrap();
    let manager = bootstrap(dir.path()).await;
    let token = manager.control_api().join_tokens().unwrap().worker;
    let cfssl = Cfssl::start().await;
    let away = Cfssl::start().await;
    let wants = |cfssl: &Cfssl| {
        let cert = cfssl.root_pem.clone();
        let external = cfssl.as_external();
        move |spec: &mut ClusterSpec| (spec.signing_ca_cert, spec.external_cas) = (cert, vec![external])
    };
    let alone = cfssl.root_pem.clone();
    let unreachable = wants(&away);
    let refused = update(&manager, |spec| spec.signing_ca_cert = alone).await.unwrap_err();
    assert!(refused.contains("external CA"), "{refused}");
    away.serving.abort();
    let refused = update(&manager, unreachable).await.unwrap_err();
    assert!(refused.contains("at least one valid, reachable external CA"), "{refused}");
    assert!(manager.control_api().redacted_cluster().unwrap().root_ca.rotation.is_none(), "nothing has begun");

    update(&manager, wants(&cfssl)).await.unwrap();
    let rotation = manager.control_api().redacted_cluster().unwrap().root_ca.rotation.clone().unwrap();
    assert_eq!(rotation.cert_pem, cfssl.root_pem);
    // The manager still has a certificate of the old root; the token names that one.
    let worker = join(manager.advertise_addr(), &token).await.unwrap();
    assert_eq!(worker.issuer().unwrap(), CertificateIssuer::from_root_pem(&cfssl.root_pem).unwrap());
    worker.connect_to_manager(manager.advertise_addr()).await.unwrap();
    manager.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_swarm_leaves_its_external_ca_with_that_cas_word() {
    let dir = tempfile::tempdir().unwrap();
    let cfssl = Cfssl::start().await;
    let other = Cfssl::start().await;
    let mut init = SwarmInitOptions::default();
    init.spec.external_cas = vec![cfssl.as_external()];
    let manager = Manager::bootstrap_swarm(config(dir.path()), init).await.unwrap();
    // Neither key is here.
    let cert = other.root_pem.clone();
    let external = other.as_external();
    let to_other = |spec: &mut ClusterSpec| (spec.signing_ca_cert, spec.external_cas) = (cert, vec![external]);
    let refused = update(&manager, to_other).await.unwrap_err();
    assert!(refused.contains("move to a root of the swarm's own first"), "{refused}");

    update(&manager, |spec| spec.ca_force_rotate += 1).await.unwrap();
    // From here on the external CA is not needed.
    cfssl.serving.abort();
    let cluster = manager.control_api().redacted_cluster().unwrap();
    let rotation = cluster.root_ca.rotation.clone().unwrap();
    let worker = join(manager.advertise_addr(), &manager.control_api().join_tokens().unwrap().worker).await.unwrap();
    assert_eq!(worker.issuer().unwrap(), CertificateIssuer::from_root_pem(&rotation.cert_pem).unwrap());
    // The manager still has a certificate of the old root, and knows no other by itself.
    worker.connect_to_manager(manager.advertise_addr()).await.unwrap();
    manager.shutdown().await;
}
