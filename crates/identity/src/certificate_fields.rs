//! Reads a certificate's subject, validity and public key.

use crate::error::{IdentityError, Result};
use rcgen::{DistinguishedName, DnType, DnValue, KeyPair, PublicKeyData};
use sha2::{Digest, Sha256};
use skep_model::Timestamp;
use skep_model::id::{ClusterId, NodeId};
use skep_model::node::Role;
use x509_parser::prelude::{GeneralName, X509Certificate};
use x509_parser::x509::AttributeTypeAndValue;

/// The ASN.1 tag of `UTF8String`, one of the string types used in distinguished names.
const TAG_UTF8: u32 = 12;
const TAG_PRINTABLE: u32 = 19;
const TAG_IA5: u32 = 22;

/// The identity of a connection's peer, from its verified certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerIdentity {
    pub node_id: NodeId,
    pub role: Role,
    pub cluster_id: ClusterId,
}

/// The validity period of a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ValidityPeriod {
    pub not_before: Timestamp,
    pub not_after: Timestamp,
}

impl PeerIdentity {
    /// Parses a leaf certificate without verifying it; TLS has already verified the chain.
    ///
    /// # Errors
    /// The certificate is malformed or lacks a node id or role.
    pub fn from_der(der: &[u8]) -> Result<Self> {
        let cert = parse_certificate(der)?;
        let subject = cert.subject();
        let unit = subject_attribute_text(subject.iter_organizational_unit().next(), "organisational unit")?;
        let role = [Role::Worker, Role::Manager]
            .into_iter()
            .find(|role| role.certificate_org_unit() == unit)
            .ok_or_else(|| IdentityError::Certificate(format!("unknown role {unit:?}")))?;
        Ok(Self {
            node_id: subject_attribute_text(subject.iter_common_name().next(), "common name")?.into(),
            role,
            cluster_id: subject_attribute_text(subject.iter_organization().next(), "organisation")?.into(),
        })
    }
}

/// Reads the validity period of a certificate.
///
/// # Errors
/// The certificate is malformed.
pub fn certificate_validity(der: &[u8]) -> Result<ValidityPeriod> {
    let cert = parse_certificate(der)?;
    let at = |seconds: i64| Timestamp(seconds.saturating_mul(1_000_000_000));
    Ok(ValidityPeriod {
        not_before: at(cert.validity().not_before.timestamp()),
        not_after: at(cert.validity().not_after.timestamp()),
    })
}

/// Reads the validity period of a chain's first certificate.
///
/// # Errors
/// The chain is empty or malformed.
pub fn leaf_certificate_validity(chain_pem: &str) -> Result<ValidityPeriod> {
    certificate_validity(&crate::pem::first_certificate(chain_pem)?)
}

/// Checks that a certificate can be the swarm's root and is valid at least until `until`.
pub(crate) fn validate_root_ca(der: &[u8], until: Timestamp) -> Result<()> {
    let cert = parse_certificate(der)?;
    let is_ca = cert.basic_constraints().ok().flatten().is_some_and(|constraints| constraints.value.ca);
    if !is_ca {
        return Err(IdentityError::Root("it is not a CA certificate".into()));
    }
    certificate_subject(der)?;
    if certificate_validity(der)?.not_after < until {
        return Err(IdentityError::Root("it expires too soon: it must be valid for at least one year".into()));
    }
    Ok(())
}

/// Returns a certificate's subject in a form that can be copied byte for byte into another certificate.
pub(crate) fn certificate_subject(der: &[u8]) -> Result<DistinguishedName> {
    let unsupported = || IdentityError::Root("its subject has an attribute of an unsupported kind".into());
    let cert = parse_certificate(der)?;
    let mut name = DistinguishedName::new();
    for attribute in cert.subject().iter_attributes() {
        let oid: Vec<u64> = attribute.attr_type().iter().ok_or_else(unsupported)?.collect();
        // Other OIDs cannot be encoded, and would make the writer panic.
        if !matches!(oid[..], [0 | 1, 0..40, ..] | [2, _, ..]) {
            return Err(unsupported());
        }
        let value = attribute.as_str().map_err(|_| unsupported())?;
        let value = match attribute.attr_value().tag().0 {
            TAG_UTF8 => DnValue::Utf8String(value.to_owned()),
            TAG_PRINTABLE => DnValue::PrintableString(value.try_into().map_err(|_| unsupported())?),
            TAG_IA5 => DnValue::Ia5String(value.try_into().map_err(|_| unsupported())?),
            _ => return Err(unsupported()),
        };
        name.push(DnType::from_oid(&oid), value);
    }
    Ok(name)
}

/// SHA-256 of the public key of a certificate, in hex.
///
/// # Errors
/// When the certificate is malformed.
pub fn public_key_digest(chain_pem: &str) -> Result<String> {
    let der = crate::pem::first_certificate(chain_pem)?;
    Ok(hex::encode(Sha256::digest(parse_certificate(&der)?.public_key().raw)))
}

/// SubjectPublicKeyInfo of a certificate, in DER.
pub(crate) fn certificate_public_key(der: &[u8]) -> Result<Vec<u8>> {
    Ok(parse_certificate(der)?.public_key().raw.to_vec())
}

/// Returns the DNS names that a certificate is valid for.
pub(crate) fn certificate_dns_names(der: &[u8]) -> Result<Vec<String>> {
    let cert = parse_certificate(der)?;
    let malformed = |e: x509_parser::error::X509Error| IdentityError::Certificate(e.to_string());
    let names = cert.subject_alternative_name().map_err(malformed)?;
    let names = names.into_iter().flat_map(|names| &names.value.general_names);
    let names = names.filter_map(|name| match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        _ => None,
    });
    Ok(names.collect())
}

/// Checks that the certificate's public key matches `key`.
pub(crate) fn verify_key_matches_certificate(der: &[u8], key: &KeyPair) -> Result<()> {
    let cert = parse_certificate(der)?;
    if cert.public_key().raw == key.subject_public_key_info() { Ok(()) } else { Err(IdentityError::Key) }
}

pub(crate) fn parse_certificate(der: &[u8]) -> Result<X509Certificate<'_>> {
    let (_, cert) = x509_parser::parse_x509_certificate(der).map_err(|e| IdentityError::Certificate(e.to_string()))?;
    Ok(cert)
}

fn subject_attribute_text<'a>(attribute: Option<&'a AttributeTypeAndValue<'a>>, what: &str) -> Result<&'a str> {
    let value = attribute.and_then(|a| a.as_str().ok()).filter(|text| !text.is_empty());
    value.ok_or_else(|| IdentityError::Certificate(format!("no {what}")))
}
