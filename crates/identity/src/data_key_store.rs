//! Protects a manager's secrets at rest. The data key is in one file, plain or wrapped by the swarm's unlock key; all
//! other secrets (the Raft log, the node's private key) are encrypted with the data key. Changing the unlock key thus
//! replaces a single file, and after a crash all data is readable with either the old or the new key.

use crate::error::{IdentityError, Result};
use crate::unlock_key::{KEY_BYTES, UnlockKey};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use chacha20poly1305::aead::{Aead, KeyInit, Payload};
use chacha20poly1305::{XChaCha20Poly1305, XNonce};
use ring::rand::{SecureRandom, SystemRandom};
use skep_os::AtomicFile;
use std::fs;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use zeroize::Zeroizing;

const NONCE_BYTES: usize = 24;
const KEY_MODE: u32 = 0o600;
/// Magic bytes at the start of the data key file while autolock is on. The data key, which encrypts a manager's files,
/// is then itself encrypted with the swarm's unlock key. The digit is the file format version. The next 8 bytes are a
/// big-endian count of the changes to the unlock key.
///
/// After autolock is turned off, the file starts with `PLAIN` instead. If autolock was never on, the file holds only
/// the data key.
const WRAPPED: &[u8; 8] = b"SKEPLCK1";
const PLAIN: &[u8; 8] = b"SKEPPLN1";
const SEALED_BEGIN: &str = "-----BEGIN SKEP SEALED PRIVATE KEY-----";
const SEALED_END: &str = "-----END SKEP SEALED PRIVATE KEY-----";
/// AEAD associated data for the encrypted private key.
const PRIVATE_KEY_AAD: &[u8] = b"node private key";
const BASE64_LINE: usize = 64;

/// A 32-byte key that is wiped when dropped.
type SymmetricKey = Zeroizing<[u8; KEY_BYTES]>;

/// Handle to the data key, with which this manager encrypts its Raft log and private key on disk. Cheap to clone.
#[derive(Clone)]
pub struct DataKeyStore {
    shared: Arc<DataKeyStoreInner>,
}

struct DataKeyStoreInner {
    path: PathBuf,
    /// The swarm's unlock key, which decrypts the data key on disk. `None` if autolock is off or this process has not
    /// been given the key.
    unlock_key: Mutex<Option<UnlockKey>>,
    /// Mutex held while changing the data key file, or key files that are encrypted with the data key.
    changing: Mutex<()>,
}

