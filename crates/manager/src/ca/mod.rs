//! The swarm's certificate authority. Issues node certificates: to joining nodes that present a token, and to members
//! that present their current certificate.

mod clock_skew;
pub(crate) mod external_ca;
pub(crate) mod root_certificate;
pub(crate) mod root_rotation;
pub(crate) mod self_renewal;

use crate::admission_control::RejectionLog;
use crate::grpc_status::error_to_grpc_status;
use crate::incoming_grpc_peer::IncomingGrpcPeer;
use crate::raft::{RaftNode, commit_with_conflict_retry};
use crate::random_ids::RandomIdSource;
use external_ca::ExternalCaClient;
use root_certificate::external_cas_for_root;
use skep_cluster::Store;
use skep_cluster::edit::add_joining_node;
use skep_cluster::id_source::IdSource;
use skep_cluster::store_command::{Object, Write};
use skep_identity::{
    CertStore, CertificateAuthority, CertificateRequest, Identity, JoinToken, NodeCertificateSubject, PeerIdentity,
    StoredIdentity, leaf_certificate_validity, public_key_digest,
};
use skep_model::Error;
use skep_model::cluster::{Cluster, ObjectMeta};
use skep_model::feature_level::FeatureLevel;
use skep_model::id::NodeId;
use skep_model::node::{Availability, Node, NodeCertificate, NodeSpec, NodeStatus, Role};
use skep_model::stored::UnknownFields;
use skep_os::now;
use skep_proto::ca::ca_server::Ca;
use skep_proto::ca::node_ca_server::NodeCa;
use skep_proto::ca::{
    GetRootCaCertificateRequest, GetRootCaCertificateResponse, IssueNodeCertificateRequest,
    IssueNodeCertificateResponse,
};
use std::net::Ipv4Addr;
use std::sync::Arc;
use tonic::{Code, Request, Response, Status};

/// Implements the gRPC services `Ca` and `NodeCa`.
#[derive(Clone)]
pub(crate) struct CaService {
    replicator: RaftNode,
    refusals: Arc<RejectionLog>,
    external: ExternalCaClient,
}

impl CaService {
    pub(crate) fn new(replicator: RaftNode, refusals: Arc<RejectionLog>, external: ExternalCaClient) -> Self {
        Self { replicator, refusals, external }
    }

    fn cluster_object(&self) -> Result<Arc<Cluster>, Status> {
        let store = self.replicator.store().snapshot();
        store.cluster().cloned().ok_or_else(|| Status::unavailable("this manager has no cluster state yet"))
    }

    /// Renews this manager's own certificate without asking another manager. If this manager is not the leader, the
    /// store keeps its record of the old certificate until the next renewal.
    ///
    /// # Errors
    /// The external CA does not respond, or the certificate cannot be saved.
    pub(crate) async fn renew_own_certificate(
        &self,
        identity: &Identity,
        certificates: &CertStore,
    ) -> Result<(), Error> {
        let failed = |status: Status| Error::unavailable(status.message());
        let cluster = self.cluster_object().map_err(failed)?;
        let key = CertificateRequest::generate()?;
        let issued = if self.replicator.is_leader() {
            let request = IssueNodeCertificateRequest { csr_pem: key.pem().to_owned(), ..Default::default() };
            let node_id = identity.node_id();
            let cluster_id = identity.cluster_id();
            let peer = PeerIdentity { node_id, role: identity.role(), cluster_id };
            let caller = IncomingGrpcPeer { peer: Some(peer), address: (Ipv4Addr::LOCALHOST, 0).into() };
            self.renew_node_certificate(&cluster, &request, &caller).await.map_err(failed)?
        } else {
            issue_certificate(&cluster, &self.external, key.pem(), &identity.node_id(), identity.role()).await?
        };
        let parts = StoredIdentity {
            root_pem: cluster.root_ca.trusted_roots_pem(),
            chain_pem: issued.chain_pem,
            key_pem: key.key_pem().to_owned().into(),
        };
        certificates.save(&parts)?;
        Ok(identity.replace_credentials(&parts)?)
    }

