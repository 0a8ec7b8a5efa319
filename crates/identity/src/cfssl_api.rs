//! Builds requests for the `sign` call of CFSSL's HTTP API, and validates an external CA's responses. Does no IO.

use crate::certificate_authority::NodeCertificateSubject;
use crate::certificate_fields::{PeerIdentity, certificate_dns_names, certificate_public_key};
use crate::csr::parse_csr;
use crate::error::{IdentityError, Result};
use rcgen::PublicKeyData;
use serde::{Deserialize, Serialize};

/// Maximum size of a response from an external CA.
pub const CA_RESPONSE_BYTES_MAX: usize = 256 * 1024;

/// The CFSSL profile that may sign other CAs. Docker Swarm uses the same name.
const CROSS_SIGN_PROFILE: &str = "CA";
/// The X.509 basic constraints extension with CA:TRUE. It is sent in the API request, because CFSSL does not take it
/// from the CSR.
const IS_CA: CfsslExtension = CfsslExtension { id: "2.5.29.19", critical: true, value: "30030101ff" };

#[derive(Serialize)]
struct CfsslSignRequest<'a> {
    hosts: Vec<String>,
    certificate_request: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    subject: Option<CfsslSubject<'a>>,
    #[serde(skip_serializing_if = "str::is_empty")]
    profile: &'a str,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    extensions: Vec<CfsslExtension>,
}

#[derive(Serialize)]
struct CfsslExtension {
    id: &'static str,
    critical: bool,
    /// The extension's DER value in hex.
    value: &'static str,
}

#[derive(Serialize)]
struct CfsslSubject<'a> {
    #[serde(rename = "CN")]
    common_name: &'a str,
    names: [CfsslSubjectName<'a>; 1],
}

