//! TLS with those who are no member of the swarm: registries, the API's clients, log servers. Whom to
//! trust and what to show them is read from PEM files, as Docker has them.

mod verifier;

use rustls::crypto::ring;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use skep_model::{Error, Result};
use std::path::Path;
use std::sync::Arc;
use verifier::{Known, Verifier};

/// This side's identity: a certificate, those of its issuers behind it, and its key.
#[derive(Debug)]
pub struct Own {
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    /// Its origin, for messages.
    source: String,
}

impl Own {
    /// # Errors
    /// A file cannot be read, or holds no PEM of its kind.
    pub fn read(certificate: &Path, key: &Path) -> Result<Self> {
        let source = format!("the certificate {} and the key {}", certificate.display(), key.display());
        Ok(Self { chain: certificates(certificate)?, key: read_key(key)?, source })
    }

    /// From PEM texts; `source` names them in messages.
    ///
    /// # Errors
    /// They hold no PEM of their kind.
    pub fn parse(certificate: &[u8], key: &[u8], source: &str) -> Result<Self> {
        let chain = parse_certificates(certificate, source)?;
        let key = PrivateKeyDer::from_pem_slice(key).map_err(|error| unusable("key", source, &error.to_string()))?;
        Ok(Self { chain, key, source: format!("the certificate and the key of {source}") })
    }

    fn mismatched(source: &str, error: &rustls::Error) -> Error {
        Error::invalid(format!("{source} do not belong together: {error}"))
    }
}

/// The policy for verifying a server.
#[derive(Debug)]
pub enum Trust {
    /// Accepts any server.
    Anybody,
    /// One whom these certificates, or an authority among them, vouch for.
    These(Vec<CertificateDer<'static>>),
    /// As `These`, or one whom this machine's authorities vouch for.
    MachineAnd(Vec<CertificateDer<'static>>),
}

/// A client's side.
///
/// # Errors
/// Certificate and key do not belong together, or no authority is known at all.
pub fn client(trust: Trust, own: Option<Own>) -> Result<ClientConfig> {
    let provider = Arc::new(ring::default_provider());
    let known = match trust {
        Trust::Anybody => None,
        Trust::These(certificates) => Some(Known::new(certificates, &provider)?),
        Trust::MachineAnd(mut certificates) => {
            certificates.extend(rustls_native_certs::load_native_certs().certs);
            Some(Known::new(certificates, &provider)?)
        }
    };
    let verifier = Arc::new(Verifier::new(known, &provider));
    let config = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().map_err(failed)?;
    let config = config.dangerous().with_custom_certificate_verifier(verifier);
    let Some(Own { chain, key, source }) = own else { return Ok(config.with_no_client_auth()) };
    config.with_client_auth_cert(chain, key).map_err(|error| Own::mismatched(&source, &error))
}

/// A server's side. With `authorities` it serves only clients whom one of them vouches for.
///
/// # Errors
/// Certificate and key do not belong together, or there is no usable authority.
pub fn server(own: Own, authorities: Option<Vec<CertificateDer<'static>>>) -> Result<ServerConfig> {
    let provider = Arc::new(ring::default_provider());
    let builder = ServerConfig::builder_with_provider(provider.clone());
    let builder = builder.with_safe_default_protocol_versions().map_err(failed)?;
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
    let Own { chain, key, source } = own;
    let mut config = builder.with_single_cert(chain, key).map_err(|error| Own::mismatched(&source, &error))?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(config)
}

/// The certificates in a PEM file.
///
/// # Errors
/// It cannot be read, or holds none.
pub fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>> {
    let source = path.display().to_string();
    let pem = std::fs::read(path).map_err(|error| unusable("certificate", &source, &error.to_string()))?;
    parse_certificates(&pem, &source)
}

/// The certificates in a PEM text; `source` names it in messages.
///
/// # Errors
/// There is none, or a malformed one.
pub fn parse_certificates(pem: &[u8], source: &str) -> Result<Vec<CertificateDer<'static>>> {
    let found: std::result::Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    let found = found.map_err(|error| unusable("certificate", source, &error.to_string()))?;
    if found.is_empty() { Err(unusable("certificate", source, "there is none in PEM form in it")) } else { Ok(found) }
}

fn read_key(path: &Path) -> Result<PrivateKeyDer<'static>> {
    PrivateKeyDer::from_pem_file(path).map_err(|e| unusable("key", &path.display().to_string(), &e.to_string()))
}

fn unusable(what: &str, source: &str, why: &str) -> Error {
    Error::invalid(format!("the {what} {source} cannot be used: {why}"))
}

fn failed(error: rustls::Error) -> Error {
    Error::internal(format!("cannot set up TLS: {error}"))
}

#[cfg(test)]
mod tests;
