//! Reads certificate chains from PEM text.

use crate::error::{IdentityError, Result};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

/// Maximum number of certificates in a chain.
pub(crate) const CHAIN_LENGTH_MAX: usize = 8;

pub(crate) fn first_certificate(pem: &str) -> Result<CertificateDer<'static>> {
    Ok(parse_certificates(pem)?.swap_remove(0))
}

/// Parses a PEM chain, which must contain at least one certificate.
pub(crate) fn parse_certificates(pem: &str) -> Result<Vec<CertificateDer<'static>>> {
    let chain: std::result::Result<Vec<_>, _> =
        CertificateDer::pem_slice_iter(pem.as_bytes()).take(CHAIN_LENGTH_MAX).collect();
    let chain = chain.map_err(|e| IdentityError::Certificate(e.to_string()))?;
    if chain.is_empty() { Err(IdentityError::Certificate("no certificate in the PEM text".into())) } else { Ok(chain) }
}
