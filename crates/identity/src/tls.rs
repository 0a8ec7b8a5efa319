//! TLS 1.3 client and server configurations with the ring provider, and gRPC channels over them.
//!
//! Sessions are never resumed, because a resumed session would keep the identity of an older certificate. Resumption
//! would gain little anyway, since connections last for days.

use crate::error::{IdentityError, Result};
use crate::join_token::{JoinToken, RootCaDigest};
use crate::pem::{CHAIN_LENGTH_MAX, first_certificate, parse_certificates};
use crate::tokio_or_simulated_tcp::{TcpStream, connect_with_small_segments};
use futures_util::future::BoxFuture;
use http::Uri;
use hyper_util::rt::TokioIo;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::{ClientHello, NoServerSessionStorage, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, ServerConfig, SignatureScheme};
use std::error::Error;
use std::fmt;
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Endpoint};

/// The TLS server name that is in every manager's certificate.
pub const SERVER_NAME: &str = "swarm-manager";
const ALPN_H2: &[u8] = b"h2";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(5);

/// A certificate and its key, in the forms used by the TLS server and client.
pub(crate) struct ServerAndClientCertifiedKeys {
    /// The server's certificate chain and key. The chain includes the root CA, so that a joining node can check it
    /// against its token.
    server: Arc<CertifiedKey>,
    client: Arc<CertifiedKey>,
}

impl ServerAndClientCertifiedKeys {
    pub(crate) fn new(root_pem: &str, chain_pem: &str, key_pem: &str) -> Result<Self> {
        let client = build_certified_key(chain_pem, key_pem)?;
        let mut chain = client.cert.clone();
        chain.push(first_certificate(root_pem)?);
        let server = CertifiedKey::new(chain, client.key.clone());
        Ok(Self { server: Arc::new(server), client: Arc::new(client) })
    }
}

impl fmt::Debug for ServerAndClientCertifiedKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Keys { .. }")
    }
}

impl rustls::server::ResolvesServerCert for ServerAndClientCertifiedKeys {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.server.clone())
    }
}

impl rustls::client::ResolvesClientCert for ServerAndClientCertifiedKeys {
    fn resolve(&self, _roots: &[&[u8]], _schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.client.clone())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

pub(crate) fn build_server_config(
    root_pem: &str,
    keys: Arc<ServerAndClientCertifiedKeys>,
) -> Result<Arc<ServerConfig>> {
    let verifier = WebPkiClientVerifier::builder_with_provider(parse_root_store(root_pem)?, crypto_provider())
        .allow_unauthenticated()
        .build()
        .map_err(|e| IdentityError::Certificate(e.to_string()))?;
    let mut config = ServerConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(keys);
    config.alpn_protocols = vec![ALPN_H2.to_vec()];
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

pub(crate) fn build_client_config(
    root_pem: &str,
    keys: Arc<ServerAndClientCertifiedKeys>,
) -> Result<Arc<ClientConfig>> {
    let mut config = ClientConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_root_certificates(parse_root_store(root_pem)?)
        .with_client_cert_resolver(keys);
    config.alpn_protocols = vec![ALPN_H2.to_vec()];
    config.resumption = rustls::client::Resumption::disabled();
    Ok(Arc::new(config))
}

/// Returns an HTTP/1.1 client configuration that trusts `root_pem` and presents no certificate.
///
/// # Errors
/// The roots are malformed.
pub fn anonymous_https_config(root_pem: &str) -> Result<ClientConfig> {
    build_https_config(root_pem, None)
}

pub(crate) fn build_https_config(
    root_pem: &str,
    keys: Option<Arc<ServerAndClientCertifiedKeys>>,
) -> Result<ClientConfig> {
    let builder = ClientConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(&[&rustls::version::TLS13, &rustls::version::TLS12])?
        .with_root_certificates(parse_root_store(root_pem)?);
    let mut config = match keys {
        Some(keys) => builder.with_client_cert_resolver(keys),
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(config)
}

/// Connects without a client certificate to a manager of the swarm that `token` is for. The manager's chain must end in
/// a root with the token's digest. Only the `Ca` and `NodeCa` services accept such a connection.
///
/// # Errors
/// The address is malformed or unreachable, or the manager belongs to another swarm.
pub async fn connect_for_join(address: &str, token: &JoinToken) -> Result<Channel> {
    let verifier = Arc::new(PinnedRootCaVerifier { digest: token.root_ca_digest().clone() });
    let mut config = ClientConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_no_client_auth();
    config.alpn_protocols = vec![ALPN_H2.to_vec()];
    config.resumption = rustls::client::Resumption::disabled();
    connect_with_tls_config(address, config).await
}

/// Connects to a manager with a caller-supplied TLS configuration.
///
/// # Errors
/// The address is malformed or unreachable, or the handshake fails.
pub async fn connect_with_tls_config(address: &str, config: ClientConfig) -> Result<Channel> {
    let config = Arc::new(config);
    connect_grpc(address, Box::new(move || config.clone())).await
}

/// Supplies the TLS configuration for each handshake, so that a reconnect uses the newest certificate.
type ClientConfigProvider = Box<dyn Fn() -> Arc<ClientConfig> + Send + Sync>;

pub(crate) fn connect_grpc(address: &str, config: ClientConfigProvider) -> BoxFuture<'_, Result<Channel>> {
    Box::pin(async move {
        let connector = tls_connector(address, config);
        let failed = |e: tonic::transport::Error| IdentityError::Connect {
            address: address.to_owned(),
            reason: root_cause_message(&e),
        };
        grpc_endpoint(address)?.connect_with_connector(connector).await.map_err(failed)
    })
}

pub(crate) fn connect_grpc_lazily(address: &str, config: ClientConfigProvider) -> Result<Channel> {
    Ok(grpc_endpoint(address)?.connect_with_connector_lazy(tls_connector(address, config)))
}

fn grpc_endpoint(address: &str) -> Result<Endpoint> {
    let malformed = || IdentityError::Address(address.to_owned());
    let uri: Uri = format!("http://{address}").parse().map_err(|_| malformed())?;
    if uri.port_u16().is_none() || !matches!(uri.path(), "" | "/") {
        return Err(malformed());
    }
    let endpoint = Endpoint::from(uri)
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .keep_alive_while_idle(true);
    Ok(endpoint)
}

type ConnectFuture = BoxFuture<'static, io::Result<TokioIo<TlsStream<TcpStream>>>>;

fn tls_connector(
    address: &str,
    config: ClientConfigProvider,
) -> impl tower::Service<Uri, Response = TokioIo<TlsStream<TcpStream>>, Error = io::Error, Future = ConnectFuture>
+ Send
+ 'static {
    let address = address.to_owned();
    tower::service_fn(move |_: Uri| -> ConnectFuture {
        let address = address.clone();
        let config = config();
        Box::pin(async move {
            let stream = connect_with_small_segments(&address).await?;
            stream.set_nodelay(true)?;
            let name = ServerName::try_from(SERVER_NAME).map_err(io::Error::other)?;
            TlsConnector::from(config).connect(name, stream).await.map(TokioIo::new)
        })
    })
}

/// A server certificate verifier that trusts only the root whose digest is in a join token.
#[derive(Debug)]
struct PinnedRootCaVerifier {
    digest: RootCaDigest,
}

impl ServerCertVerifier for PinnedRootCaVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let root = intermediates.iter().take(CHAIN_LENGTH_MAX).find(|der| RootCaDigest::from_der(der) == self.digest);
        let Some(root) = root else {
            return Err(rustls::Error::General("remote CA does not match fingerprint".into()));
        };
        let mut store = RootCertStore::empty();
        store.add(root.clone().into_owned())?;
        let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(store), crypto_provider())
            .build()
            .map_err(|e| rustls::Error::General(e.to_string()))?;
        verifier.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls12_signature(message, cert, dss, &crypto_provider().signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls13_signature(message, cert, dss, &crypto_provider().signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        crypto_provider().signature_verification_algorithms.supported_schemes()
    }
}