impl DataKeyStore {
    /// Creates a handle to the data encryption key that is stored at `path`.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        let shared = DataKeyStoreInner { path: path.into(), unlock_key: Mutex::default(), changing: Mutex::default() };
        Self { shared: Arc::new(shared) }
    }

    /// Whether the data key on disk is encrypted with an unlock key, regardless of whether this process knows the
    /// unlock key.
    ///
    /// # Errors
    /// The file cannot be read or is corrupt.
    pub fn is_autolock_enabled(&self) -> Result<bool> {
        Ok(matches!(self.read_key_file()?, Some(DataKeyFile { content: StoredDataKey::Wrapped(_), .. })))
    }

    /// Whether an unlock key must be supplied before the data key can be read.
    ///
    /// # Errors
    /// The file cannot be read or is corrupt.
    pub fn needs_unlocking(&self) -> Result<bool> {
        match self.data_key() {
            Ok(_) => Ok(false),
            Err(IdentityError::Locked) => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Supplies the swarm's unlock key, so that the data encryption key on disk can be decrypted.
    ///
    /// # Errors
    /// [`IdentityError::WrongUnlockKey`] if the data key is wrapped with a different key.
    pub fn unlock(&self, key: &UnlockKey) -> Result<()> {
        if let Some(DataKeyFile { version, content: StoredDataKey::Wrapped(sealed) }) = self.read_key_file()? {
            unwrap_data_key(version, &sealed, key)?;
            *self.cached_unlock_key_guard() = Some(key.clone());
        }
        Ok(())
    }

    /// Returns the key that encrypts this manager's files, or `None` if there is none yet.
    ///
    /// # Errors
    /// [`IdentityError::Locked`] if the key is itself encrypted and the unlock key has not been supplied.
    pub fn data_key(&self) -> Result<Option<SymmetricKey>> {
        self.read_key_file()?.map(|file| self.extract_data_key(file)).transpose()
    }

    fn extract_data_key(&self, file: DataKeyFile) -> Result<SymmetricKey> {
        let sealed = match file.content {
            StoredDataKey::Plain(key) => return Ok(key),
            StoredDataKey::Wrapped(sealed) => sealed,
        };
        let known = self.cached_unlock_key_guard().clone();
        let key = known.as_ref().ok_or(IdentityError::Locked)?;
        // The file may belong to another swarm, if this process has left the one whose key it knows.
        unwrap_data_key(file.version, &sealed, key).map_err(|_| IdentityError::Locked)
    }

    /// Returns the data key, creating it if there is none.
    ///
    /// # Errors
    /// As for `data_key`, or the file cannot be written.
    pub fn get_or_create_data_key(&self) -> Result<SymmetricKey> {
        if let Some(key) = self.data_key()? {
            return Ok(key);
        }
        let mut key = Zeroizing::new([0u8; KEY_BYTES]);
        fill_random(key.as_mut())?;
        self.write_key_file(key.as_ref())?;
        Ok(key)
    }

    /// Encrypts the stored data key with the unlock key `wanted`, or stores it unencrypted if that is `None`. Returns
    /// whether the file changed.
    ///
    /// `version` counts the changes of the swarm's unlock key. If it is not higher than the count in the file, the call
    /// does nothing, because a manager that was offline replays old changes from the Raft log.
    ///
    /// # Errors
    /// There is no data key, the current unlock key has not been supplied, or the file cannot be written.
    pub fn rewrap_data_key(&self, wanted: Option<&UnlockKey>, version: u64) -> Result<bool> {
        let _changing = self.lock_key_files();
        let file = self.read_key_file()?.ok_or(IdentityError::Locked)?;
        if file.version >= version {
            return Ok(false);
        }
        let key = self.extract_data_key(file)?;
        let mut bytes = if wanted.is_some() { WRAPPED } else { PLAIN }.to_vec();
        bytes.extend_from_slice(&version.to_be_bytes());
        match wanted {
            Some(wanted) => {
                bytes.extend_from_slice(&aead_encrypt(wanted.as_bytes(), &aead_associated_data(version), key.as_ref())?)
            }
            None => bytes.extend_from_slice(key.as_ref()),
        }
        self.write_key_file(&bytes)?;
        *self.cached_unlock_key_guard() = wanted.cloned();
        Ok(true)
    }

    /// Takes the mutex that guards changes to the data key file, and to key files that are encrypted with the data key.
    pub(crate) fn lock_key_files(&self) -> MutexGuard<'_, ()> {
        self.shared.changing.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn encrypt_private_key(&self, key_pem: &str) -> Result<Zeroizing<String>> {
        let data_key = self.data_key()?.ok_or(IdentityError::Locked)?;
        let sealed = STANDARD.encode(aead_encrypt(&data_key, PRIVATE_KEY_AAD, key_pem.as_bytes())?);
        let mut text = format!("{SEALED_BEGIN}\n");
        for line in sealed.as_bytes().chunks(BASE64_LINE) {
            text.extend(line.iter().copied().map(char::from));
            text.push('\n');
        }
        text.push_str(SEALED_END);
        text.push('\n');
        Ok(Zeroizing::new(text))
    }

    pub(crate) fn decrypt_private_key(&self, text: &str) -> Result<Zeroizing<String>> {
        let data_key = self.data_key()?.ok_or(IdentityError::Locked)?;
        let body = text.trim().strip_prefix(SEALED_BEGIN).and_then(|rest| rest.strip_suffix(SEALED_END));
        let body: String = body.ok_or(IdentityError::Damaged)?.split_whitespace().collect();
        let sealed = STANDARD.decode(body).map_err(|_| IdentityError::Damaged)?;
        let plain = aead_decrypt(&data_key, PRIVATE_KEY_AAD, &sealed)?;
        String::from_utf8(plain).map(Zeroizing::new).map_err(|_| IdentityError::Damaged)
    }

    fn cached_unlock_key_guard(&self) -> MutexGuard<'_, Option<UnlockKey>> {
        self.shared.unlock_key.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn read_key_file(&self) -> Result<Option<DataKeyFile>> {
        match fs::read(&self.shared.path).map(Zeroizing::new) {
            Ok(bytes) => {
                DataKeyFile::parse(&bytes).map(Some).ok_or_else(|| self.key_file_error(damaged_key_file_error()))
            }
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(e) => Err(self.key_file_error(e)),
        }
    }

    /// Replaces the key file atomically and syncs it to disk.
    fn write_key_file(&self, bytes: &[u8]) -> Result<()> {
        let path = &self.shared.path;
        // A crash of an older version may have left the plain key under this name, which must not outlive a lock.
        let _ = fs::remove_file(path.with_extension("tmp"));
        AtomicFile::new(path).mode(KEY_MODE).write(bytes).map_err(|e| self.key_file_error(e))
    }

    fn key_file_error(&self, source: io::Error) -> IdentityError {
        IdentityError::File { path: self.shared.path.clone(), source }
    }
}

impl std::fmt::Debug for DataKeyStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Vault").field("path", &self.shared.path).finish_non_exhaustive()
    }
}

