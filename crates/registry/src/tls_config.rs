//! TLS configuration for registries, from the host's root certificates and a per-registry directory like Docker's
//! `/etc/docker/certs.d`.

use rustls::ClientConfig;
use rustls::pki_types::CertificateDer;
use skep_model::{Error, Result};
use skep_tls::{ServerTrustPolicy, TlsIdentity, read_pem_certificates};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// The certificates configured for one registry.
#[derive(Debug, Default)]
struct CertificateDir {
    roots: Vec<CertificateDer<'static>>,
    /// The client certificate.
    own: Option<TlsIdentity>,
}

/// Builds the TLS configuration for a registry from the certificates in `directory`. If `is_insecure` is set, any
/// server certificate is accepted.
pub(crate) fn build_tls_config(directory: &Path, is_insecure: bool) -> Result<ClientConfig> {
    let found = CertificateDir::read(directory)?;
    let trust = if is_insecure { ServerTrustPolicy::AnyServer } else { ServerTrustPolicy::SystemAnd(found.roots) };
    skep_tls::build_client_config(trust, found.own)
}

impl CertificateDir {
    /// Reads a certificate directory: `*.crt` are CAs, and `NAME.cert` with `NAME.key` is the client certificate.
    fn read(directory: &Path) -> Result<Self> {
        let unreadable = |e: std::io::Error| Error::internal(format!("cannot read {}: {e}", directory.display()));
        let entries = match std::fs::read_dir(directory) {
            Ok(entries) => entries,
            Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => return Ok(Self::default()),
            Err(e) => return Err(unreadable(e)),
        };
        let mut paths: Vec<PathBuf> =
            entries.map(|entry| entry.map(|entry| entry.path())).collect::<std::io::Result<_>>().map_err(unreadable)?;
        paths.sort();
        let mut found = Self::default();
        for path in &paths {
            match path.extension().and_then(|extension| extension.to_str()) {
                Some("crt") => found.roots.extend(read_pem_certificates(path)?),
                Some("cert") => found.own = Some(TlsIdentity::from_pem_files(path, &find_private_key_file(path)?)?),
                Some("key") if !path.with_extension("cert").exists() => {
                    let wanted = path.with_extension("cert");
                    return Err(Error::invalid(format!(
                        "missing client certificate {} for key {}",
                        wanted.display(),
                        path.display()
                    )));
                }
                _ => {}
            }
        }
        Ok(found)
    }
}

fn find_private_key_file(certificate: &Path) -> Result<PathBuf> {
    let path = certificate.with_extension("key");
    if !path.exists() {
        return Err(Error::invalid(format!(
            "missing key {} for client certificate {}. CA certificates must use the extension .crt",
            path.display(),
            certificate.display()
        )));
    }
    Ok(path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{CertificateParams, KeyPair};

    #[test]
    fn a_directory_holds_authorities_and_the_client_certificate() {
        let directory = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| std::fs::write(directory.path().join(name), text).unwrap();
        let check = |expect: &str| {
            let outcome = build_tls_config(directory.path(), false).map(|_| ()).map_err(|error| error.message);
            assert!(outcome.as_ref().err().map_or("", |why| why).contains(expect), "{expect}: {outcome:?}");
            assert_eq!(outcome.is_ok(), expect.is_empty(), "{outcome:?}");
        };
        let made = || {
            let key = KeyPair::generate().unwrap();
            let params = CertificateParams::new(vec!["registry.lan".to_owned()]).unwrap();
            (params.self_signed(&key).unwrap().pem(), key.serialize_pem())
        };
        let (certificate, key) = made();
        let (_, other_key) = made();
        write("ca.crt", &certificate);
        check("");
        write("client.cert", &certificate);
        check("must use the extension .crt");
        write("client.key", &key);
        check("");
        write("client.key", &other_key);
        check("do not belong together");
        std::fs::remove_file(directory.path().join("client.cert")).unwrap();
        check("missing client certificate");
        write("ca.crt", "no PEM");
        check("ca.crt cannot be used");
    }
}
