//! The proxy's TLS configurations, and the choice of one for a client's hello.

use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;
use rustls::server::{ResolvesServerCert, ResolvesServerCertUsingSni};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, ServerConfig};
use skep_model::cluster::SecretBytes;
use skep_model::https_routing::{PEER_NAME, PEER_SECRET, ProxyRoutingTable, covering_wildcard};
use skep_model::{Error, Result};
use skep_tls::{ServerTrustPolicy, TlsIdentity};
use std::collections::HashMap;
use std::sync::Arc;

pub(crate) const ALPN_H2: &[u8] = b"h2";
const ALPN_HTTP1: &[u8] = b"http/1.1";
/// The protocol in which a certificate authority makes the TLS-ALPN-01 challenge (RFC 8737).
pub(crate) const ALPN_ACME: &[u8] = b"acme-tls/1";
/// The key of the default certificate among the hosts. It is also the name of a client that sends none.
const DEFAULT_HOST: &str = "";

/// Client configurations for HTTP/1.1 and for HTTP/2.
pub(crate) type ClientConfigs = [Arc<ClientConfig>; 2];

pub(crate) struct Certificates {
    /// The TLS configuration of each host name, with the PEM that it was built from. A configuration is reused while
    /// its PEM is unchanged, because it holds the cache for TLS session resumption.
    hosts: HashMap<String, (SecretBytes, Arc<ServerConfig>)>,
    challenges: HashMap<String, Arc<ServerConfig>>,
    pub(crate) shared: Arc<SharedConfigs>,
}

/// The configurations that depend on no host.
pub(crate) struct SharedConfigs {
    peer_pem: SecretBytes,
    peer_server: Arc<ServerConfig>,
    pub(crate) peer_clients: ClientConfigs,
    /// For tasks that speak HTTPS. Their certificates are not verified: the connection does not leave the node.
    pub(crate) task_clients: ClientConfigs,
    /// The self-signed configuration that is used until a host's certificate is issued.
    self_signed: Arc<ServerConfig>,
    /// Has no certificate, so that the handshake ends with an alert.
    refusing: Arc<ServerConfig>,
}

impl Certificates {
    pub(crate) fn new(given: &ProxyRoutingTable, before: Option<&Self>) -> Result<Self> {
        let shared = match before.filter(|before| before.shared.peer_pem == given.peer) {
            Some(before) => before.shared.clone(),
            None => Arc::new(SharedConfigs::new(given.peer.clone())?),
        };
        let default = Some((DEFAULT_HOST, &given.default_certificate)).filter(|(_, pem)| !pem.0.is_empty());
        let mut hosts = HashMap::new();
        for (host, pem) in given.certificates.iter().map(|(host, pem)| (host.as_str(), pem)).chain(default) {
            let known = before.and_then(|before| before.hosts.get(host));
            let config = match known.filter(|(known, _)| known == pem) {
                Some((_, config)) => config.clone(),
                None => build_server_config(pem, host, false).unwrap_or_else(|error| {
                    tracing::warn!(host, %error, "a host keeps its previous certificate");
                    known.map_or_else(|| shared.self_signed.clone(), |(_, config)| config.clone())
                }),
            };
            hosts.insert(host.to_owned(), (pem.clone(), config));
        }
        let mut certificates = Self { hosts, challenges: HashMap::new(), shared };
        // A certificate that was removed, or whose wildcard route was, is better than the self-signed one until another
        // is issued.
        for host in given.sites.iter().map(|site| &site.route.host).filter(|_| !given.is_relay) {
            if let Some(previous) = before.and_then(|before| before.find_own_or_wildcard(host))
                && certificates.find_for_host(host).is_none()
            {
                certificates.hosts.insert(host.clone(), previous.clone());
            }
        }
        for (host, pem) in &given.challenge_certificates {
            match build_challenge_config(pem, host) {
                Ok(config) => certificates.challenges.extend([(host.clone(), config)]),
                Err(error) => tracing::warn!(host, %error, "the TLS-ALPN-01 challenge cannot be answered"),
            }
        }
        Ok(certificates)
    }

