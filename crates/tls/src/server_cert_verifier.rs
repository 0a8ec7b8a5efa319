//! Verifies a server's certificate.

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_name;
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, RootCertStore, SignatureScheme};
use std::sync::Arc;

#[derive(Debug)]
pub(crate) struct TrustStoreVerifier {
    algorithms: WebPkiSupportedAlgorithms,
    /// The trusted certificates. `None` accepts any server.
    known: Option<TrustStore>,
}

impl TrustStoreVerifier {
    pub(crate) fn new(known: Option<TrustStore>, provider: &CryptoProvider) -> Self {
        Self { algorithms: provider.signature_verification_algorithms, known }
    }
}

/// The certificates trusted for verifying servers. A server's certificate is accepted if it is signed by a trusted
/// certificate, or is itself trusted.
///
/// The second rule is needed for self-signed certificates from `openssl req -x509`. They are marked as CAs, and normal
/// verification does not accept a CA certificate as a server's own certificate.
#[derive(Debug)]
pub(crate) struct TrustStore {
    /// `None` if no certificate is usable. That fails only a handshake, because a client may never need one.
    signed: Option<Arc<WebPkiServerVerifier>>,
    certificates: Vec<CertificateDer<'static>>,
}

impl TrustStore {
    /// Creates a verifier that trusts `certificates`.
    pub(crate) fn new(certificates: Vec<CertificateDer<'static>>, provider: &Arc<CryptoProvider>) -> Self {
        let mut roots = RootCertStore::empty();
        // System stores can contain unparsable certificates; skip them.
        roots.add_parsable_certificates(certificates.iter().cloned());
        let signed = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider.clone()).build();
        Self { signed: signed.ok(), certificates }
    }
}

impl ServerCertVerifier for TrustStoreVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let Some(known) = &self.known else { return Ok(ServerCertVerified::assertion()) };
        let signed = known.signed.as_ref().ok_or_else(|| {
            rustls::Error::General("no certificate authority is known. Install ca-certificates, or name one".into())
        })?;
        let outcome = signed.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now);
        // A different CA with the same name results in `BadSignature`.
        let is_unsigned = matches!(
            outcome,
            Err(rustls::Error::InvalidCertificate(
                CertificateError::UnknownIssuer | CertificateError::BadSignature | CertificateError::Other(_)
            ))
        );
        if !is_unsigned || !known.certificates.iter().any(|known| known == end_entity) {
            return outcome;
        }
        // The validity period was already checked, before the issuer.
        verify_server_name(&ParsedCertificate::try_from(end_entity)?, server_name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
