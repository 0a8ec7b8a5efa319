//! TLS for peers outside the swarm: registries, API clients and log servers. Trusted certificates and the local
//! identity are read from PEM files, as in Docker.

mod server_cert_verifier;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use server_cert_verifier::{TrustStore, TrustStoreVerifier};
use skep_model::{Error, Result};
use std::path::Path;
use std::sync::Arc;

/// The local TLS identity: a certificate chain, leaf first, and its private key.
#[derive(Debug)]
pub struct TlsIdentity {
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    /// Describes where the identity came from, for error messages.
    source: String,
}

impl TlsIdentity {
    /// Reads the certificate chain and the key from PEM files.
    ///
    /// # Errors
    /// A file cannot be read, or contains no PEM block of the expected type.
    pub fn from_pem_files(certificate: &Path, key: &Path) -> Result<Self> {
        let source = format!("the certificate {} and the key {}", certificate.display(), key.display());
        Ok(Self { chain: read_pem_certificates(certificate)?, key: read_private_key(key)?, source })
    }

    /// Parses the certificate chain and the key from PEM text. `source` identifies them in error messages.
    ///
    /// # Errors
    /// An input contains no PEM block of the expected type.
    pub fn from_pem(certificate: &[u8], key: &[u8], source: &str) -> Result<Self> {
        let chain = parse_certificates(certificate, source)?;
        let key =
            PrivateKeyDer::from_pem_slice(key).map_err(|error| invalid_pem_error("key", source, &error.to_string()))?;
        Ok(Self { chain, key, source: format!("the certificate and the key of {source}") })
    }

    fn key_mismatch_error(source: &str, error: &rustls::Error) -> Error {
        Error::invalid(format!("{source} do not belong together: {error}"))
    }
}

/// The policy for verifying a server.
#[derive(Debug)]
pub enum ServerTrustPolicy {
    /// Accepts any server.
    AnyServer,
    /// Accepts a server whose certificate is one of these or is signed by one of them.
    These(Vec<CertificateDer<'static>>),
    /// Accepts a server whose certificate is one of these, is signed by one of them, or is signed by one of the
    /// system's certificate authorities.
    SystemAnd(Vec<CertificateDer<'static>>),
}

/// Returns the algorithms of every TLS connection with peers outside the swarm.
#[expect(deprecated, reason = "ring has no post-quantum key exchange, and aws-lc would be a second crypto library")]
pub fn crypto_provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// Builds a TLS client configuration.
///
/// # Errors
/// The certificate and key do not match.
pub fn build_client_config(trust: ServerTrustPolicy, own: Option<TlsIdentity>) -> Result<ClientConfig> {
    let provider = Arc::new(crypto_provider());
    let known = match trust {
        ServerTrustPolicy::AnyServer => None,
        ServerTrustPolicy::These(certificates) => Some(TrustStore::new(certificates, &provider)),
        ServerTrustPolicy::SystemAnd(mut certificates) => {
            certificates.extend(rustls_native_certs::load_native_certs().certs);
            Some(TrustStore::new(certificates, &provider))
        }
    };
    let verifier = Arc::new(TrustStoreVerifier::new(known, &provider));
    let config =
        ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().map_err(tls_error)?;
    let config = config.dangerous().with_custom_certificate_verifier(verifier);
    let Some(TlsIdentity { chain, key, source }) = own else { return Ok(config.with_no_client_auth()) };
    config.with_client_auth_cert(chain, key).map_err(|error| TlsIdentity::key_mismatch_error(&source, &error))
}

/// Builds a TLS server configuration. With `authorities`, clients must present a certificate signed by one of them.
///
/// # Errors
/// The certificate and key do not match, or there is no usable certificate authority.
pub fn build_server_config(
    own: TlsIdentity,
    authorities: Option<Vec<CertificateDer<'static>>>,
) -> Result<ServerConfig> {
    let provider = Arc::new(crypto_provider());
    let builder = ServerConfig::builder_with_provider(provider.clone());
    let builder = builder.with_safe_default_protocol_versions().map_err(tls_error)?;
    let builder = match authorities {
        None => builder.with_no_client_auth(),
        Some(authorities) => {
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(authorities);
            let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider).build();
            let verifier =
                verifier.map_err(|error| Error::invalid(format!("cannot check clients' certificates: {error}")))?;
            builder.with_client_cert_verifier(verifier)
        }
    };
    let TlsIdentity { chain, key, source } = own;
    let mut config =
        builder.with_single_cert(chain, key).map_err(|error| TlsIdentity::key_mismatch_error(&source, &error))?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(config)
}

/// Reads the certificates in a PEM file.
///
/// # Errors
/// The file cannot be read or contains no certificate.
pub fn read_pem_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>> {
    let source = path.display().to_string();
    let pem = std::fs::read(path).map_err(|error| invalid_pem_error("certificate", &source, &error.to_string()))?;
    parse_certificates(&pem, &source)
}

/// Parses the certificates in PEM text. `source` identifies the text in error messages.
///
/// # Errors
/// The text contains no certificate, or a malformed one.
pub fn parse_certificates(pem: &[u8], source: &str) -> Result<Vec<CertificateDer<'static>>> {
    let found: std::result::Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    let found = found.map_err(|error| invalid_pem_error("certificate", source, &error.to_string()))?;
    if found.is_empty() {
        Err(invalid_pem_error("certificate", source, "there is none in PEM form in it"))
    } else {
        Ok(found)
    }
}

fn read_private_key(path: &Path) -> Result<PrivateKeyDer<'static>> {
    PrivateKeyDer::from_pem_file(path)
        .map_err(|e| invalid_pem_error("key", &path.display().to_string(), &e.to_string()))
}

fn invalid_pem_error(what: &str, source: &str, why: &str) -> Error {
    Error::invalid(format!("the {what} {source} cannot be used: {why}"))
}

fn tls_error(error: rustls::Error) -> Error {
    Error::internal(format!("cannot set up TLS: {error}"))
}

#[cfg(test)]
mod tests;
