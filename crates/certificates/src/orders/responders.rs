//! Waits until the nodes' proxies answer a challenge. Asking the CA earlier could fail the validation, and CAs limit
//! failed validations.

use crate::orders::context::OrderContext;
use futures_util::future::join_all;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, DigitallySignedStruct, SignatureScheme};
use skep_model::https_routing::{CHALLENGE_PATH, HTTP_PORT, HTTPS_PORT};
use skep_model::node::NodeState;
use skep_model::{Error, Result};
use skep_tls::ServerTrustPolicy;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// After this time the order goes on, even if some nodes are slow or unreachable.
const PROXY_WAIT_MAX: Duration = Duration::from_secs(15);
const NODE_PAUSE: Duration = Duration::from_millis(200);
const RESPONSE_BYTES_MAX: u64 = 16 << 10;
const ACME_TLS_PROTOCOL: &[u8] = b"acme-tls/1";

/// Lists the addresses of the ready nodes that serve ports 80 and 443.
pub(super) fn ingress_addresses(context: &OrderContext) -> Vec<IpAddr> {
    let mut nodes = context.control.nodes();
    nodes.retain(|node| node.status.state == NodeState::Ready && context.control.is_ingress_node(node));
    nodes.iter().filter_map(|node| node.status.address.parse().ok()).collect()
}

pub(super) async fn wait_for_http_responders(context: &OrderContext, host: &str, thumbprint: &str) {
    wait_for_all(context, |address| answers_http_challenge(address, host, thumbprint)).await;
}

/// Whether port 80 of `address` answers HTTP-01 challenges for `host` and the account with this `thumbprint`.
pub(super) async fn answers_http_challenge(address: IpAddr, host: &str, thumbprint: &str) -> bool {
    let exchange = async {
        let mut stream = TcpStream::connect((address, HTTP_PORT)).await?;
        stream.write_all(format!("GET {CHALLENGE_PATH}ready HTTP/1.0\r\nHost: {host}\r\n\r\n").as_bytes()).await?;
        let mut response = String::new();
        stream.take(RESPONSE_BYTES_MAX).read_to_string(&mut response).await?;
        Ok::<_, std::io::Error>(response)
    };
    exchange.await.is_ok_and(|response| response.ends_with(thumbprint))
}

/// Waits until the proxies present `certificate` to a TLS-ALPN-01 challenge for `host`.
pub(super) async fn wait_for_tls_alpn_responders(
    context: &OrderContext,
    host: &str,
    certificate: CertificateDer<'static>,
) -> Result<()> {
    let mut config = skep_tls::build_client_config(ServerTrustPolicy::AnyServer, None)?;
    config.dangerous().set_certificate_verifier(Arc::new(ExactCertificate(certificate)));
    config.alpn_protocols = vec![ACME_TLS_PROTOCOL.to_vec()];
    let connector = &TlsConnector::from(Arc::new(config));
    let name = &ServerName::try_from(host.to_owned()).map_err(|error| Error::invalid(format!("{host}: {error}")))?;
    let probe = |address| async move {
        let Ok(stream) = TcpStream::connect((address, HTTPS_PORT)).await else { return false };
        connector.connect(name.clone(), stream).await.is_ok()
    };
    wait_for_all(context, probe).await;
    Ok(())
}

async fn wait_for_all<F: Future<Output = bool>>(context: &OrderContext, probe: impl Fn(IpAddr) -> F) {
    let probe = &probe;
    let all = join_all(ingress_addresses(context).into_iter().map(|address| async move {
        while !probe(address).await {
            tokio::time::sleep(NODE_PAUSE).await;
        }
    }));
    if tokio::time::timeout(PROXY_WAIT_MAX, all).await.is_err() {
        tracing::debug!("not every node's proxy answers the challenge; continuing with the order");
    }
}

/// Accepts one certificate and checks no signature: rustls cannot parse a challenge's certificate because of its
/// critical extension, and the connection carries no data.
#[derive(Debug)]
struct ExactCertificate(CertificateDer<'static>);

impl ServerCertVerifier for ExactCertificate {
    fn verify_server_cert(
        &self,
        presented: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        match *presented == self.0 {
            true => Ok(ServerCertVerified::assertion()),
            false => Err(CertificateError::ApplicationVerificationFailure.into()),
        }
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ECDSA_NISTP256_SHA256]
    }
}
