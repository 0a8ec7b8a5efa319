//! Volume options that hold passwords. They are masked in API responses and encrypted on disk with a separate key file,
//! so a copy of the records alone reveals nothing.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use chacha20poly1305::aead::{Aead, KeyInit, Payload};
use chacha20poly1305::{XChaCha20Poly1305, XNonce};
use skep_model::{Error, Result};
use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

const KEY_BYTES: usize = 32;
const NONCE_BYTES: usize = 24;
const HIDDEN: &str = "********";
/// Substrings that mark an option name as secret.
const SECRET_WORDS: [&str; 4] = ["passw", "secret", "token", "credential"];

pub(crate) type DriverOptions = BTreeMap<String, String>;

/// Returns the options with secret values masked.
pub(crate) fn mask_secrets(options: &DriverOptions) -> DriverOptions {
    let hide = |(key, value): (&String, &String)| {
        let value =
            if is_secret_option(key) && !value.is_empty() { HIDDEN.to_owned() } else { mask_secrets_in_list(value) };
        (key.clone(), value)
    };
    options.iter().map(hide).collect()
}

fn is_secret_option(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    SECRET_WORDS.iter().any(|word| name.contains(word))
}

/// Masks secrets inside a comma-separated value, such as the `local` driver's `username=a,password=b`.
fn mask_secrets_in_list(value: &str) -> String {
    let parts = value.split(',').map(|part| match part.split_once('=') {
        Some((key, _)) if is_secret_option(key) => format!("{key}={HIDDEN}"),
        _ => part.to_owned(),
    });
    parts.collect::<Vec<_>>().join(",")
}

/// The key that encrypts volume options. It is stored in its own file, created on first use.
#[derive(Debug)]
pub(crate) struct OptionsEncryptionKey(PathBuf);

impl OptionsEncryptionKey {
    pub(crate) fn from_path(path: PathBuf) -> Self {
        Self(path)
    }

    /// Encrypts the options of one volume.
    ///
    /// # Errors
    /// The key can be neither read nor created.
    pub(crate) fn encrypt(&self, volume: &str, options: &DriverOptions) -> Result<String> {
        let plain = serde_json::to_vec(options).map_err(|error| Error::internal(error.to_string()))?;
        let nonce: [u8; NONCE_BYTES] = rand::random();
        let payload = Payload { msg: &plain, aad: volume.as_bytes() };
        let sealed = self.load_cipher()?.encrypt(&XNonce::from(nonce), payload);
        let sealed = sealed.map_err(|_| Error::internal("cannot seal the options of a volume"))?;
        Ok(STANDARD.encode([&nonce[..], &sealed].concat()))
    }

    /// Decrypts the options of one volume.
    ///
    /// # Errors
    /// They were encrypted with another key or for another volume.
    pub(crate) fn decrypt(&self, volume: &str, sealed: &str) -> Result<DriverOptions> {
        let damaged = || {
            Error::internal(format!(
                "the options of volume {volume} cannot be read with the key {}: remove the volume and create it again",
                self.0.display()
            ))
        };
        let bytes = STANDARD.decode(sealed).map_err(|_| damaged())?;
        let (nonce, sealed) = bytes.split_first_chunk::<NONCE_BYTES>().ok_or_else(damaged)?;
        let payload = Payload { msg: sealed, aad: volume.as_bytes() };
        let plain = self.load_cipher()?.decrypt(&XNonce::from(*nonce), payload).map_err(|_| damaged())?;
        serde_json::from_slice(&plain).map_err(|_| damaged())
    }

    fn load_cipher(&self) -> Result<XChaCha20Poly1305> {
        let read = || -> std::io::Result<Vec<u8>> {
            match std::fs::read(&self.0) {
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                    generate_encryption_key_if_missing(&self.0)?;
                    std::fs::read(&self.0)
                }
                other => other,
            }
        };
        let failed = |why: String| Error::internal(format!("{}: {why}", self.0.display()));
        let key = read().map_err(|error| failed(error.to_string()))?;
        XChaCha20Poly1305::new_from_slice(&key).map_err(|_| {
            failed(
                "not a valid key: put the file back, or remove it and recreate the volumes that have passwords".into(),
            )
        })
    }
}

/// Creates the encryption key's file atomically. If another caller has created it meanwhile, that file is kept.
fn generate_encryption_key_if_missing(path: &Path) -> std::io::Result<()> {
    let temporary = path.with_extension(format!("{}.tmp", rand::random::<u32>()));
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temporary)?;
    file.write_all(&rand::random::<[u8; KEY_BYTES]>())?;
    file.sync_all()?;
    let linked = std::fs::hard_link(&temporary, path);
    std::fs::remove_file(&temporary)?;
    match linked {
        Err(error) if error.kind() != std::io::ErrorKind::AlreadyExists => return Err(error),
        _ => {}
    }
    path.parent().map_or(Ok(()), |directory| File::open(directory)?.sync_all())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;

    fn options(pairs: &[(&str, &str)]) -> DriverOptions {
        pairs.iter().map(|&(key, value)| (key.to_owned(), value.to_owned())).collect()
    }

    #[test]
    fn passwords_are_hidden_wherever_they_stand() {
        let given = options(&[("password", "p"), ("sshcmd", "u@h:/x"), ("o", "addr=h,username=u,password=p,ro")]);
        let shown =
            options(&[("password", "********"), ("sshcmd", "u@h:/x"), ("o", "addr=h,username=u,password=********,ro")]);
        assert_eq!(mask_secrets(&given), shown);
    }

    #[test]
    fn what_is_sealed_opens_with_its_key_and_for_its_volume() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("volumes.key");
        let given = options(&[("password", "very secret")]);
        let sealed = OptionsEncryptionKey::from_path(path.clone()).encrypt("one", &given).unwrap();
        assert!(!sealed.contains("secret"));
        let key = OptionsEncryptionKey::from_path(path.clone());
        assert_eq!(key.decrypt("one", &sealed).unwrap(), given);
        assert!(key.decrypt("two", &sealed).is_err() && key.decrypt("one", "x").is_err());
        assert_eq!(std::fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 1);
        std::fs::remove_file(&path).unwrap();
        assert!(key.decrypt("one", &sealed).is_err());
    }
}
