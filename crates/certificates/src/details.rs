//! Reads what skep needs to know of a certificate.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use skep_model::https_routing::covering_wildcard;
use skep_model::{Error, Result, Timestamp};
use skep_tls::TlsIdentity;
use std::time::Duration;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::time::ASN1Time;
use x509_parser::x509::AttributeTypeAndValue;

const JOINED_BLOCKS: &[u8] = b"----------BEGIN";

/// The public contents of the first certificate of a chain.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CertificateDetails {
    /// In lower case. The common name counts only if there is no DNS name, as in curl.
    pub names: Vec<String>,
    /// Whether `names` holds only the common name, which browsers ignore.
    pub lacks_dns_names: bool,
    pub issuer: String,
    pub not_before: Timestamp,
    pub not_after: Timestamp,
    /// In URL-safe Base64.
    pub serial: String,
    /// In URL-safe Base64. Empty if the certificate has none.
    pub authority_key_id: String,
}

impl CertificateDetails {
    /// Reads a chain and its key in PEM form.
    ///
    /// # Errors
    /// A TLS server could not use them. The message never quotes `pem`.
    pub fn from_chain_and_key(pem: &[u8]) -> Result<Self> {
        if pem.windows(JOINED_BLOCKS.len()).any(|bytes| bytes == JOINED_BLOCKS) {
            return Err(Error::invalid("two of its PEM blocks share a line, because a file had no final line break"));
        }
        let details = Self::from_chain(pem)?;
        let identity = TlsIdentity::from_pem(pem, pem, "")
            .map_err(|_| Error::invalid("it has no unencrypted private key in PEM form"))?;
        skep_tls::build_server_config(identity, None).map_err(|_| {
            let types = "RSA of 2048 to 4096 bits, P-256, P-384 or Ed25519";
            Error::invalid(format!("its key does not belong to its first certificate, or is not {types}"))
        })?;
        Ok(details)
    }

    /// Reads a chain in PEM form, and ignores any key.
    ///
    /// # Errors
    /// There is no readable certificate. The message never quotes `pem`.
    pub fn from_chain(pem: &[u8]) -> Result<Self> {
        let unreadable = || Error::invalid("it has no readable certificate in PEM form");
        let chain = skep_tls::parse_certificates(pem, "").map_err(|_| unreadable())?;
        let first = chain.first().ok_or_else(unreadable)?;
        let (_, leaf) = x509_parser::parse_x509_certificate(first).map_err(|_| unreadable())?;
        let issuer = leaf.issuer();
        let mut names = dns_names(&leaf);
        let lacks_dns_names = names.is_empty();
        if lacks_dns_names {
            names.extend(first_text(leaf.subject().iter_common_name()));
        }
        Ok(Self {
            names: names.iter().map(|name| name.to_ascii_lowercase().replace(char::is_control, "")).collect(),
            lacks_dns_names,
            issuer: first_text(issuer.iter_organization().chain(issuer.iter_common_name())).unwrap_or_default(),
            not_before: to_timestamp(leaf.validity().not_before),
            not_after: to_timestamp(leaf.validity().not_after),
            serial: URL_SAFE_NO_PAD.encode(leaf.raw_serial()),
            authority_key_id: authority_key_id(&leaf).unwrap_or_default(),
        })
    }

    /// Whether the certificate is valid for `host`, which may be a wildcard.
    pub fn covers(&self, host: &str) -> bool {
        let wildcard = covering_wildcard(host);
        self.names.iter().any(|name| name == host || Some(name) == wildcard.as_ref())
    }

    /// Returns the time at which `tenths` of the certificate's lifetime have passed.
    pub fn after_tenths_of_lifetime(&self, tenths: u32) -> Timestamp {
        self.not_before.saturating_add(self.lifetime() / 10 * tenths)
    }

    pub fn lifetime(&self) -> Duration {
        self.not_after.duration_since(self.not_before)
    }
}

fn dns_names(leaf: &X509Certificate<'_>) -> Vec<String> {
    let mut names = Vec::new();
    for extension in leaf.extensions() {
        if let ParsedExtension::SubjectAlternativeName(alternative) = extension.parsed_extension() {
            names.extend(alternative.general_names.iter().filter_map(|name| match name {
                GeneralName::DNSName(name) => Some((*name).to_owned()),
                _ => None,
            }));
        }
    }
    names
}

fn first_text<'a>(mut attributes: impl Iterator<Item = &'a AttributeTypeAndValue<'a>>) -> Option<String> {
    attributes.find_map(|attribute| attribute.as_str().ok()).map(|text| text.replace(char::is_control, ""))
}

fn to_timestamp(time: ASN1Time) -> Timestamp {
    Timestamp(time.timestamp().saturating_mul(1_000_000_000))
}

fn authority_key_id(leaf: &X509Certificate<'_>) -> Option<String> {
    leaf.extensions().iter().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::AuthorityKeyIdentifier(id) => Some(URL_SAFE_NO_PAD.encode(id.key_identifier.as_ref()?.0)),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_covers_exactly_one_label() {
        let made = rcgen::generate_simple_self_signed(["*.A.test".to_owned(), "b.test".to_owned()]).unwrap();
        let pem = made.signing_key.serialize_pem() + &made.cert.pem();
        let details = CertificateDetails::from_chain_and_key(pem.as_bytes()).unwrap();
        assert!(["x.a.test", "*.a.test", "b.test"].iter().all(|host| details.covers(host)));
        assert!(!["a.test", "x.y.a.test", "*.b.test", "x.b.test"].iter().any(|host| details.covers(host)));
    }

    #[test]
    fn a_missing_or_foreign_key_is_named() {
        let chain = rcgen::generate_simple_self_signed(["a.test".to_owned()]).unwrap().cert.pem();
        let key = rcgen::KeyPair::generate().unwrap().serialize_pem();
        let problem = |pem: &str| CertificateDetails::from_chain_and_key(pem.as_bytes()).unwrap_err().message;
        assert!(problem(&chain).contains("no unencrypted private key"));
        assert!(problem(&key).contains("no readable certificate"));
        assert!(problem(&(chain + &key)).contains("does not belong"));
    }
}
