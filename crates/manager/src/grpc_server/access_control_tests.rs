//! Tests the access table, and calls every method over real TLS as every kind of caller.

use super::*;
use crate::raft::commit_with_conflict_retry;
use crate::{Manager, ManagerConfig, SwarmInitOptions};
use skep_cluster::edit::add_joining_node;
use skep_identity::{
    CertificateAuthority, CertificateRequest, Identity, JoinToken, NodeCertificateSubject, StoredIdentity,
};
use skep_model::Timestamp;
use skep_model::node::{Node, NodeSpec};
use skep_os::now;
use std::error::Error;
use std::time::Duration;
use tonic::Code;
use tonic::transport::Channel;

const DEADLINE: Duration = Duration::from_secs(20);

fn peer(role: Role, cluster: &str) -> PeerIdentity {
    PeerIdentity { node_id: "n".into(), role, cluster_id: cluster.into() }
}

fn code(method: &str, peer: Option<&PeerIdentity>, standing: CallerRevocationStatus) -> Code {
    authorise_method(method, peer, &"ours".into(), standing).err().map_or(Code::Ok, |status| status.code())
}

#[test]
fn every_method_admits_only_its_roles() {
    for &(method, allowed) in METHODS {
        let worker = peer(Role::Worker, "ours");
        let manager = peer(Role::Manager, "ours");
        let expect = match allowed {
            AllowedCallers::Anyone => [Code::Ok, Code::Ok, Code::Ok],
            AllowedCallers::Node => [Code::Unauthenticated, Code::Ok, Code::Ok],
            AllowedCallers::Manager | AllowedCallers::PresentManager => {
                [Code::Unauthenticated, Code::PermissionDenied, Code::Ok]
            }
        };
        let good = CallerRevocationStatus::default();
        let got = [None, Some(&worker), Some(&manager)].map(|peer| code(method, peer, good));
        assert_eq!(got, expect, "{method}");
        let stranger = peer(Role::Manager, "theirs");
        let expect = if allowed == AllowedCallers::Anyone { Code::Ok } else { Code::PermissionDenied };
        assert_eq!(code(method, Some(&stranger), good), expect, "{method}");
        let removed = CallerRevocationStatus { locked_out: true, demoted: false };
        assert_eq!(code(method, Some(&manager), removed), Code::PermissionDenied, "{method}");
        let demoted = CallerRevocationStatus { locked_out: false, demoted: true };
        let expect = if allowed == AllowedCallers::PresentManager { Code::PermissionDenied } else { Code::Ok };
        assert_eq!(code(method, Some(&manager), demoted), expect, "{method}");
    }
}

#[test]
fn an_unlisted_method_is_refused_even_to_a_manager() {
    let manager = peer(Role::Manager, "ours");
    assert_eq!(
        code("/skep.raft.v1.Raft/Unknown", Some(&manager), CallerRevocationStatus::default()),
        Code::Unimplemented
    );
}

/// Covers all `.proto` files except netd's and those in subdirectories, which are served on unix sockets.
#[test]
fn the_table_lists_every_method_of_the_contract() {
    let dir = concat!(env!("CARGO_MANIFEST_DIR"), "/../../proto");
    let mut methods = Vec::new();
    for entry in std::fs::read_dir(dir).unwrap() {
        let entry = entry.unwrap();
        if entry.file_type().unwrap().is_dir() {
            continue;
        }
        let text = std::fs::read_to_string(entry.path()).unwrap();
        let mut package = "";
        let mut service = "";
        for line in text.lines() {
            let words: Vec<&str> = line.split_whitespace().collect();
            match words[..] {
                ["package", name] => package = name.trim_end_matches(';'),
                ["service", name, ..] => service = name,
                ["rpc", call, ..] if package != "skep.netd.v1" => {
                    methods.push(format!("/{package}.{service}/{}", call.split('(').next().unwrap()));
                }
                _ => {}
            }
        }
    }
    methods.sort();
    let mut listed: Vec<&str> = METHODS.iter().map(|(method, _)| *method).collect();
    listed.sort_unstable();
    assert_eq!(listed, methods);
}

/// How far a call came.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CallOutcome {
    /// The connection was rejected or closed.
    NoConnection,
    Refused(Code),
    /// The call reached its handler.
    Handler,
}

async fn call(channel: Result<Channel, skep_identity::IdentityError>, method: &'static str) -> CallOutcome {
    let Ok(channel) = channel else { return CallOutcome::NoConnection };
    let mut grpc = tonic::client::Grpc::new(channel);
    let codec = tonic_prost::ProstCodec::<(), ()>::default();
    let path = http::uri::PathAndQuery::from_static(method);
    let calling = async {
        grpc.ready().await.map_err(|e| Status::from_error(e.into()))?;
        grpc.unary(tonic::Request::new(()), path, codec).await
    };
    match tokio::time::timeout(DEADLINE, calling).await.expect("no answer") {
        Ok(_) => CallOutcome::Handler,
        // A status that was sent has no cause on this side.
        Err(status) if status.source().is_some() => CallOutcome::NoConnection,
        Err(status) => match status.code() {
            code @ (Code::Unauthenticated | Code::PermissionDenied | Code::Unimplemented) => CallOutcome::Refused(code),
            _ => CallOutcome::Handler,
        },
    }
}

fn issue(authority: &CertificateAuthority, cluster: &ClusterId, node: &str, role: Role, at: Timestamp) -> Identity {
    Identity::new(&parts(authority, cluster, node, role, at)).unwrap()
}