    /// Issues a certificate to a node that presents a join token. The node gets a new id and the token's role.
    async fn issue_to_joining_node(
        &self,
        cluster: &Cluster,
        request: &IssueNodeCertificateRequest,
        address: String,
    ) -> Result<IssuedCertificate, Status> {
        let role = role_granted_by_token(cluster, &request.token)?;
        let availability = parse_availability(&request.availability)?;
        let [level, oldest] =
            [&request.level, &request.oldest_peer].map(|text| FeatureLevel::parse(text).unwrap_or_default());
        if let Some(reason) = skep_cluster::version_compatibility::version_incompatibility_reason(
            &self.replicator.store().snapshot(),
            level,
            oldest,
        ) {
            return Err(Status::invalid_argument(reason));
        }
        let node_id = NodeId(RandomIdSource.next_object_id());
        let issued = issue_certificate(cluster, &self.external, &request.csr_pem, &node_id, role)
            .await
            .map_err(error_to_grpc_status)?;
        let node = Node {
            id: node_id,
            spec: NodeSpec { role, availability, ..NodeSpec::default() },
            status: NodeStatus { address, ..NodeStatus::default() },
            role,
            certificate: issued.certificate.clone(),
            ..Node::default()
        };
        // Commit the node before its certificate leaves this manager.
        let decide = |store: &Store, now, _: &mut dyn IdSource| {
            reject_reused_public_key(store, &node.certificate.key_digest)?;
            let meta = ObjectMeta { created_at: now, updated_at: now, ..ObjectMeta::default() };
            Ok(((), add_joining_node(store, Node { meta, ..node.clone() })?))
        };
        commit_with_conflict_retry(&self.replicator, decide).await.map_err(error_to_grpc_status)?;
        Ok(issued)
    }

    /// Renews a member's certificate, with the same id and the node's current role.
    async fn renew_node_certificate(
        &self,
        cluster: &Cluster,
        request: &IssueNodeCertificateRequest,
        caller: &IncomingGrpcPeer,
    ) -> Result<IssuedCertificate, Status> {
        let Some(peer) = &caller.peer else {
            return Err(Status::invalid_argument("A valid join token is necessary to join this cluster"));
        };
        let member = |store: &Store| {
            let node = store.node(peer.node_id.as_str()).filter(|_| peer.cluster_id == cluster.id).cloned();
            node.ok_or_else(|| Error::forbidden("the node is not a member of this cluster"))
        };
        let node = member(&self.replicator.store().snapshot()).map_err(error_to_grpc_status)?;
        let role = node.role;
        let issued = issue_certificate(cluster, &self.external, &request.csr_pem, &node.id, role)
            .await
            .map_err(error_to_grpc_status)?;
        let decide = |store: &Store, _, _: &mut dyn IdSource| {
            let node = member(store)?;
            if node.role != role {
                return Err(Error::unavailable("the node's role is changing: try again"));
            }
            let renewed = Node { certificate: issued.certificate.clone(), ..Node::clone(&node) };
            Ok(((), vec![Write::put(Object::Node(Arc::new(renewed)))]))
        };
        commit_with_conflict_retry(&self.replicator, decide).await.map_err(error_to_grpc_status)?;
        Ok(issued)
    }
}

pub(crate) struct IssuedCertificate {
    node_id: NodeId,
    pub(crate) chain_pem: String,
    pub(crate) certificate: NodeCertificate,
}

#[tonic::async_trait]
impl Ca for CaService {
    async fn get_root_ca_certificate(
        &self,
        _request: Request<GetRootCaCertificateRequest>,
    ) -> Result<Response<GetRootCaCertificateResponse>, Status> {
        let certificate_pem = self.cluster_object()?.root_ca.trusted_roots_pem();
        Ok(Response::new(GetRootCaCertificateResponse { certificate_pem }))
    }
}

#[tonic::async_trait]
impl NodeCa for CaService {
    async fn issue_node_certificate(
        &self,
        request: Request<IssueNodeCertificateRequest>,
    ) -> Result<Response<IssueNodeCertificateResponse>, Status> {
        let caller = request.extensions().get::<IncomingGrpcPeer>().cloned();
        let caller = caller.ok_or_else(|| Status::internal("the caller is not known"))?;
        let request = request.into_inner();
        let cluster = self.cluster_object()?;
        let issued = if request.token.is_empty() {
            self.renew_node_certificate(&cluster, &request, &caller).await
        } else {
            self.issue_to_joining_node(&cluster, &request, caller.address.ip().to_string()).await
        };
        let issued = issued.inspect_err(|status| {
            if !matches!(status.code(), Code::Unavailable | Code::Internal) {
                self.refusals.log_rejection(caller.address.ip(), format_args!("no certificate: {}", status.message()));
            }
        })?;
        tracing::info!(node = %issued.node_id, "issued a node certificate");
        Ok(Response::new(IssueNodeCertificateResponse {
            node_id: issued.node_id.0,
            certificate_chain_pem: issued.chain_pem,
            root_ca_pem: cluster.root_ca.trusted_roots_pem(),
        }))
    }
}

