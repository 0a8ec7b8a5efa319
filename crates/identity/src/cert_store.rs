//! A node's certificates on disk, replaced so that a crash at any point leaves a matching certificate and key.
//!
//! A new pair is first written in full to files ending in `.new`, then renamed over the old pair, key first. `load`
//! completes or discards an interrupted replacement.

use crate::certificate_fields::PeerIdentity;
use crate::data_key_store::{self, DataKeyStore};
use crate::error::{IdentityError, Result};
use crate::pem::first_certificate;
use crate::tls::build_certified_key;
use skep_model::node::Role;
use skep_os::AtomicFile;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use zeroize::Zeroizing;

const ROOT_FILE: &str = "swarm-root-ca.crt";
const CERT_FILE: &str = "swarm-node.crt";
const KEY_FILE: &str = "swarm-node.key";
const NEW_CERT_FILE: &str = "swarm-node.crt.new";
const NEW_KEY_FILE: &str = "swarm-node.key.new";
const CERT_MODE: u32 = 0o644;
const KEY_MODE: u32 = 0o600;

/// A node's root certificates, certificate chain and private key, as stored on disk.
#[derive(Clone)]
pub struct StoredIdentity {
    pub root_pem: String,
    /// The certificate chain, leaf first.
    pub chain_pem: String,
    pub key_pem: Zeroizing<String>,
}

/// The directory with a node's certificates. Only one process may use it at a time.
#[derive(Debug, Clone)]
pub struct CertStore {
    dir: PathBuf,
    vault: Option<DataKeyStore>,
}

