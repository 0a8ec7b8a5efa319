//! The initial state of a swarm: ids, a root certificate, tokens, and the first manager's certificate.

use crate::autolock;
use crate::ca::external_ca::ExternalCaClient;
use crate::ca::issue_certificate;
use crate::ca::root_certificate::{RootCaCertificate, key_without_certificate_error, new_join_token};
use crate::config::{SwarmInitOptions, host_without_port};
use crate::raft::member_id::FIRST_RAFT_ID;
use crate::random_ids::RandomIdSource;
use skep_cluster::edit::{SwarmInitParams, validate_cluster_spec};
use skep_cluster::id_source::IdSource;
use skep_identity::{CertificateRequest, IdentityError, StoredIdentity};
use skep_model::Result;
use skep_model::cluster::{Cluster, ClusterSpec, RootCa};
use skep_model::id::{ClusterId, NodeId};
use skep_model::node::{ManagerStatus, Node, NodeCertificate, NodeSpec, NodeStatus, Role};
use skep_model::node_link::Encryption;
use skep_model::stored::UnknownFields;
use skep_os::now;
use zeroize::Zeroizing;

/// Keys and certificates of a swarm that does not exist yet.
pub(crate) struct NewSwarmCredentials {
    cluster: Cluster,
    node_id: NodeId,
    pub(crate) stored: StoredIdentity,
    certificate: NodeCertificate,
}

impl NewSwarmCredentials {
    /// Creates a new swarm's keys and certificates. The root CA is generated, unless `init` supplies one together with
    /// its private key or an external CA. A supplied private key is removed from `init`.
    pub(crate) async fn create(init: &mut SwarmInitOptions) -> Result<Self> {
        validate_cluster_spec(&init.spec)?;
        let root = load_or_create_root_ca(&mut init.spec)?;
        let root_pem = root.cert_pem().to_owned();
        let cluster = Cluster {
            id: ClusterId(RandomIdSource.next_object_id()),
            spec: init.spec.clone(),
            root_ca: RootCa {
                worker_token: new_join_token(&root_pem)?,
                manager_token: new_join_token(&root_pem)?,
                digest: root.digest()?,
                cert_pem: root_pem.clone(),
                key_pem: root.key_pem().to_owned(),
                ..RootCa::default()
            },
            default_address_pools: init.default_address_pools.clone(),
            subnet_size: init.subnet_size,
            data_path_port: init.data_path_port,
            encryption: Encryption::from_labels(&init.spec.labels)?.unwrap_or(Encryption::Preferred),
            ..Cluster::default()
        };
        let node_id = NodeId(RandomIdSource.next_object_id());
        let request = CertificateRequest::generate()?;
        let signer = ExternalCaClient::without_client_certificate();
        let issued = issue_certificate(&cluster, &signer, request.pem(), &node_id, Role::Manager).await?;
        let key_pem = request.key_pem().to_owned().into();
        let stored = StoredIdentity { root_pem, chain_pem: issued.chain_pem, key_pem };
        Ok(Self { cluster, node_id, stored, certificate: issued.certificate })
    }

    /// Returns the initial objects of the store.
    pub(crate) fn to_init_params(&self, init: SwarmInitOptions, advertise_addr: &str) -> Result<SwarmInitParams> {
        let mut cluster = self.cluster.clone();
        autolock::update_unlock_key(&mut cluster, false)?;
        let node = first_manager_node(&self.node_id, init, advertise_addr);
        Ok(SwarmInitParams { cluster, node: Node { certificate: self.certificate.clone(), ..node } })
    }
}

/// Builds this node's object as the only manager of its swarm.
pub(crate) fn first_manager_node(id: &NodeId, init: SwarmInitOptions, advertise_addr: &str) -> Node {
    let address = host_without_port(advertise_addr);
    let data_path_address = if init.data_path_address.is_empty() { address.clone() } else { init.data_path_address };
    Node {
        id: id.clone(),
        spec: NodeSpec { role: Role::Manager, availability: init.availability, ..NodeSpec::default() },
        description: init.description,
        status: NodeStatus { address, ..NodeStatus::default() },
        manager_status: Some(ManagerStatus {
            raft_id: FIRST_RAFT_ID,
            address: advertise_addr.to_owned(),
            leader: true,
            reachable: true,
            learner: false,
            unknown: UnknownFields::NONE,
        }),
        role: Role::Manager,
        data_path_address,
        ..Node::default()
    }
}

fn load_or_create_root_ca(spec: &mut ClusterSpec) -> Result<RootCaCertificate> {
    let key = std::mem::take(&mut spec.signing_ca_key).0;
    let key_pem = Zeroizing::new(String::from_utf8(key).map_err(|_| IdentityError::Key)?);
    let outside = spec.external_cas.iter().map(|external| &external.ca_cert);
    let given = std::iter::once(&spec.signing_ca_cert).chain(outside).find(|cert_pem| !cert_pem.is_empty());
    match given {
        Some(cert_pem) => {
            RootCaCertificate::from_user_supplied_pem(cert_pem, &key_pem, !spec.external_cas.is_empty(), now())
        }
        None if !key_pem.is_empty() => Err(key_without_certificate_error()),
        None => RootCaCertificate::generate(now()),
    }
}
