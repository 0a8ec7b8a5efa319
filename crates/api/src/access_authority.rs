//! The certificate authority of identities. It is separate from the swarm's, whose certificates are those of nodes, and
//! from the daemon's `tlscacert`, whose certificates are root.
//!
//! Its certificates do not expire. A client certificate counts only while an identity has its digest.

use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
};
use sha2::{Digest, Sha256};
use skep_manager::ControlApi;
use skep_manager::control::InternalSecretChange;
use skep_model::secret::SecretSpec;
use skep_model::{Error, Result};
use skep_tls::TlsIdentity;

/// The secret with the authority's certificate, followed by its key.
pub(crate) const AUTHORITY_SECRET: &str = "skep.access-authority";
const CERTIFICATE_END: &str = "-----END CERTIFICATE-----\n";

pub(crate) struct AccessAuthority {
    pub(crate) certificate_pem: String,
    issuer: Issuer<'static, KeyPair>,
}

/// Returns the SHA-256 of a certificate in DER or of a password, in hexadecimal.
pub(crate) fn credential_digest(bytes: &[u8]) -> String {
    hex::encode(Sha256::digest(bytes))
}

impl AccessAuthority {
    /// # Errors
    /// The swarm has no authority.
    pub(crate) fn read(control: &ControlApi) -> Result<Self> {
        let secret = control.unredacted_secret(AUTHORITY_SECRET, None);
        Self::parse(&secret.ok_or_else(|| Error::not_found(format!("secret {AUTHORITY_SECRET} not found")))?.spec.data)
    }

    /// # Errors
    /// A new authority cannot be stored.
    pub(crate) async fn read_or_create(control: &ControlApi) -> Result<Self> {
        let pem = control.change_internal_secrets(|find| {
            if let Some(secret) = find(AUTHORITY_SECRET) {
                return Ok((secret.spec.data.clone(), Vec::new()));
            }
            let data = generate().map_err(certificate_error)?.into_bytes();
            let spec = SecretSpec { name: AUTHORITY_SECRET.into(), data: data.clone(), ..SecretSpec::default() };
            Ok((data, vec![InternalSecretChange::Put(spec)]))
        });
        Self::parse(&pem.await?)
    }

    fn parse(pem: &[u8]) -> Result<Self> {
        let pem = String::from_utf8_lossy(pem);
        let malformed = || Error::internal(format!("secret {AUTHORITY_SECRET} is malformed: remove it"));
        let (certificate, key) = pem.split_once(CERTIFICATE_END).ok_or_else(malformed)?;
        let certificate_pem = format!("{certificate}{CERTIFICATE_END}");
        let key = KeyPair::from_pem(key).map_err(|_| malformed())?;
        let issuer = Issuer::from_ca_cert_pem(&certificate_pem, key).map_err(|_| malformed())?;
        Ok(Self { certificate_pem, issuer })
    }

    /// Returns a client certificate for the key of a signing request, in PEM, and its digest.
    ///
    /// # Errors
    /// The request is malformed.
    pub(crate) fn sign_client(&self, name: &str, request_pem: &str) -> Result<(String, String)> {
        let request = CertificateSigningRequestParams::from_pem(request_pem)
            .map_err(|error| Error::invalid(format!("the certificate signing request is malformed: {error}")))?;
        let mut params = named(CertificateParams::default(), name);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        let certificate = params.signed_by(&request.public_key, &self.issuer).map_err(certificate_error)?;
        Ok((certificate.pem(), credential_digest(certificate.der())))
    }

    /// Returns the TLS configuration of a manager that is reached under `names`, which are host names or addresses.
    ///
    /// # Errors
    /// A name is malformed.
    pub(crate) fn server_config(&self, names: Vec<String>) -> Result<rustls::ServerConfig> {
        let key = KeyPair::generate().map_err(certificate_error)?;
        let mut params = named(CertificateParams::new(names).map_err(certificate_error)?, "skep manager");
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        let certificate = params.signed_by(&key, &self.issuer).map_err(certificate_error)?;
        let own = TlsIdentity::from_pem(certificate.pem().as_bytes(), key.serialize_pem().as_bytes(), "the manager")?;
        let authorities = skep_tls::parse_certificates(self.certificate_pem.as_bytes(), AUTHORITY_SECRET)?;
        skep_tls::build_server_config(own, Some(authorities))
    }
}

fn generate() -> Result<String, rcgen::Error> {
    let key = KeyPair::generate()?;
    let mut params = named(CertificateParams::default(), "skep access authority");
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    Ok(params.self_signed(&key)?.pem() + &key.serialize_pem())
}

fn named(mut params: CertificateParams, name: &str) -> CertificateParams {
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params
}

fn certificate_error(error: rcgen::Error) -> Error {
    Error::internal(format!("cannot issue a certificate: {error}"))
}