/// Whether a private key file is encrypted with the data key.
pub(crate) fn is_private_key_encrypted(text: &str) -> bool {
    text.trim_start().starts_with(SEALED_BEGIN)
}

/// The parsed file that holds a manager's data encryption key.
struct DataKeyFile {
    version: u64,
    content: StoredDataKey,
}

enum StoredDataKey {
    Plain(SymmetricKey),
    Wrapped(Vec<u8>),
}

impl DataKeyFile {
    fn parse(bytes: &[u8]) -> Option<Self> {
        let key = |bytes: &[u8]| Some(StoredDataKey::Plain(Zeroizing::new(bytes.try_into().ok()?)));
        if bytes.len() == KEY_BYTES {
            return Some(Self { version: 0, content: key(bytes)? });
        }
        let (magic, rest) = bytes.split_first_chunk::<8>()?;
        let (version, content) = rest.split_first_chunk::<8>()?;
        let content = match magic {
            PLAIN => key(content)?,
            WRAPPED => StoredDataKey::Wrapped(content.to_vec()),
            _ => return None,
        };
        Some(Self { version: u64::from_be_bytes(*version), content })
    }
}

fn aead_associated_data(version: u64) -> [u8; 16] {
    let mut place = [0; 16];
    place[..8].copy_from_slice(WRAPPED);
    place[8..].copy_from_slice(&version.to_be_bytes());
    place
}

fn unwrap_data_key(version: u64, sealed: &[u8], key: &UnlockKey) -> Result<SymmetricKey> {
    let plain = aead_decrypt(key.as_bytes(), &aead_associated_data(version), sealed)
        .map_err(|_| IdentityError::WrongUnlockKey)?;
    let plain: [u8; KEY_BYTES] = plain.as_slice().try_into().map_err(|_| IdentityError::Damaged)?;
    Ok(Zeroizing::new(plain))
}

/// Encrypts `plain` with XChaCha20-Poly1305, using `place` as associated data. Returns the random nonce followed by the
/// ciphertext.
///
/// # Errors
/// The random source fails.
pub fn aead_encrypt(key: &[u8; KEY_BYTES], place: &[u8], plain: &[u8]) -> Result<Vec<u8>> {
    let mut nonce = [0u8; NONCE_BYTES];
    fill_random(&mut nonce)?;
    let cipher = XChaCha20Poly1305::new(key.into());
    let payload = Payload { msg: plain, aad: place };
    let sealed = cipher.encrypt(&XNonce::from(nonce), payload).map_err(|_| IdentityError::Encrypt)?;
    Ok([&nonce[..], &sealed].concat())
}

/// Decrypts a record from [`aead_encrypt`], given the same key and associated data `place`.
///
/// # Errors
/// [`IdentityError::Damaged`] if authentication fails.
pub fn aead_decrypt(key: &[u8; KEY_BYTES], place: &[u8], record: &[u8]) -> Result<Vec<u8>> {
    let (nonce, sealed) = record.split_first_chunk::<NONCE_BYTES>().ok_or(IdentityError::Damaged)?;
    let cipher = XChaCha20Poly1305::new(key.into());
    let payload = Payload { msg: sealed, aad: place };
    cipher.decrypt(&XNonce::from(*nonce), payload).map_err(|_| IdentityError::Damaged)
}

fn fill_random(bytes: &mut [u8]) -> Result<()> {
    SystemRandom::new().fill(bytes).map_err(|_| IdentityError::Encrypt)
}

