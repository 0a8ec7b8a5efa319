//! Encryption at rest, so that a copy of the state directory is useless without the data key.
//!
//! Each record is encrypted separately with a random 24-byte nonce. Its location is the associated data, so that
//! records cannot be swapped.

use skep_identity::{DataKeyStore, aead_decrypt, aead_encrypt};
use std::io;
use std::sync::Arc;
use zeroize::Zeroizing;

/// Encrypts and decrypts records with this manager's data key.
#[derive(Clone)]
pub(crate) struct RecordCipher {
    key: Arc<Zeroizing<[u8; 32]>>,
}

impl RecordCipher {
    /// Creates a cipher with this manager's data encryption key, generating the key if there is none. A corrupt key
    /// file is an error and is never replaced, because a new key could not decrypt the existing data.
    pub(crate) fn from_data_key_store(vault: &DataKeyStore) -> Result<Self, skep_identity::IdentityError> {
        Ok(Self { key: Arc::new(vault.get_or_create_data_key()?) })
    }

    /// Encrypts `plain` with `place` as associated data, and returns the nonce and ciphertext.
    pub(crate) fn encrypt(&self, place: &[u8], plain: &[u8]) -> io::Result<Vec<u8>> {
        aead_encrypt(&self.key, place, plain).map_err(io::Error::other)
    }

    /// Decrypts a record that was encrypted with the associated data `place`.
    pub(crate) fn decrypt(&self, place: &[u8], record: &[u8]) -> io::Result<Vec<u8>> {
        let damaged = || io::Error::new(io::ErrorKind::InvalidData, "record is damaged or of another data key");
        aead_decrypt(&self.key, place, record).map_err(|_| damaged())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_key_and_place_open_a_record() {
        let dir = tempfile::tempdir().unwrap();
        let vault = |name: &str| DataKeyStore::new(dir.path().join(name));
        let seal = RecordCipher::from_data_key_store(&vault("a.key")).unwrap();
        let record = seal.encrypt(b"1", b"hello").unwrap();
        assert!(!record.windows(5).any(|window| window == b"hello"));
        let again = RecordCipher::from_data_key_store(&vault("a.key")).unwrap();
        assert_eq!(again.decrypt(b"1", &record).unwrap(), b"hello");
        assert!(again.decrypt(b"2", &record).is_err());
        let other = RecordCipher::from_data_key_store(&vault("b.key")).unwrap();
        assert!(other.decrypt(b"1", &record).is_err());
        for record in [&b""[..], b"short", &[0u8; 100]] {
            assert!(seal.decrypt(b"1", record).is_err());
        }
    }
}