    /// Returns the configuration for a client that asks for the server `name`. `is_routed` says whether a route has it.
    pub(crate) fn choose(&self, name: &str, is_challenge: bool, is_routed: bool) -> Arc<ServerConfig> {
        let shared = &self.shared;
        let chosen = match name {
            PEER_NAME => Some(&shared.peer_server),
            _ if is_challenge => self.challenges.get(name),
            _ => self.find_for_host(name).or_else(|| is_routed.then_some(&shared.self_signed)),
        };
        chosen.unwrap_or(&shared.refusing).clone()
    }

    fn find_for_host(&self, host: &str) -> Option<&Arc<ServerConfig>> {
        self.find_own_or_wildcard(host).or_else(|| self.hosts.get(DEFAULT_HOST)).map(|(_, config)| config)
    }

    fn find_own_or_wildcard(&self, host: &str) -> Option<&(SecretBytes, Arc<ServerConfig>)> {
        self.hosts.get(host).or_else(|| self.hosts.get(&covering_wildcard(host)?))
    }
}

impl SharedConfigs {
    fn new(pem: SecretBytes) -> Result<Self> {
        let client = |protocol: &[u8], is_for_peers: bool| -> Result<_> {
            let mut config = if is_for_peers {
                let trust = ServerTrustPolicy::These(skep_tls::parse_certificates(&pem.0, PEER_SECRET)?);
                skep_tls::build_client_config(trust, Some(TlsIdentity::from_pem(&pem.0, &pem.0, PEER_SECRET)?))?
            } else {
                skep_tls::build_client_config(ServerTrustPolicy::AnyServer, None)?
            };
            config.alpn_protocols = vec![protocol.to_vec()];
            Ok(Arc::new(config))
        };
        Ok(Self {
            peer_server: build_server_config(&pem, PEER_SECRET, true)?,
            peer_clients: [client(ALPN_HTTP1, true)?, client(ALPN_H2, true)?],
            task_clients: [client(ALPN_HTTP1, false)?, client(ALPN_H2, false)?],
            self_signed: build_server_config(&pem, PEER_SECRET, false)?,
            refusing: Arc::new(config_with_resolver(Arc::new(ResolvesServerCertUsingSni::new()))?),
            peer_pem: pem,
        })
    }
}

fn build_server_config(pem: &SecretBytes, source: &str, only_peers: bool) -> Result<Arc<ServerConfig>> {
    let clients = only_peers.then(|| skep_tls::parse_certificates(&pem.0, source)).transpose()?;
    let mut config = skep_tls::build_server_config(TlsIdentity::from_pem(&pem.0, &pem.0, source)?, clients)?;
    config.alpn_protocols = vec![ALPN_H2.to_vec(), ALPN_HTTP1.to_vec()];
    Ok(Arc::new(config))
}

/// The usual constructor would refuse the certificate, because the challenge is in a critical extension.
fn build_challenge_config(pem: &SecretBytes, host: &str) -> Result<Arc<ServerConfig>> {
    let key = PrivateKeyDer::from_pem_slice(&pem.0)
        .ok()
        .and_then(|key| rustls::crypto::ring::sign::any_supported_type(&key).ok());
    let key = key.ok_or_else(|| Error::invalid("its certificate has no usable key"))?;
    let certified = CertifiedKey::new(skep_tls::parse_certificates(&pem.0, host)?, key);
    let mut config = config_with_resolver(Arc::new(SingleCertAndKey::from(certified)))?;
    config.alpn_protocols = vec![ALPN_ACME.to_vec()];
    Ok(Arc::new(config))
}

fn config_with_resolver(resolver: Arc<dyn ResolvesServerCert>) -> Result<ServerConfig> {
    let builder = ServerConfig::builder_with_provider(Arc::new(skep_tls::crypto_provider()));
    let builder = builder.with_safe_default_protocol_versions().map_err(|error| Error::internal(error.to_string()))?;
    Ok(builder.with_no_client_auth().with_cert_resolver(resolver))
}
