//! Finds the signer of a certificate.

use crate::certificate_fields::parse_certificate;
use crate::error::{IdentityError, Result};

/// The subject and public key of the CA that signed a certificate, in the form that nodes report to the managers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateIssuer {
    /// The issuer's distinguished name in DER.
    pub subject_der: Vec<u8>,
    /// The issuer's SubjectPublicKeyInfo in DER.
    pub public_key_der: Vec<u8>,
}

impl CertificateIssuer {
    /// Finds the issuer of a chain's first certificate. The issuer is either the next certificate in the chain or one
    /// of the root CAs in `root_pem`.
    ///
    /// # Errors
    /// The chain or the roots are malformed, or neither contains the issuer.
    pub fn from_chain(chain_pem: &str, root_pem: &str) -> Result<Self> {
        let chain = crate::pem::parse_certificates(chain_pem)?;
        let Some((leaf, rest)) = chain.split_first() else { return Err(IdentityError::Key) };
        let candidates = [rest, &crate::pem::parse_certificates(root_pem)?].concat();
        let signer = crate::tls::find_issuer_certificate(leaf, &candidates)
            .ok_or_else(|| IdentityError::Certificate("nothing here signed it".into()))?;
        Self::from_der(signer)
    }

    /// Returns the subject and public key of the first certificate in a bundle of root CAs.
    ///
    /// # Errors
    /// The bundle is empty or the certificate is malformed.
    pub fn from_root_pem(root_pem: &str) -> Result<Self> {
        Self::from_der(&crate::pem::first_certificate(root_pem)?)
    }

    fn from_der(der: &[u8]) -> Result<Self> {
        let cert = parse_certificate(der)?;
        Ok(Self { subject_der: cert.subject().as_raw().to_vec(), public_key_der: cert.public_key().raw.to_vec() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::CertificateAuthority;
    use skep_model::Timestamp;

    #[test]
    fn the_issuer_is_the_roots_name_and_key() {
        let authority = CertificateAuthority::generate(Timestamp(1_800_000_000_000_000_000)).unwrap();
        let issuer = CertificateIssuer::from_root_pem(authority.cert_pem()).unwrap();
        let has_name = issuer.subject_der.windows(8).any(|part| part == b"swarm-ca");
        assert!(has_name && !issuer.public_key_der.is_empty());
        assert!(CertificateIssuer::from_root_pem("no certificate").is_err());
    }
}
