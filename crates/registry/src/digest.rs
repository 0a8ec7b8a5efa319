//! A validated SHA-256 digest type, and readers and writers that hash their data.

use ring::digest::{Context, SHA256, digest};
use serde::{Deserialize, Serialize};
use skep_model::{Error, Result};
use std::fmt;
use std::io::{self, Read, Write};

const PREFIX: &str = "sha256:";
const HEX_LENGTH: usize = 64;

/// A `sha256:` digest. Always 64 lower-case hexadecimal digits, so it is safe as a file name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Digest(String);

impl Digest {
    /// Parses `sha256:<hex>`.
    pub fn parse(text: &str) -> Result<Self> {
        let hex = text.strip_prefix(PREFIX).unwrap_or_default();
        let legal = hex.len() == HEX_LENGTH && hex.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
        if !legal {
            let shown: String = text.chars().take(200).collect();
            return Err(Error::invalid(format!("invalid digest \"{shown}\"")));
        }
        Ok(Self(hex.to_owned()))
    }

    /// Hashes bytes in memory.
    pub fn compute(bytes: &[u8]) -> Self {
        Self(hex::encode(digest(&SHA256, bytes)))
    }

    /// Returns the 64 hex digits without the prefix.
    pub fn hex(&self) -> &str {
        &self.0
    }

    /// Returns the first twelve hex digits, for display.
    pub fn short_hex(&self) -> &str {
        &self.0[..12]
    }

    /// Computes a layer's OCI chain ID from its parent's chain ID and its own diff ID.
    pub fn chain_id(parent: Option<&Self>, diff_id: &Self) -> Self {
        match parent {
            None => diff_id.clone(),
            Some(parent) => Self::compute(format!("{parent} {diff_id}").as_bytes()),
        }
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}", self.0)
    }
}

impl TryFrom<String> for Digest {
    type Error = Error;

    fn try_from(text: String) -> Result<Self> {
        Self::parse(&text)
    }
}

impl From<Digest> for String {
    fn from(digest: Digest) -> Self {
        digest.to_string()
    }
}

/// Computes the OCI chain ID of each layer from the layers' diff IDs, bottom layer first.
pub fn chain_ids(diff_ids: &[Digest]) -> Vec<Digest> {
    let mut chain: Vec<Digest> = Vec::with_capacity(diff_ids.len());
    for diff_id in diff_ids {
        chain.push(Digest::chain_id(chain.last(), diff_id));
    }
    chain
}

/// A reader or writer that hashes and counts the bytes passing through it.
pub struct HashingStream<T> {
    inner: T,
    /// The SHA-256 state. It comes from `ring`, which is twice as fast as the `sha2` crate on CPUs without SHA
    /// extensions.
    hasher: Context,
    bytes: u64,
}

impl<T> HashingStream<T> {
    pub fn new(inner: T) -> Self {
        Self { inner, hasher: Context::new(&SHA256), bytes: 0 }
    }

    /// Returns the number of bytes hashed so far.
    pub fn byte_count(&self) -> u64 {
        self.bytes
    }

    /// Adds `data` to the hash and the byte count without passing it through the stream. This is for bytes that were
    /// transferred earlier, as when a download is resumed.
    pub fn hash_already_transferred_bytes(&mut self, data: &[u8]) {
        self.hash_and_count(data);
    }

    /// Returns the inner stream, the digest and the byte count.
    pub fn finish(self) -> (T, Digest, u64) {
        (self.inner, Digest(hex::encode(self.hasher.finish())), self.bytes)
    }

    fn hash_and_count(&mut self, data: &[u8]) {
        self.hasher.update(data);
        self.bytes += data.len() as u64;
    }
}

impl<R: Read> Read for HashingStream<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.hash_and_count(&buffer[..count]);
        Ok(count)
    }
}

impl<W: Write> Write for HashingStream<W> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let count = self.inner.write(data)?;
        self.hash_and_count(&data[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_lower_case_digests_parse() {
        let good = Digest::compute(b"x").to_string();
        assert_eq!(Digest::parse(&good).unwrap().to_string(), good);
        for bad in ["", "sha256:", "sha256:../../etc/passwd", &good[7..], &good.to_uppercase(), &format!("{good}0")] {
            assert!(Digest::parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn the_lowest_chain_id_is_the_diff_id() {
        let a = Digest::compute(b"a");
        let b = Digest::compute(b"b");
        let chain = chain_ids(&[a.clone(), b.clone()]);
        assert_eq!(chain[0], a);
        assert_eq!(chain[1], Digest::compute(format!("{a} {b}").as_bytes()));
    }

    #[test]
    fn hashing_sees_every_byte_once() {
        let mut reader = HashingStream::new(&b"hello"[..]);
        let mut text = String::new();
        reader.read_to_string(&mut text).unwrap();
        let (_, digest, bytes) = reader.finish();
        assert_eq!((digest, bytes), (Digest::compute(b"hello"), 5));
    }
}
