//! Key derivation from passphrases.

use crate::unlock_key::KEY_BYTES;
use ring::pbkdf2;
use std::num::NonZeroU32;
use zeroize::Zeroizing;

/// Rounds of PBKDF2-HMAC-SHA256 (OWASP's 2023 minimum).
const ROUNDS: NonZeroU32 = match NonZeroU32::new(600_000) {
    Some(rounds) => rounds,
    None => panic!("not zero"),
};

/// Derives a key from a passphrase with PBKDF2. Takes a large fraction of a second.
pub fn derive_key_from_passphrase(passphrase: &str, salt: &[u8; 16]) -> Zeroizing<[u8; KEY_BYTES]> {
    let mut key = Zeroizing::new([0u8; KEY_BYTES]);
    pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, ROUNDS, salt, passphrase.as_bytes(), key.as_mut());
    key
}
