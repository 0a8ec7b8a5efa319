//! This node's live identity: its certificate, its trusted roots and the TLS configurations built from them. Renewed
//! certificates and new roots are swapped in without closing connections.

use crate::cert_store::StoredIdentity;
use crate::certificate_fields::{PeerIdentity, ValidityPeriod, certificate_validity};
use crate::certificate_issuer::CertificateIssuer;
use crate::error::{IdentityError, Result};
use crate::tls::{self, ServerAndClientCertifiedKeys};
use rustls::{ClientConfig, ServerConfig};
use skep_model::id::{ClusterId, NodeId};
use skep_model::node::Role;
use std::fmt;
use std::sync::{Arc, PoisonError, RwLock};
use tokio::sync::watch;
use tonic::transport::Channel;

/// Handle to this node's TLS certificate, private key and trusted root CAs. It is cheap to clone, and all clones see a
/// renewed certificate.
#[derive(Clone)]
pub struct Identity {
    shared: Arc<IdentityInner>,
}

struct IdentityInner {
    node_id: NodeId,
    cluster_id: ClusterId,
    live: RwLock<TlsCredentials>,
    changed: watch::Sender<u64>,
}

/// The certificate data and TLS configurations in use, which a renewal replaces atomically.
#[derive(Clone)]
struct TlsCredentials {
    role: Role,
    validity: ValidityPeriod,
    issuer: Option<CertificateIssuer>,
    root_pem: Arc<str>,
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
    keys: Arc<ServerAndClientCertifiedKeys>,
    parts: Arc<StoredIdentity>,
}

impl TlsCredentials {
    fn new(parts: &StoredIdentity) -> Result<(PeerIdentity, Self)> {
        let leaf = crate::pem::first_certificate(&parts.chain_pem)?;
        let peer = PeerIdentity::from_der(&leaf)?;
        let keys = Arc::new(ServerAndClientCertifiedKeys::new(&parts.root_pem, &parts.chain_pem, &parts.key_pem)?);
        let live = Self {
            role: peer.role,
            validity: certificate_validity(&leaf)?,
            issuer: CertificateIssuer::from_chain(&parts.chain_pem, &parts.root_pem).ok(),
            root_pem: parts.root_pem.as_str().into(),
            server: tls::build_server_config(&parts.root_pem, keys.clone())?,
            client: tls::build_client_config(&parts.root_pem, keys.clone())?,
            keys,
            parts: Arc::new(parts.clone()),
        };
        Ok((peer, live))
    }
}

impl Identity {
    /// Creates an identity from its PEM parts.
    ///
    /// # Errors
    /// A part is malformed, or the key does not match the certificate.
    pub fn new(parts: &StoredIdentity) -> Result<Self> {
        let (PeerIdentity { node_id, cluster_id, .. }, live) = TlsCredentials::new(parts)?;
        let shared = IdentityInner { node_id, cluster_id, live: RwLock::new(live), changed: watch::Sender::new(0) };
        Ok(Self { shared: Arc::new(shared) })
    }

    /// Swaps in a renewed certificate or new trusted roots, which new handshakes use immediately. Does not save them to
    /// disk.
    ///
    /// # Errors
    /// A part is malformed, or the certificate does not match the key, is for another node, or does not validate
    /// against these roots.
    pub fn replace_credentials(&self, parts: &StoredIdentity) -> Result<()> {
        let live = self.build_validated_credentials(parts)?;
        *self.shared.live.write().unwrap_or_else(PoisonError::into_inner) = live;
        self.shared.changed.send_modify(|count| *count += 1);
        Ok(())
    }

    /// Checks that [`Identity::replace_credentials`] would accept `parts`.
    ///
    /// # Errors
    /// As for `replace_credentials`.
    pub fn validate_replacement(&self, parts: &StoredIdentity) -> Result<()> {
        self.build_validated_credentials(parts).map(drop)
    }

    fn build_validated_credentials(&self, parts: &StoredIdentity) -> Result<TlsCredentials> {
        let (peer, live) = TlsCredentials::new(parts)?;
        if peer.node_id != self.shared.node_id {
            return Err(IdentityError::OtherNode {
                expected: self.shared.node_id.0.clone(),
                found: peer.node_id.0.clone(),
            });
        }
        tls::verify_chain_against_roots(&parts.chain_pem, &parts.root_pem)?;
        Ok(live)
    }

    pub fn node_id(&self) -> NodeId {
        self.shared.node_id.clone()
    }

    pub fn cluster_id(&self) -> ClusterId {
        self.shared.cluster_id.clone()
    }

    /// Returns the role in the current certificate.
    pub fn role(&self) -> Role {
        self.current_credentials().role
    }

    /// Returns the validity period of the current certificate.
    pub fn certificate_validity(&self) -> ValidityPeriod {
        self.current_credentials().validity
    }

    /// Returns the current certificates and the private key, for another process of this node.
    pub fn parts(&self) -> Arc<StoredIdentity> {
        self.current_credentials().parts
    }

    /// Returns the root CA certificates that this node trusts, in PEM.
    pub fn root_pem(&self) -> Arc<str> {
        self.current_credentials().root_pem
    }

    /// Returns the issuer of this node's certificate, or `None` if the issuer is neither in the certificate chain nor
    /// among the trusted root CAs.
    pub fn issuer(&self) -> Option<CertificateIssuer> {
        self.current_credentials().issuer
    }

    /// Subscribes to a counter that increases with each renewal or change of roots.
    pub fn subscribe_to_changes(&self) -> watch::Receiver<u64> {
        self.shared.changed.subscribe()
    }

    /// Returns the TLS server configuration. Client certificates are optional, for joining nodes, but must be from this
    /// swarm if presented. Call this for each handshake.
    pub fn tls_server_config(&self) -> Arc<ServerConfig> {
        self.current_credentials().server
    }

    /// Returns the TLS client configuration, which verifies servers against the swarm's roots. Call this for each
    /// handshake.
    pub fn tls_client_config(&self) -> Arc<ClientConfig> {
        self.current_credentials().client
    }

    /// Returns an HTTP/1.1 client configuration that presents this node's certificate and trusts the swarm's roots plus
    /// `other_roots_pem`.
    ///
    /// # Errors
    /// The roots are malformed.
    pub fn https_client_config(&self, other_roots_pem: &str) -> Result<ClientConfig> {
        let live = self.current_credentials();
        tls::build_https_config(&format!("{}\n{other_roots_pem}", live.root_pem.trim_end()), Some(live.keys))
    }

    /// Connects to a manager's gRPC port (`host:port`) and completes the TLS handshake before returning.
    ///
    /// # Errors
    /// The address is malformed or unreachable, or the peer is not a manager of this swarm.
    pub async fn connect_to_manager(&self, address: &str) -> Result<Channel> {
        let identity = self.clone();
        tls::connect_grpc(address, Box::new(move || identity.tls_client_config())).await
    }

    /// Like [`Identity::connect_to_manager`], but connects on first use and again after a failure.
    ///
    /// # Errors
    /// When the address is malformed.
    pub fn connect_to_manager_lazily(&self, address: &str) -> Result<Channel> {
        let identity = self.clone();
        tls::connect_grpc_lazily(address, Box::new(move || identity.tls_client_config()))
    }

    fn current_credentials(&self) -> TlsCredentials {
        self.shared.live.read().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Identity")
            .field("node_id", &self.shared.node_id)
            .field("role", &self.role())
            .field("cluster_id", &self.shared.cluster_id)
            .finish_non_exhaustive()
    }
}