/// The one crypto provider of the process.
#[expect(deprecated, reason = "ring has no post-quantum key exchange, and aws-lc would be a second crypto library")]
pub fn crypto_provider() -> Arc<CryptoProvider> {
    static PROVIDER: OnceLock<Arc<CryptoProvider>> = OnceLock::new();
    PROVIDER.get_or_init(|| Arc::new(rustls::crypto::ring::default_provider())).clone()
}

fn parse_root_store(root_pem: &str) -> Result<Arc<RootCertStore>> {
    let mut store = RootCertStore::empty();
    for der in parse_certificates(root_pem)? {
        store.add(der)?;
    }
    Ok(Arc::new(store))
}

/// Checks that a chain validates against the roots, regardless of the current time.
pub(crate) fn verify_chain_against_roots(chain_pem: &str, root_pem: &str) -> Result<()> {
    let chain = parse_certificates(chain_pem)?;
    let Some((leaf, rest)) = chain.split_first() else { return Err(IdentityError::Key) };
    verify_client_certificate(leaf, rest, parse_root_store(root_pem)?)
}

/// Finds the certificate among `candidates` whose key signed `leaf`. Names cannot be used, since all roots of a swarm
/// may have the same one.
pub(crate) fn find_issuer_certificate<'a>(
    leaf: &CertificateDer<'_>,
    candidates: &'a [CertificateDer<'static>],
) -> Option<&'a CertificateDer<'static>> {
    candidates.iter().find(|candidate| {
        let mut store = RootCertStore::empty();
        store.add((*candidate).clone()).is_ok() && verify_client_certificate(leaf, &[], Arc::new(store)).is_ok()
    })
}

fn verify_client_certificate(
    leaf: &CertificateDer<'_>,
    rest: &[CertificateDer<'_>],
    roots: Arc<RootCertStore>,
) -> Result<()> {
    let verifier = WebPkiClientVerifier::builder_with_provider(roots, crypto_provider())
        .build()
        .map_err(|e| IdentityError::Certificate(e.to_string()))?;
    let validity = crate::certificate_fields::certificate_validity(leaf)?;
    // Verify at a time within the leaf's validity; expiry is handled by renewal.
    let at = UnixTime::since_unix_epoch(Duration::from_secs(
        u64::try_from(validity.not_after.as_secs().saturating_sub(1)).unwrap_or(0),
    ));
    verifier.verify_client_cert(leaf, rest, at).map_err(|e| IdentityError::Certificate(e.to_string()))?;
    Ok(())
}

/// Builds a rustls `CertifiedKey`, checking that the chain and the key match.
pub(crate) fn build_certified_key(chain_pem: &str, key_pem: &str) -> Result<CertifiedKey> {
    let key = PrivateKeyDer::from_pem_slice(key_pem.as_bytes()).map_err(|_| IdentityError::Key)?;
    Ok(CertifiedKey::from_der(parse_certificates(chain_pem)?, key, &crypto_provider())?)
}

/// Returns the message of the innermost source error. Connection errors come wrapped in an uninformative "transport
/// error".
pub fn root_cause_message(error: &dyn Error) -> String {
    let mut innermost = error;
    while let Some(source) = innermost.source() {
        innermost = source;
    }
    innermost.to_string()
}