fn damaged_key_file_error() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("not a {KEY_BYTES} byte key"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{CertStore, CertificateAuthority, CertificateRequest, NodeCertificateSubject, StoredIdentity};
    use skep_model::Timestamp;
    use skep_model::node::Role;
    use std::path::Path;
    use std::time::Duration;

    const NOW: Timestamp = Timestamp(1_800_000_000_000_000_000);

    /// The vault as another process would find it.
    fn vault(dir: &Path) -> DataKeyStore {
        DataKeyStore::new(dir.join("data.key"))
    }

    fn identity(role: Role) -> StoredIdentity {
        let authority = CertificateAuthority::generate(NOW).unwrap();
        let subject = NodeCertificateSubject { node_id: "n".into(), role, cluster_id: "c".into() };
        let request = CertificateRequest::generate().unwrap();
        let chain_pem = authority.sign_csr(request.pem(), &subject, NOW, Duration::from_secs(7200)).unwrap();
        let key_pem = request.key_pem().to_owned().into();
        StoredIdentity { root_pem: authority.cert_pem().to_owned(), chain_pem, key_pem }
    }

    #[test]
    fn only_the_present_unlock_key_opens_a_locked_vault() {
        let dir = tempfile::tempdir().unwrap();
        let first = UnlockKey::generate().unwrap();
        let second = UnlockKey::generate().unwrap();
        let running = vault(dir.path());
        assert!(running.data_key().unwrap().is_none());
        let data_key = running.get_or_create_data_key().unwrap();
        assert!(!vault(dir.path()).needs_unlocking().unwrap());

        assert!(running.rewrap_data_key(Some(&first), 1).unwrap());
        assert!(!running.rewrap_data_key(None, 1).unwrap(), "an old change of the lock");
        assert_eq!(running.data_key().unwrap().unwrap(), data_key);
        let file = fs::read(dir.path().join("data.key")).unwrap();
        assert!(!file.windows(8).any(|part| part == &data_key[..8]));
        let restarted = vault(dir.path());
        assert!(restarted.is_autolock_enabled().unwrap() && restarted.needs_unlocking().unwrap());
        assert!(matches!(restarted.get_or_create_data_key(), Err(IdentityError::Locked)));
        assert!(matches!(restarted.unlock(&second), Err(IdentityError::WrongUnlockKey)));
        restarted.unlock(&first).unwrap();
        assert_eq!(restarted.get_or_create_data_key().unwrap(), data_key);

        restarted.rewrap_data_key(Some(&second), 2).unwrap();
        assert!(matches!(vault(dir.path()).unlock(&first), Err(IdentityError::WrongUnlockKey)));
        assert!(!restarted.rewrap_data_key(Some(&first), 1).unwrap());
        restarted.rewrap_data_key(None, 3).unwrap();
        assert_eq!(vault(dir.path()).data_key().unwrap().unwrap(), data_key);
    }

    #[test]
    fn a_locked_managers_private_key_is_not_on_disk() {
        let dir = tempfile::tempdir().unwrap();
        let running = vault(dir.path());
        running.get_or_create_data_key().unwrap();
        let store = CertStore::with_key_encryption(dir.path(), running.clone());
        let identity = identity(Role::Manager);
        store.save(&identity).unwrap();
        let on_disk = || fs::read_to_string(dir.path().join("swarm-node.key")).unwrap();
        assert_eq!(on_disk(), *identity.key_pem);

        let key = UnlockKey::generate().unwrap();
        running.rewrap_data_key(Some(&key), 1).unwrap();
        store.rewrite_private_key().unwrap();
        assert!(is_private_key_encrypted(&on_disk()));
        assert_eq!(store.load().unwrap().unwrap().key_pem, identity.key_pem);
        let restarted = vault(dir.path());
        let again = CertStore::with_key_encryption(dir.path(), restarted.clone());
        assert!(matches!(again.load(), Err(IdentityError::Locked)));
        assert!(matches!(CertStore::new(dir.path()).load(), Err(IdentityError::Locked)));
        restarted.unlock(&key).unwrap();
        assert_eq!(again.load().unwrap().unwrap().key_pem, identity.key_pem);

        restarted.rewrap_data_key(None, 2).unwrap();
        // A crash here leaves a sealed key and a plain data key.
        assert_eq!(
            CertStore::with_key_encryption(dir.path(), vault(dir.path())).load().unwrap().unwrap().key_pem,
            identity.key_pem
        );
        again.rewrite_private_key().unwrap();
        assert_eq!(on_disk(), *identity.key_pem);
    }

    #[test]
    fn a_workers_key_stays_plain() {
        let dir = tempfile::tempdir().unwrap();
        let vault = vault(dir.path());
        vault.get_or_create_data_key().unwrap();
        vault.rewrap_data_key(Some(&UnlockKey::generate().unwrap()), 1).unwrap();
        CertStore::with_key_encryption(dir.path(), vault).save(&identity(Role::Worker)).unwrap();
        assert!(CertStore::new(dir.path()).load().unwrap().is_some());
    }

    #[test]
    fn foreign_bytes_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let key = UnlockKey::generate().unwrap();
        for bytes in [&b""[..], b"short", WRAPPED, &[WRAPPED.as_slice(), &[0; 80]].concat(), PLAIN, &[7; 33]] {
            fs::write(dir.path().join("data.key"), bytes).unwrap();
            let vault = vault(dir.path());
            assert!(vault.data_key().is_err(), "{bytes:?}");
            assert!(vault.rewrap_data_key(None, 1).is_err());
            assert!(vault.unlock(&key).is_err());
        }
        for record in [&b""[..], b"short", &[0u8; 100]] {
            assert!(aead_decrypt(key.as_bytes(), b"place", record).is_err());
        }
        let record = aead_encrypt(key.as_bytes(), b"place", b"hello").unwrap();
        assert_eq!(aead_decrypt(key.as_bytes(), b"place", &record).unwrap(), b"hello");
        assert!(aead_decrypt(key.as_bytes(), b"elsewhere", &record).is_err());
    }
}
