//! The swarm's root CA, which signs node certificates.

use crate::csr::parse_csr;
use crate::error::{IdentityError, Result};
use crate::join_token::RootCaDigest;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    SubjectPublicKeyInfo,
};
use skep_model::Timestamp;
use skep_model::id::{ClusterId, NodeId};
use skep_model::node::Role;
use std::fmt;
use std::time::Duration;
use zeroize::Zeroizing;

/// Common name of the root CA certificate. Every manager's certificate also lists it as a host name.
pub(crate) const ROOT_NAME: &str = "swarm-ca";
const ROOT_VALIDITY: Duration = Duration::from_secs(20 * 365 * 24 * 3600);
/// Default lifetime of a node certificate.
pub const NODE_CERT_VALIDITY_DEFAULT: Duration = Duration::from_secs(90 * 24 * 3600);
/// Minimum lifetime of a node certificate. With less, the node could not renew in time.
pub const NODE_CERT_VALIDITY_MIN: Duration = Duration::from_secs(3600);
/// Minimum remaining validity of a root CA certificate that the user supplies.
const USER_ROOT_VALIDITY_MIN: Duration = Duration::from_secs(365 * 24 * 3600);
/// How far certificates are backdated, to tolerate clock skew.
const BACKDATE: Duration = Duration::from_secs(3600);

/// The subject of a node certificate. The signing manager chooses it, and never takes it from the certificate signing
/// request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeCertificateSubject {
    pub node_id: NodeId,
    pub role: Role,
    pub cluster_id: ClusterId,
}

impl NodeCertificateSubject {
    /// Returns the host names that the certificate is valid for.
    pub(crate) fn dns_names(&self) -> Vec<String> {
        let mut names = vec![self.role.certificate_org_unit().to_owned(), self.node_id.0.clone()];
        if self.role == Role::Manager {
            names.push(ROOT_NAME.to_owned());
        }
        names
    }
}

/// The swarm's root CA certificate with its private key. Only managers have the key.
pub struct CertificateAuthority {
    cert_pem: String,
    key_pem: Zeroizing<String>,
    issuer: Issuer<'static, KeyPair>,
}

