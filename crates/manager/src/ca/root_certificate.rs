//! A root certificate for the swarm, either generated or supplied by the user.

use skep_identity::{CertificateAuthority, JoinToken, RootCaDigest, validate_user_root_ca};
use skep_model::cluster::ExternalCa;
use skep_model::{Error, Result, Timestamp};

pub(crate) enum RootCaCertificate {
    Here(Box<CertificateAuthority>),
    /// A root certificate whose key is held by external CAs.
    Outside(String),
}

impl RootCaCertificate {
    pub(crate) fn generate(now: Timestamp) -> Result<Self> {
        Ok(Self::Here(Box::new(CertificateAuthority::generate(now)?)))
    }

    /// Loads a user-supplied root CA certificate. `signed_outside` says whether an external CA signs for it.
    ///
    /// # Errors
    /// The certificate is not a usable root CA, or has neither a private key nor an external CA.
    pub(crate) fn from_user_supplied_pem(
        cert_pem: &str,
        key_pem: &str,
        signed_outside: bool,
        now: Timestamp,
    ) -> Result<Self> {
        if !key_pem.is_empty() {
            return Ok(Self::Here(Box::new(CertificateAuthority::from_user_supplied_pem(cert_pem, key_pem, now)?)));
        }
        if !signed_outside {
            return Err(Error::invalid("a signing CA key must be given together with the signing CA certificate"));
        }
        validate_user_root_ca(cert_pem, now)?;
        Ok(Self::Outside(cert_pem.to_owned()))
    }

    pub(crate) fn cert_pem(&self) -> &str {
        match self {
            Self::Here(authority) => authority.cert_pem(),
            Self::Outside(cert_pem) => cert_pem,
        }
    }

    /// Returns the root's private key, or an empty string if external CAs hold it.
    pub(crate) fn key_pem(&self) -> &str {
        match self {
            Self::Here(authority) => authority.key_pem(),
            Self::Outside(_) => "",
        }
    }

    pub(crate) fn digest(&self) -> Result<String> {
        Ok(RootCaDigest::from_pem(self.cert_pem())?.as_str().to_owned())
    }
}

/// Returns the error for a signing key given without its certificate.
pub(crate) fn key_without_certificate_error() -> Error {
    Error::invalid("a signing CA key was given without its certificate")
}

/// Creates a new join token for this root.
pub(crate) fn new_join_token(root_pem: &str) -> Result<String> {
    let digest = RootCaDigest::from_pem(root_pem)?;
    Ok(JoinToken::generate(digest)?.to_secret_string())
}

/// Selects the external CAs that sign for the root CA certificate with this `digest`. An external CA whose settings
/// name no root is taken to sign for the swarm's current root, whose digest is `present_digest`.
pub(crate) fn external_cas_for_root<'a>(
    externals: &'a [ExternalCa],
    digest: &str,
    present_digest: &str,
) -> Vec<&'a ExternalCa> {
    let signs_for = |external: &&ExternalCa| match external.ca_cert.trim().is_empty() {
        true => digest == present_digest,
        false => RootCaDigest::from_pem(&external.ca_cert).is_ok_and(|signed| signed.as_str() == digest),
    };
    externals.iter().filter(signs_for).collect()
}