#[derive(Serialize)]
struct CfsslSubjectName<'a> {
    #[serde(rename = "O")]
    organization: &'a str,
    #[serde(rename = "OU")]
    unit: &'a str,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct CfsslSignResponse {
    success: bool,
    result: Option<CfsslSignResult>,
    errors: Vec<CfsslErrorMessage>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct CfsslSignResult {
    certificate: String,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct CfsslErrorMessage {
    code: i64,
    message: String,
}

/// Builds the JSON body that requests a node certificate.
pub fn build_sign_request(csr_pem: &str, subject: &NodeCertificateSubject) -> Vec<u8> {
    let request = CfsslSignRequest {
        hosts: subject.dns_names(),
        certificate_request: csr_pem,
        subject: Some(CfsslSubject {
            common_name: subject.node_id.as_str(),
            names: [CfsslSubjectName {
                organization: subject.cluster_id.as_str(),
                unit: subject.role.certificate_org_unit(),
            }],
        }),
        profile: "",
        extensions: Vec::new(),
    };
    serde_json::to_vec(&request).expect("texts always serialise to memory")
}

/// Builds the JSON body that requests cross-signing of another root.
pub fn build_cross_sign_request(csr_pem: &str) -> Vec<u8> {
    let request = CfsslSignRequest {
        hosts: Vec::new(),
        certificate_request: csr_pem,
        subject: None,
        profile: CROSS_SIGN_PROFILE,
        extensions: vec![IS_CA],
    };
    serde_json::to_vec(&request).expect("texts always serialise to memory")
}

/// Extracts the PEM certificate chain from a response.
///
/// # Errors
/// The response is malformed or reports an error.
pub fn parse_sign_response(body: &[u8]) -> Result<String> {
    let refused = |reason: String| Err(IdentityError::External(reason));
    let response: CfsslSignResponse = match serde_json::from_slice(body) {
        Ok(response) => response,
        Err(error) => return refused(format!("its response is malformed: {error}")),
    };
    match response.result {
        Some(signed) if response.success && !signed.certificate.is_empty() => Ok(signed.certificate),
        _ => match response.errors.first() {
            Some(CfsslErrorMessage { code, message }) => refused(format!("it refused: {message} (code {code})")),
            None => refused("it responded without a certificate".into()),
        },
    }
}

/// Verifies that a chain from an external CA has the requested key, subject and host names, and validates against
/// `root_pem`.
///
/// # Errors
/// A check fails; the message says which.
pub fn verify_issued_chain(
    chain_pem: &str,
    csr_pem: &str,
    subject: &NodeCertificateSubject,
    root_pem: &str,
) -> Result<()> {
    let refused = |reason: &str| Err(IdentityError::External(reason.into()));
    let leaf = crate::pem::first_certificate(chain_pem)?;
    if certificate_public_key(&leaf)? != parse_csr(csr_pem)?.public_key.subject_public_key_info() {
        return refused("its certificate is for another key");
    }
    let NodeCertificateSubject { node_id, role, cluster_id } = subject.clone();
    if PeerIdentity::from_der(&leaf)? != (PeerIdentity { node_id, role, cluster_id }) {
        return refused("its certificate is for another subject");
    }
    let named = certificate_dns_names(&leaf)?;
    if let Some(missing) = subject.dns_names().iter().find(|name| !named.contains(name)) {
        return refused(&format!("its certificate is not valid for the name {missing}"));
    }
    crate::tls::verify_chain_against_roots(chain_pem, root_pem)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{CertificateAuthority, CertificateRequest, NODE_CERT_VALIDITY_DEFAULT};
    use skep_model::Timestamp;
    use skep_model::node::Role;

    const NOW: Timestamp = Timestamp(1_800_000_000_000_000_000);

    fn subject(node: &str, role: Role) -> NodeCertificateSubject {
        NodeCertificateSubject { node_id: node.into(), role, cluster_id: "c".into() }
    }

    #[test]
    fn asks_as_cfssl_wants_it() {
        let body = build_sign_request("CSR", &subject("n1", Role::Manager));
        let body: serde_json::Value = serde_json::from_slice(&body).unwrap();
        let wanted = serde_json::json!({
            "hosts": ["swarm-manager", "n1", "swarm-ca"],
            "certificate_request": "CSR",
            "subject": {"CN": "n1", "names": [{"O": "c", "OU": "swarm-manager"}]}
        });
        assert_eq!(body, wanted);
    }

    #[test]
    fn responses_are_accepted_or_rejected_with_a_reason() {
        let good = br#"{"success":true,"result":{"certificate":"PEM"},"errors":[],"messages":[]}"#;
        assert_eq!(parse_sign_response(good).unwrap(), "PEM");
        let check = |body: &[u8], expect: &str| {
            let error = parse_sign_response(body).unwrap_err().to_string();
            assert!(error.contains(expect), "{error}");
        };
        check(b"<html>", "its response is malformed");
        check(br#"{"success":false,"errors":[{"code":5300,"message":"policy"}]}"#, "it refused: policy (code 5300)");
        check(br#"{"success":true,"result":null}"#, "without a certificate");
        check(br#"{"success":false,"result":{"certificate":"PEM"}}"#, "without a certificate");
    }

    #[test]
    fn only_what_was_asked_for_is_taken() {
        let root = CertificateAuthority::generate(NOW).unwrap();
        let other = CertificateAuthority::generate(NOW).unwrap();
        let request = CertificateRequest::generate().unwrap();
        let stranger = CertificateRequest::generate().unwrap();
        let check = |by: &CertificateAuthority, csr: &str, named: NodeCertificateSubject, expect: &str| {
            let chain = by.sign_csr(csr, &named, NOW, NODE_CERT_VALIDITY_DEFAULT).unwrap();
            let checked = verify_issued_chain(&chain, request.pem(), &subject("n1", Role::Worker), root.cert_pem());
            let got = checked.err().map(|error| error.to_string()).unwrap_or_default();
            assert!(got.contains(expect) && got.is_empty() == expect.is_empty(), "{got}");
        };
        check(&root, request.pem(), subject("n1", Role::Worker), "");
        check(&root, stranger.pem(), subject("n1", Role::Worker), "another key");
        check(&root, request.pem(), subject("n2", Role::Worker), "another subject");
        check(&root, request.pem(), subject("n1", Role::Manager), "another subject");
        check(&other, request.pem(), subject("n1", Role::Worker), "invalid certificate");
    }
}
