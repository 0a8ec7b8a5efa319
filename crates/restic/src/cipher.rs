//! The encryption of a repository's files and blobs, which the library does not export.

use aes256ctr_poly1305aes::aead::{Aead, Error};
use aes256ctr_poly1305aes::{Aes256CtrPoly1305Aes, Key};
use rustic_core::repofile::MasterKey;

const NONCE_BYTES: usize = 16;

pub(crate) struct Cipher(Aes256CtrPoly1305Aes);

impl Cipher {
    pub(crate) fn new(key: &MasterKey) -> Self {
        let key: Key = key.encrypt.iter().chain(&key.mac.k).chain(&key.mac.r).copied().collect();
        Self(Aes256CtrPoly1305Aes::new(&key))
    }

    pub(crate) fn encrypt(&self, plain: &[u8]) -> Result<Vec<u8>, Error> {
        let nonce: [u8; NONCE_BYTES] = rand::random();
        Ok([&nonce[..], &self.0.encrypt(&nonce.into(), plain)?].concat())
    }

    /// Returns `None` if `stored` fails authentication.
    pub(crate) fn decrypt(&self, stored: &[u8]) -> Option<Vec<u8>> {
        let (nonce, sealed) = stored.split_first_chunk::<NONCE_BYTES>()?;
        self.0.decrypt(&(*nonce).into(), sealed).ok()
    }
}