fn parts(
    authority: &CertificateAuthority,
    cluster: &ClusterId,
    node: &str,
    role: Role,
    at: Timestamp,
) -> StoredIdentity {
    let subject = NodeCertificateSubject { node_id: node.into(), role, cluster_id: cluster.clone() };
    let request = CertificateRequest::generate().unwrap();
    let chain_pem = authority.sign_csr(request.pem(), &subject, at, Duration::from_secs(3600)).unwrap();
    let key_pem = request.key_pem().to_owned().into();
    let root_pem = authority.cert_pem().to_owned();
    StoredIdentity { root_pem, chain_pem, key_pem }
}

struct Swarm {
    manager: Manager,
    authority: CertificateAuthority,
    cluster: ClusterId,
    address: String,
    _dir: tempfile::TempDir,
}

impl Swarm {
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let listen_addr = (std::net::Ipv4Addr::LOCALHOST, 0).into();
        let vault = ManagerConfig::data_key_store_for_dir(dir.path());
        let config =
            ManagerConfig { state_dir: dir.path().to_owned(), listen_addr, advertise_addr: String::new(), vault };
        let manager = Manager::bootstrap_swarm(config, SwarmInitOptions::default()).await.unwrap();
        let address = manager.advertise_addr().to_owned();
        let store = manager.replicator().store().snapshot();
        let root_ca = &store.cluster().unwrap().root_ca;
        let authority = CertificateAuthority::from_pem(&root_ca.cert_pem, &root_ca.key_pem).unwrap();
        let cluster = store.cluster().unwrap().id.clone();
        Self { manager, authority, cluster, address, _dir: dir }
    }

    /// A member whose certificate says `certified`, while the store says `role`.
    async fn member(&self, id: &str, certified: Role, role: Role) -> Identity {
        let node = Node { id: id.into(), role, spec: NodeSpec { role, ..NodeSpec::default() }, ..Node::default() };
        commit_with_conflict_retry(self.manager.replicator(), |store, _, _| {
            Ok(((), add_joining_node(store, node.clone())?))
        })
        .await
        .unwrap();
        issue(&self.authority, &self.cluster, id, certified, now())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_method_is_tried_by_everybody() {
    let swarm = Swarm::start().await;
    let address = swarm.address.as_str();
    let token: JoinToken = swarm.manager.control_api().join_tokens().unwrap().worker.parse().unwrap();
    let worker = swarm.member("worker", Role::Worker, Role::Worker).await;
    let manager = swarm.manager.identity().clone();
    let demoted = swarm.member("demoted", Role::Manager, Role::Worker).await;
    let removed = swarm.member("removed", Role::Worker, Role::Worker).await;
    swarm.manager.control_api().remove_node("removed", true).await.unwrap();
    let foreign = CertificateAuthority::generate(now()).unwrap();
    let mut stranger = parts(&foreign, &swarm.cluster, "worker", Role::Manager, now());
    // It trusts us; we must not trust it.
    stranger.root_pem = swarm.authority.cert_pem().to_owned();
    let stranger = Identity::new(&stranger).unwrap();
    let long_ago = Timestamp(now().0 - 7_200_000_000_000);
    let expired = issue(&swarm.authority, &swarm.cluster, "worker", Role::Manager, long_ago);

    let yes = CallOutcome::Handler;
    let shut = CallOutcome::NoConnection;
    let who = CallOutcome::Refused(Code::Unauthenticated);
    let no = CallOutcome::Refused(Code::PermissionDenied);
    for &(method, allowed) in METHODS {
        let expect = match allowed {
            AllowedCallers::Anyone => [yes, yes, yes, yes],
            AllowedCallers::Node => [who, yes, yes, yes],
            AllowedCallers::Manager => [who, no, yes, yes],
            AllowedCallers::PresentManager => [who, no, yes, no],
        };
        let got = [
            call(skep_identity::connect_for_join(address, &token).await, method).await,
            call(worker.connect_to_manager(address).await, method).await,
            call(manager.connect_to_manager(address).await, method).await,
            call(demoted.connect_to_manager(address).await, method).await,
        ];
        assert_eq!(got, expect, "{method} by nobody, worker, manager, demoted manager");
        // A removed node can connect, so that it learns why its calls are rejected.
        for (name, outsider, expect) in
            [("stranger", &stranger, shut), ("expired", &expired, shut), ("removed", &removed, no)]
        {
            assert_eq!(call(outsider.connect_to_manager(address).await, method).await, expect, "{method} by {name}");
        }
    }
    swarm.manager.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_is_put_out_the_moment_it_is_removed() {
    use skep_proto::codec::encode;
    use skep_proto::dispatcher::dispatcher_client::DispatcherClient;
    use skep_proto::dispatcher::{AssignmentsRequest, SessionRequest};
    let swarm = Swarm::start().await;
    let worker = swarm.member("worker", Role::Worker, Role::Worker).await;
    let mut client = DispatcherClient::new(worker.connect_to_manager(&swarm.address).await.unwrap());
    let description = encode(&skep_model::node::NodeDescription::default());
    let request = SessionRequest { description, ..SessionRequest::default() };
    let mut session = client.session(request.clone()).await.unwrap().into_inner();
    let session_id = session.message().await.unwrap().unwrap().session_id;
    let mut assignments =
        client.assignments(AssignmentsRequest { session_id, ..Default::default() }).await.unwrap().into_inner();
    assignments.message().await.unwrap().unwrap();

    swarm.manager.control_api().remove_node("worker", true).await.unwrap();
    let both_end = async {
        while let Ok(Some(_)) = session.message().await {}
        while let Ok(Some(_)) = assignments.message().await {}
    };
    tokio::time::timeout(DEADLINE, both_end).await.expect("the streams of a removed node go on");
    client.session(request).await.unwrap_err();
    assert_eq!(
        call(worker.connect_to_manager(&swarm.address).await, METHODS[0].0).await,
        CallOutcome::Refused(Code::PermissionDenied)
    );
    swarm.manager.shutdown().await;
}