impl CertStore {
    /// Creates a certificate store whose private key is never encrypted by autolock.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self { dir: dir.into(), vault: None }
    }

    /// Creates the certificate store of a node that may be a manager. While autolock is on, a manager's private key is
    /// encrypted on disk, with the data encryption key that `vault` provides.
    pub fn with_key_encryption(dir: impl Into<PathBuf>, vault: DataKeyStore) -> Self {
        Self { dir: dir.into(), vault: Some(vault) }
    }

    /// Loads the identity, after completing an interrupted `save`. Returns `None` if this node has no identity.
    ///
    /// # Errors
    /// The files cannot be read, or the certificate and key do not match. [`IdentityError::Locked`] if the private key
    /// is encrypted and the swarm's unlock key has not been supplied.
    pub fn load(&self) -> Result<Option<StoredIdentity>> {
        let _changing = self.vault.as_ref().map(DataKeyStore::lock_key_files);
        self.load_with_mutex_held()
    }

    fn load_with_mutex_held(&self) -> Result<Option<StoredIdentity>> {
        self.recover_interrupted_save()?;
        let missing = |name| self.file_error(name, io::ErrorKind::NotFound.into());
        let (root_pem, chain_pem, key_pem) =
            match (self.read_file(ROOT_FILE)?, self.read_file(CERT_FILE)?, self.read_file(KEY_FILE)?) {
                (Some(root_pem), Some(chain_pem), Some(key_pem)) => (root_pem, chain_pem, key_pem),
                // There is no identity, or saving the first one was interrupted.
                (_, None, None) => return Ok(None),
                (None, ..) => return Err(missing(ROOT_FILE)),
                (_, None, _) => return Err(missing(CERT_FILE)),
                (_, _, None) => return Err(missing(KEY_FILE)),
            };
        let key_pem = self.decrypt_private_key(key_pem)?;
        build_certified_key(&chain_pem, &key_pem)?;
        Ok(Some(StoredIdentity { root_pem, chain_pem, key_pem }))
    }

    /// Rewrites the private key file, encrypted or not as autolock now requires. Call this after autolock was turned on
    /// or off.
    ///
    /// # Errors
    /// As for `load` and `save`.
    pub fn rewrite_private_key(&self) -> Result<()> {
        let _changing = self.vault.as_ref().map(DataKeyStore::lock_key_files);
        let Some(identity) = self.load_with_mutex_held()? else { return Ok(()) };
        let present = self.read_file(KEY_FILE)?.is_some_and(|text| data_key_store::is_private_key_encrypted(&text));
        if present == self.should_encrypt_private_key(&identity)? {
            Ok(())
        } else {
            self.save_with_mutex_held(&identity)
        }
    }

    fn should_encrypt_private_key(&self, identity: &StoredIdentity) -> Result<bool> {
        let Some(vault) = &self.vault else { return Ok(false) };
        let role = PeerIdentity::from_der(&first_certificate(&identity.chain_pem)?)?.role;
        Ok(role == Role::Manager && vault.is_autolock_enabled()?)
    }

    fn decrypt_private_key(&self, key_pem: String) -> Result<Zeroizing<String>> {
        match &self.vault {
            Some(vault) if data_key_store::is_private_key_encrypted(&key_pem) => vault.decrypt_private_key(&key_pem),
            None if data_key_store::is_private_key_encrypted(&key_pem) => Err(IdentityError::Locked),
            Some(_) | None => Ok(Zeroizing::new(key_pem)),
        }
    }

    fn encrypt_private_key(&self, identity: &StoredIdentity) -> Result<Zeroizing<String>> {
        match &self.vault {
            Some(vault) if self.should_encrypt_private_key(identity)? => vault.encrypt_private_key(&identity.key_pem),
            Some(_) | None => Ok(identity.key_pem.clone()),
        }
    }

    /// Replaces the root CA, certificate and private key files, and syncs them to disk.
    ///
    /// # Errors
    /// The certificate and key do not match, or a file cannot be written.
    pub fn save(&self, identity: &StoredIdentity) -> Result<()> {
        let _changing = self.vault.as_ref().map(DataKeyStore::lock_key_files);
        self.save_with_mutex_held(identity)
    }

    fn save_with_mutex_held(&self, identity: &StoredIdentity) -> Result<()> {
        build_certified_key(&identity.chain_pem, &identity.key_pem)?;
        let key = self.encrypt_private_key(identity)?;
        let mut builder = fs::DirBuilder::new();
        builder.recursive(true).mode(0o700).create(&self.dir).map_err(|e| self.file_error("", e))?;
        self.write_file_atomically(ROOT_FILE, identity.root_pem.as_bytes(), CERT_MODE)?;
        self.write_file_atomically(NEW_KEY_FILE, key.as_bytes(), KEY_MODE)?;
        self.write_file_atomically(NEW_CERT_FILE, identity.chain_pem.as_bytes(), CERT_MODE)?;
        self.rename_file(NEW_KEY_FILE, KEY_FILE)?;
        self.rename_file(NEW_CERT_FILE, CERT_FILE)
    }

    /// Removes the files after the node has left its swarm.
    ///
    /// # Errors
    /// A file cannot be removed.
    pub fn clear(&self) -> Result<()> {
        for name in [NEW_KEY_FILE, NEW_CERT_FILE, KEY_FILE, CERT_FILE, ROOT_FILE] {
            self.remove_file(name)?;
        }
        Ok(())
    }

    /// Completes or discards an interrupted save. The new certificate is written last, so its presence means that the
    /// new pair is complete.
    fn recover_interrupted_save(&self) -> Result<()> {
        let new_key = self.read_file(NEW_KEY_FILE)?;
        let Some(new_cert) = self.read_file(NEW_CERT_FILE)? else {
            return self.remove_file(NEW_KEY_FILE);
        };
        let key = match &new_key {
            Some(key) => Some(key.clone()),
            None => self.read_file(KEY_FILE)?,
        };
        let key = key.map(|key| self.decrypt_private_key(key)).transpose()?;
        let whole = key.is_some_and(|key| build_certified_key(&new_cert, &key).is_ok());
        if !whole {
            self.remove_file(NEW_KEY_FILE)?;
            return self.remove_file(NEW_CERT_FILE);
        }
        if new_key.is_some() {
            self.rename_file(NEW_KEY_FILE, KEY_FILE)?;
        }
        self.rename_file(NEW_CERT_FILE, CERT_FILE)
    }

    fn read_file(&self, name: &str) -> Result<Option<String>> {
        match fs::read_to_string(self.dir.join(name)) {
            Ok(text) => Ok(Some(text)),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(e) => Err(self.file_error(name, e)),
        }
    }

    fn write_file_atomically(&self, name: &str, bytes: &[u8], mode: u32) -> Result<()> {
        // A crash of an older version may have left a plain key under this name, which must not outlive a lock.
        self.remove_file(&format!("{name}.tmp"))?;
        AtomicFile::new(&self.dir.join(name)).mode(mode).write(bytes).map_err(|e| self.file_error(name, e))
    }

    fn rename_file(&self, from: &str, to: &str) -> Result<()> {
        fs::rename(self.dir.join(from), self.dir.join(to)).map_err(|e| self.file_error(to, e))?;
        sync_dir(&self.dir).map_err(|e| self.file_error("", e))
    }

    fn remove_file(&self, name: &str) -> Result<()> {
        match fs::remove_file(self.dir.join(name)) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => Err(self.file_error(name, e)),
            _ => Ok(()),
        }
    }

    fn file_error(&self, name: &str, source: io::Error) -> IdentityError {
        IdentityError::File { path: self.dir.join(name), source }
    }
}

fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{CertificateAuthority, CertificateRequest, NodeCertificateSubject};
    use skep_model::Timestamp;
    use skep_model::node::Role;
    use std::os::unix::fs::PermissionsExt;
    use std::time::Duration;

    fn identity(authority: &CertificateAuthority) -> StoredIdentity {
        let now = Timestamp(1_800_000_000_000_000_000);
        let subject = NodeCertificateSubject { node_id: "n".into(), role: Role::Worker, cluster_id: "c".into() };
        let request = CertificateRequest::generate().unwrap();
        let chain_pem = authority.sign_csr(request.pem(), &subject, now, Duration::from_secs(7200)).unwrap();
        let key_pem = Zeroizing::new(request.key_pem().to_owned());
        StoredIdentity { root_pem: authority.cert_pem().to_owned(), chain_pem, key_pem }
    }

    fn authority() -> CertificateAuthority {
        CertificateAuthority::generate(Timestamp(1_800_000_000_000_000_000)).unwrap()
    }

    #[test]
    fn what_was_saved_is_loaded_and_the_key_is_private() {
        let dir = tempfile::tempdir().unwrap();
        let store = CertStore::new(dir.path().join("certificates"));
        assert!(store.load().unwrap().is_none());
        let saved = identity(&authority());
        store.save(&saved).unwrap();
        let loaded = store.load().unwrap().unwrap();
        assert_eq!(loaded.chain_pem, saved.chain_pem);
        let mode = fs::metadata(dir.path().join("certificates/swarm-node.key")).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        store.clear().unwrap();
        assert!(store.load().unwrap().is_none());
    }

    #[test]
    fn a_crash_at_any_step_of_a_replacement_leaves_a_matching_pair() {
        let authority = authority();
        let old = identity(&authority);
        let new = identity(&authority);
        // The files as they are after each step, and whether the new pair must win.
        for (step, new_wins) in [(1, false), (2, true), (3, true), (4, true)] {
            let dir = tempfile::tempdir().unwrap();
            let store = CertStore::new(dir.path());
            store.save(&old).unwrap();
            let put = |name: &str, text: &str| fs::write(dir.path().join(name), text).unwrap();
            put(if step >= 3 { KEY_FILE } else { NEW_KEY_FILE }, &new.key_pem);
            if step >= 2 {
                put(if step >= 4 { CERT_FILE } else { NEW_CERT_FILE }, &new.chain_pem);
            }
            let loaded = store.load().unwrap().unwrap();
            let expect = if new_wins { &new } else { &old };
            assert_eq!(loaded.chain_pem, expect.chain_pem, "step {step}");
            assert!(!dir.path().join(NEW_KEY_FILE).exists() && !dir.path().join(NEW_CERT_FILE).exists());
        }
    }

    #[test]
    fn a_pair_that_does_not_match_is_refused() {
        let authority = authority();
        let mut mixed = identity(&authority);
        mixed.key_pem = identity(&authority).key_pem;
        let dir = tempfile::tempdir().unwrap();
        assert!(CertStore::new(dir.path()).save(&mixed).is_err());
    }
}