/// Issues a node certificate from the root CA that currently signs, which during a CA rotation is the new root. Uses an
/// external CA if one is configured for that root, and otherwise signs locally.
pub(crate) async fn issue_certificate(
    cluster: &Cluster,
    external: &ExternalCaClient,
    csr_pem: &str,
    node_id: &NodeId,
    role: Role,
) -> Result<IssuedCertificate, Error> {
    let subject = NodeCertificateSubject { node_id: node_id.clone(), role, cluster_id: cluster.id.clone() };
    let root_ca = &cluster.root_ca;
    let externals = external_cas_for_root(&cluster.spec.external_cas, root_ca.signing_cert_digest(), &root_ca.digest);
    // The first manager of a new or restored swarm cannot authenticate to an external CA yet, so it uses the local key.
    let prefers_local_key = !external.has_client_certificate() && !root_ca.signing_key_pem().is_empty();
    let leaf_pem = if !externals.is_empty() && !prefers_local_key {
        external.sign_csr(&externals, root_ca.signing_cert_pem(), csr_pem, &subject).await?
    } else if root_ca.signing_key_pem().is_empty() {
        return Err(Error::unavailable("the key of the swarm's root is with an external CA, and none is known"));
    } else {
        let authority = CertificateAuthority::from_pem(root_ca.signing_cert_pem(), root_ca.signing_key_pem())?;
        authority.sign_csr(csr_pem, &subject, now(), cluster.spec.node_cert_expiry)?
    };
    let certificate = extract_certificate_metadata(&leaf_pem, root_ca.signing_cert_digest())?;
    let cross_signed_pem = root_ca.rotation.as_ref().map_or("", |rotation| &rotation.cross_signed_pem);
    Ok(IssuedCertificate { node_id: node_id.clone(), chain_pem: leaf_pem + cross_signed_pem, certificate })
}

/// Extracts the metadata of a node's certificate that the managers keep in the store.
fn extract_certificate_metadata(chain_pem: &str, issuer: &str) -> Result<NodeCertificate, Error> {
    Ok(NodeCertificate {
        issuer: issuer.to_owned(),
        key_digest: public_key_digest(chain_pem)?,
        not_after: leaf_certificate_validity(chain_pem)?.not_after,
        renewal_due: false,
        unknown: UnknownFields::NONE,
    })
}

/// Rejects a certificate request whose key already belongs to a node, to prevent replay attacks.
fn reject_reused_public_key(store: &Store, key_digest: &str) -> Result<(), Error> {
    let known = store.node_by_public_key_digest(key_digest).is_some();
    if known { Err(Error::forbidden("this certificate request was used before")) } else { Ok(()) }
}

/// Returns the role that a join token grants. Both tokens are always compared, so that timing reveals nothing.
fn role_granted_by_token(cluster: &Cluster, token: &str) -> Result<Role, Status> {
    let token: JoinToken = token.parse().map_err(|e| error_to_grpc_status(Error::from(e)))?;
    let worker = token.matches(&cluster.root_ca.worker_token);
    let manager = token.matches(&cluster.root_ca.manager_token);
    match (worker, manager) {
        (_, true) => Ok(Role::Manager),
        (true, false) => Ok(Role::Worker),
        (false, false) => Err(Status::invalid_argument("A valid join token is necessary to join this cluster")),
    }
}

fn parse_availability(text: &str) -> Result<Availability, Status> {
    match text {
        "" | "active" => Ok(Availability::Active),
        "pause" => Ok(Availability::Pause),
        "drain" => Ok(Availability::Drain),
        other => Err(Status::invalid_argument(format!("invalid availability {other:?}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_gives_the_role_it_was_made_for() {
        let authority = CertificateAuthority::generate(skep_model::Timestamp(1_800_000_000_000_000_000)).unwrap();
        let token = || JoinToken::generate(authority.root_ca_digest().unwrap()).unwrap().to_secret_string();
        let mut cluster = Cluster::default();
        cluster.root_ca.worker_token = token();
        cluster.root_ca.manager_token = token();
        assert_eq!(role_granted_by_token(&cluster, &cluster.root_ca.worker_token).unwrap(), Role::Worker);
        assert_eq!(role_granted_by_token(&cluster, &cluster.root_ca.manager_token).unwrap(), Role::Manager);
        assert!(role_granted_by_token(&cluster, &token()).is_err());
        assert!(role_granted_by_token(&cluster, "garbage").is_err());
    }
}