impl CertificateAuthority {
    /// Creates a new root CA with an ECDSA P-256 key, valid for 20 years.
    ///
    /// # Errors
    /// The random source fails.
    pub fn generate(now: Timestamp) -> Result<Self> {
        let key = KeyPair::generate()?;
        let mut params = CertificateParams::default();
        params.distinguished_name = rcgen::DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, ROOT_NAME);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        set_validity(&mut params, now, ROOT_VALIDITY);
        let cert_pem = params.self_signed(&key)?.pem();
        let key_pem = Zeroizing::new(key.serialize_pem());
        Ok(Self { cert_pem, key_pem, issuer: Issuer::new(params, key) })
    }

    /// Loads a stored root CA from its certificate and private key.
    ///
    /// # Errors
    /// Either PEM is malformed, or the key does not match the certificate.
    pub fn from_pem(cert_pem: &str, key_pem: &str) -> Result<Self> {
        let (key, key_pem) = crate::private_key::parse_private_key(key_pem)?;
        let der = crate::pem::first_certificate(cert_pem)?;
        crate::certificate_fields::verify_key_matches_certificate(&der, &key)?;
        let issuer = Issuer::from_ca_cert_der(&der, key)?;
        Ok(Self { cert_pem: cert_pem.to_owned(), key_pem, issuer })
    }

    pub fn cert_pem(&self) -> &str {
        &self.cert_pem
    }

    /// Returns the PKCS#8 private key, which must be stored only on managers.
    pub fn key_pem(&self) -> &str {
        &self.key_pem
    }

    /// Returns the digest of the root CA certificate. Join tokens contain it, so that a joining node can recognise the
    /// swarm.
    ///
    /// # Errors
    /// When the root's PEM is malformed.
    pub fn root_ca_digest(&self) -> Result<RootCaDigest> {
        RootCaDigest::from_pem(&self.cert_pem)
    }

    /// Validates and loads a root CA certificate and key that the user supplied.
    ///
    /// # Errors
    /// The certificate or key is malformed, they do not match, the certificate is not a CA, or it expires within a
    /// year.
    pub fn from_user_supplied_pem(cert_pem: &str, key_pem: &str, now: Timestamp) -> Result<Self> {
        validate_user_root_ca(cert_pem, now)?;
        Self::from_pem(cert_pem, key_pem)
    }

    /// Cross-signs the root CA `new`, so that nodes which trust this CA also trust certificates issued by `new`.
    ///
    /// # Errors
    /// The subject name of `new` cannot be reproduced in the cross-signed certificate.
    pub fn cross_sign(&self, new: &Self, now: Timestamp) -> Result<String> {
        let cross_signed = self.cross_sign_certificate(&new.cert_pem, now)?;
        new.verify_cross_signed(&cross_signed, &self.cert_pem, now)?;
        Ok(cross_signed)
    }

    /// Cross-signs a root CA certificate whose private key is not available.
    ///
    /// # Errors
    /// The subject name or public key of that certificate cannot be reproduced in the cross-signed one.
    pub fn cross_sign_certificate(&self, cert_pem: &str, now: Timestamp) -> Result<String> {
        let der = crate::pem::first_certificate(cert_pem)?;
        let mut params = CertificateParams::default();
        params.distinguished_name = crate::certificate_fields::certificate_subject(&der)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.use_authority_key_identifier_extension = true;
        set_validity(&mut params, now, ROOT_VALIDITY);
        let key = SubjectPublicKeyInfo::from_der(&crate::certificate_fields::certificate_public_key(&der)?)?;
        Ok(params.signed_by(&key, &self.issuer)?.pem())
    }

    /// Returns a PEM certificate signing request with which another CA can cross-sign this root CA.
    ///
    /// # Errors
    /// This CA's subject name cannot be reproduced in the request.
    pub fn build_cross_signing_csr(&self) -> Result<String> {
        let der = crate::pem::first_certificate(&self.cert_pem)?;
        let mut params = CertificateParams::default();
        params.distinguished_name = crate::certificate_fields::certificate_subject(&der)?;
        let key = KeyPair::from_pem(&self.key_pem).map_err(|_| IdentityError::Key)?;
        Ok(params.serialize_request(&key)?.pem()?)
    }

    /// Verifies a cross-signed certificate by issuing a test certificate and validating it against the old root.
    ///
    /// # Errors
    /// Nodes that trust only the old root would reject it.
    pub fn verify_cross_signed(&self, cross_signed_pem: &str, old_root_pem: &str, now: Timestamp) -> Result<()> {
        let request = crate::CertificateRequest::generate()?;
        let subject =
            NodeCertificateSubject { node_id: "nobody".into(), role: Role::Worker, cluster_id: "none".into() };
        let leaf = self.sign_csr(request.pem(), &subject, now, NODE_CERT_VALIDITY_MIN)?;
        crate::tls::verify_chain_against_roots(&format!("{leaf}{cross_signed_pem}"), old_root_pem)
    }

    /// Signs a certificate signing request (CSR), replacing the subject, host names and key usages that it asks for.
    /// Returns the PEM chain, which holds only the new certificate because the root CA signs it directly.
    ///
    /// # Errors
    /// The request is malformed or not signed by its own key.
    pub fn sign_csr(
        &self,
        csr_pem: &str,
        subject: &NodeCertificateSubject,
        now: Timestamp,
        validity: Duration,
    ) -> Result<String> {
        let mut request = parse_csr(csr_pem)?;
        request.params = node_certificate_params(subject, now, validity)?;
        Ok(request.signed_by(&self.issuer)?.pem())
    }
}

impl fmt::Debug for CertificateAuthority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CertificateAuthority { .. }")
    }
}

/// Checks that a user-supplied certificate can become the swarm's root CA.
///
/// # Errors
/// The PEM is malformed, is not a single CA certificate, or expires within a year.
pub fn validate_user_root_ca(cert_pem: &str, now: Timestamp) -> Result<()> {
    if crate::pem::parse_certificates(cert_pem)?.len() != 1 {
        return Err(IdentityError::Root("it must be a single certificate".into()));
    }
    crate::certificate_fields::validate_root_ca(
        &crate::pem::first_certificate(cert_pem)?,
        now.saturating_add(USER_ROOT_VALIDITY_MIN),
    )
}

