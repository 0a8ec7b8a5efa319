//! Certificate signing requests (CSRs), created by nodes and parsed by the signer.

use crate::error::{IdentityError, Result};
use rcgen::{CertificateParams, CertificateSigningRequestParams, DnType, KeyPair};
use std::fmt;
use zeroize::Zeroizing;

/// Maximum size of a certificate signing request from a node.
const REQUEST_BYTES_MAX: usize = 16 * 1024;

/// A new private key and the signing request for it. The key never leaves the node.
pub struct CertificateRequest {
    pem: String,
    key_pem: Zeroizing<String>,
}

impl CertificateRequest {
    /// Generates an ECDSA P-256 key and a request without an identity, which the signer fills in.
    ///
    /// # Errors
    /// The random source fails.
    pub fn generate() -> Result<Self> {
        let key = KeyPair::generate()?;
        let mut params = CertificateParams::default();
        params.distinguished_name = rcgen::DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, "swarm-node");
        let pem = params.serialize_request(&key)?.pem()?;
        Ok(Self { pem, key_pem: Zeroizing::new(key.serialize_pem()) })
    }

    /// Returns the PEM request to send to a manager.
    pub fn pem(&self) -> &str {
        &self.pem
    }

    /// Returns the PKCS#8 private key, to be stored with the certificate.
    pub fn key_pem(&self) -> &str {
        &self.key_pem
    }
}

impl fmt::Debug for CertificateRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CertificateRequest { .. }")
    }
}

/// Parses a certificate signing request, and checks its signature against the public key that it contains.
pub(crate) fn parse_csr(pem: &str) -> Result<CertificateSigningRequestParams> {
    if pem.len() > REQUEST_BYTES_MAX {
        return Err(IdentityError::Request(format!("longer than {REQUEST_BYTES_MAX} bytes")));
    }
    CertificateSigningRequestParams::from_pem(pem).map_err(|e| IdentityError::Request(e.to_string()))
}
