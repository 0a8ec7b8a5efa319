//! Parses user-supplied private keys in all formats that openssl writes.

use crate::error::{IdentityError, Result};
use rcgen::KeyPair;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;
use yasna::models::ObjectIdentifier;
use yasna::{ASN1Error, ASN1ErrorKind, Tag};
use zeroize::Zeroizing;

const RSA: &[u64] = &[1, 2, 840, 113_549, 1, 1, 1];
const ELLIPTIC_CURVE: &[u64] = &[1, 2, 840, 10045, 2, 1];
/// PEM markers of passphrase-protected keys, in PKCS#8 and in the legacy formats.
const ENCRYPTED: [&str; 2] = ["BEGIN ENCRYPTED PRIVATE KEY", "Proc-Type: 4,ENCRYPTED"];

/// Parses PKCS#8, SEC 1 (`openssl ecparam`, `openssl ec`) and PKCS#1 (`openssl genrsa -traditional`). Also returns the
/// key as PKCS#8, the only format that is stored.
pub(crate) fn parse_private_key(pem: &str) -> Result<(KeyPair, Zeroizing<String>)> {
    if ENCRYPTED.iter().any(|mark| pem.contains(mark)) {
        return Err(IdentityError::EncryptedKey);
    }
    let der = match PrivateKeyDer::from_pem_slice(pem.as_bytes()).map_err(|_| IdentityError::Key)? {
        PrivateKeyDer::Pkcs8(key) => Zeroizing::new(key.secret_pkcs8_der().to_vec()),
        PrivateKeyDer::Sec1(key) => {
            let key = key.secret_sec1_der();
            let curve = read_ec_curve(key).map_err(|_| IdentityError::Key)?;
            wrap_pkcs8(ELLIPTIC_CURVE, Some(&curve), key)
        }
        PrivateKeyDer::Pkcs1(key) => wrap_pkcs8(RSA, None, key.secret_pkcs1_der()),
        _ => return Err(IdentityError::Key),
    };
    let key = KeyPair::try_from(der.as_slice()).map_err(|_| IdentityError::Key)?;
    let pem = Zeroizing::new(key.serialize_pem());
    Ok((key, pem))
}

/// Wraps a key and its algorithm identifier in a PKCS#8 `PrivateKeyInfo`.
fn wrap_pkcs8(algorithm: &[u64], curve: Option<&ObjectIdentifier>, key: &[u8]) -> Zeroizing<Vec<u8>> {
    Zeroizing::new(yasna::construct_der(|writer| {
        writer.write_sequence(|writer| {
            writer.next().write_u8(0);
            writer.next().write_sequence(|writer| {
                writer.next().write_oid(&ObjectIdentifier::from_slice(algorithm));
                match curve {
                    Some(curve) => writer.next().write_oid(curve),
                    None => writer.next().write_null(),
                }
            });
            writer.next().write_bytes(key);
        });
    }))
}

/// Reads the curve from SEC 1's `ECPrivateKey`, where it is the first of two optional fields.
fn read_ec_curve(key: &[u8]) -> yasna::ASN1Result<ObjectIdentifier> {
    yasna::parse_der(key, |reader| {
        reader.read_sequence(|reader| {
            reader.next().read_u8()?;
            reader.next().read_bytes()?;
            let curve =
                reader.read_optional(|reader| reader.read_tagged(Tag::context(0), |reader| reader.read_oid()))?;
            reader.read_optional(|reader| reader.read_tagged(Tag::context(1), |reader| reader.read_bitvec_bytes()))?;
            curve.ok_or_else(|| ASN1Error::new(ASN1ErrorKind::Invalid))
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    fn openssl(arguments: &str) -> String {
        let output = Command::new("openssl").args(arguments.split(' ')).output().unwrap();
        assert!(output.status.success(), "openssl {arguments}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    #[test]
    fn every_form_that_openssl_writes_is_read_and_kept_as_pkcs8() {
        for (arguments, mark) in [
            ("genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256", "BEGIN PRIVATE KEY"),
            ("genpkey -algorithm ed25519", "BEGIN PRIVATE KEY"),
            ("ecparam -name prime256v1 -genkey -noout", "BEGIN EC PRIVATE KEY"),
            ("ecparam -name secp384r1 -genkey", "BEGIN EC PARAMETERS"),
            ("genrsa -traditional 2048", "BEGIN RSA PRIVATE KEY"),
            ("genrsa 2048", "BEGIN PRIVATE KEY"),
        ] {
            let pem = openssl(arguments);
            assert!(pem.contains(mark), "{arguments}");
            let (key, kept) = parse_private_key(&pem).unwrap_or_else(|error| panic!("{arguments}: {error}"));
            assert!(kept.starts_with("-----BEGIN PRIVATE KEY-----"), "{arguments}");
            assert_eq!(KeyPair::from_pem(&kept).unwrap().public_key_raw(), key.public_key_raw(), "{arguments}");
        }
    }

    #[test]
    fn a_key_with_a_passphrase_says_how_to_take_it_off() {
        let keys = [
            "genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -aes256 -pass pass:secret",
            "genrsa -traditional -aes256 -passout pass:secret 2048",
        ];
        for arguments in keys {
            let error = parse_private_key(&openssl(arguments)).err().unwrap().to_string();
            assert!(error.contains("openssl pkey"), "{arguments}: {error}");
        }
    }

    #[test]
    fn what_is_no_key_is_refused() {
        for pem in ["", "garbage", "-----BEGIN EC PRIVATE KEY-----\nMAA=\n-----END EC PRIVATE KEY-----\n"] {
            assert!(matches!(parse_private_key(pem), Err(IdentityError::Key)), "{pem:?}");
        }
    }
}