fn node_certificate_params(
    subject: &NodeCertificateSubject,
    now: Timestamp,
    validity: Duration,
) -> Result<CertificateParams> {
    let unit = subject.role.certificate_org_unit();
    let mut params = CertificateParams::new(subject.dns_names())?;
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, subject.cluster_id.as_str());
    params.distinguished_name.push(DnType::OrganizationalUnitName, unit);
    params.distinguished_name.push(DnType::CommonName, subject.node_id.as_str());
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyEncipherment];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.use_authority_key_identifier_extension = true;
    set_validity(&mut params, now, validity.max(NODE_CERT_VALIDITY_MIN));
    Ok(params)
}

/// Sets the validity period, truncated to whole seconds as X.509 requires.
fn set_validity(params: &mut CertificateParams, now: Timestamp, validity: Duration) {
    let now_secs = u64::try_from(now.as_secs()).unwrap_or(0);
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    params.not_before = epoch + Duration::from_secs(now_secs.saturating_sub(BACKDATE.as_secs()));
    params.not_after = epoch + Duration::from_secs(now_secs) + Duration::from_secs(validity.as_secs());
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{CertificateRequest, PeerIdentity, certificate_validity};

    const NOW: Timestamp = Timestamp(1_800_000_000_000_000_000);

    fn subject(role: Role) -> NodeCertificateSubject {
        NodeCertificateSubject { node_id: "node1".into(), role, cluster_id: "cluster1".into() }
    }

    fn signed(role: Role) -> (CertificateAuthority, String) {
        let authority = CertificateAuthority::generate(NOW).unwrap();
        let request = CertificateRequest::generate().unwrap();
        let pem = authority.sign_csr(request.pem(), &subject(role), NOW, NODE_CERT_VALIDITY_DEFAULT).unwrap();
        (authority, pem)
    }

    fn names_of(pem: &str) -> Vec<String> {
        let der = crate::pem::first_certificate(pem).unwrap();
        let (_, cert) = x509_parser::parse_x509_certificate(&der).unwrap();
        let names = cert.subject_alternative_name().unwrap().unwrap().value.general_names.iter();
        names.map(|name| name.to_string().trim_start_matches("DNSName(").trim_end_matches(')').to_owned()).collect()
    }

    #[test]
    fn the_subject_is_the_signers_decision() {
        let (_, pem) = signed(Role::Worker);
        let der = crate::pem::first_certificate(&pem).unwrap();
        let peer = PeerIdentity::from_der(&der).unwrap();
        assert_eq!(peer, PeerIdentity { node_id: "node1".into(), role: Role::Worker, cluster_id: "cluster1".into() });
        assert_eq!(names_of(&pem), ["swarm-worker", "node1"]);
        assert_eq!(names_of(&signed(Role::Manager).1), ["swarm-manager", "node1", "swarm-ca"]);
    }

    #[test]
    fn certificates_start_an_hour_early_and_live_90_days() {
        let (_, pem) = signed(Role::Worker);
        let validity = certificate_validity(&crate::pem::first_certificate(&pem).unwrap()).unwrap();
        assert_eq!(NOW.as_secs() - validity.not_before.as_secs(), 3600);
        assert_eq!(validity.not_after.as_secs() - NOW.as_secs(), 90 * 24 * 3600);
    }

    #[test]
    fn a_stored_authority_signs_like_the_first() {
        let (authority, _) = signed(Role::Worker);
        let again = CertificateAuthority::from_pem(authority.cert_pem(), authority.key_pem()).unwrap();
        assert_eq!(again.root_ca_digest().unwrap(), authority.root_ca_digest().unwrap());
        let request = CertificateRequest::generate().unwrap();
        again.sign_csr(request.pem(), &subject(Role::Manager), NOW, NODE_CERT_VALIDITY_DEFAULT).unwrap();
        let other = CertificateAuthority::generate(NOW).unwrap();
        assert!(CertificateAuthority::from_pem(authority.cert_pem(), other.key_pem()).is_err());
    }

    #[test]
    fn malformed_requests_are_refused() {
        let (authority, _) = signed(Role::Worker);
        for text in ["", "garbage", "-----BEGIN CERTIFICATE REQUEST-----\nAAAA\n-----END CERTIFICATE REQUEST-----\n"] {
            let result = authority.sign_csr(text, &subject(Role::Worker), NOW, NODE_CERT_VALIDITY_DEFAULT);
            assert!(matches!(result, Err(IdentityError::Request(_))), "{text}");
        }
    }

    #[test]
    fn what_a_cross_signed_root_signs_is_trusted_by_followers_of_either() {
        let old = CertificateAuthority::generate(NOW).unwrap();
        let new = CertificateAuthority::generate(NOW).unwrap();
        let cross_signed = old.cross_sign(&new, NOW).unwrap();
        let request = CertificateRequest::generate().unwrap();
        let leaf = new.sign_csr(request.pem(), &subject(Role::Worker), NOW, NODE_CERT_VALIDITY_DEFAULT).unwrap();
        let chain = format!("{leaf}{cross_signed}");
        crate::tls::verify_chain_against_roots(&chain, old.cert_pem()).unwrap();
        crate::tls::verify_chain_against_roots(&chain, new.cert_pem()).unwrap();
        assert!(crate::tls::verify_chain_against_roots(&leaf, old.cert_pem()).is_err());
        let third = CertificateAuthority::generate(NOW).unwrap();
        assert!(crate::tls::verify_chain_against_roots(&chain, third.cert_pem()).is_err());

        // All roots have the same name, so the key identifies the signer.
        let bundle = format!("{}{}", old.cert_pem(), new.cert_pem());
        let by_new = crate::CertificateIssuer::from_root_pem(new.cert_pem()).unwrap();
        assert_eq!(crate::CertificateIssuer::from_chain(&leaf, &bundle).unwrap(), by_new);
        assert_eq!(crate::CertificateIssuer::from_chain(&chain, old.cert_pem()).unwrap(), by_new);
        assert!(crate::CertificateIssuer::from_chain(&leaf, old.cert_pem()).is_err());
    }

    fn user_root(change: impl FnOnce(&mut CertificateParams)) -> (String, String) {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::default();
        params.distinguished_name = rcgen::DistinguishedName::new();
        params.distinguished_name.push(DnType::CountryName, "CH");
        params.distinguished_name.push(DnType::OrganizationName, "Example Ltd");
        params.distinguished_name.push(DnType::CommonName, "Example Root");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        set_validity(&mut params, NOW, ROOT_VALIDITY);
        change(&mut params);
        (params.self_signed(&key).unwrap().pem(), key.serialize_pem())
    }

    #[test]
    fn a_root_of_the_users_own_is_taken_when_it_is_one() {
        let (cert, key) = user_root(|_| {});
        let adopted = CertificateAuthority::from_user_supplied_pem(&cert, &key, NOW).unwrap();
        CertificateAuthority::generate(NOW).unwrap().cross_sign(&adopted, NOW).unwrap();
        let check = |cert: &str, key: &str, expect: &str| {
            let error = CertificateAuthority::from_user_supplied_pem(cert, key, NOW).unwrap_err().to_string();
            assert!(error.contains(expect), "{error}");
        };
        check("garbage", &key, "no certificate in the PEM text");
        check(&cert, "garbage", "invalid private key");
        check(&cert, &user_root(|_| {}).1, "invalid private key");
        check(&format!("{cert}{cert}"), &key, "it must be a single certificate");
        let (leaf, leaf_key) = user_root(|params| params.is_ca = IsCa::ExplicitNoCa);
        check(&leaf, &leaf_key, "it is not a CA certificate");
        let (short, short_key) = user_root(|params| set_validity(params, NOW, Duration::from_secs(30 * 24 * 3600)));
        check(&short, &short_key, "it expires too soon");
    }
}
