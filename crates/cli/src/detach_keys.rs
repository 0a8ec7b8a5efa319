//! Detach keys: the sequence (by default `ctrl-p,ctrl-q`) that detaches from a container and leaves it running.

use crate::docker_config::DockerConfig;
use anyhow::{Result, bail};

/// Detects the detach sequence in terminal input.
pub(crate) struct DetachKeys {
    keys: Vec<u8>,
    /// How many keys of the detach sequence have been typed so far. These keys are held back, and are sent to the
    /// container only if the next key breaks the sequence.
    seen: usize,
}

impl DetachKeys {
    /// Creates a detector for the key sequence `typed`, the value of `--detach-keys`. If that is empty, the sequence
    /// comes from `config.json` or is Docker's default.
    ///
    /// # Errors
    /// `typed` is not a valid key sequence.
    pub(crate) fn from_flag_or_config(typed: &str) -> Result<Self> {
        let own =
            || DockerConfig::read().ok()?.string_setting("detachKeys").and_then(|keys| parse_key_sequence(&keys).ok());
        let keys = match typed {
            "" => own().unwrap_or_else(|| vec![0x10, 0x11]),
            typed => parse_key_sequence(typed)?,
        };
        Ok(Self { keys, seen: 0 })
    }

    /// Scans terminal input for the detach sequence, and returns the bytes to forward to the container. Anything typed
    /// after the complete sequence is dropped.
    pub(crate) fn scan_for_detach_sequence(&mut self, input: &[u8]) -> DetachScanResult {
        let mut passed = Vec::with_capacity(input.len());
        for &byte in input {
            if byte != self.keys[self.seen] {
                passed.extend_from_slice(&self.keys[..self.seen]);
                self.seen = 0;
            }
            if byte == self.keys[self.seen] {
                self.seen += 1;
            } else {
                passed.push(byte);
            }
            if self.seen == self.keys.len() {
                return DetachScanResult { passed, is_complete: true };
            }
        }
        DetachScanResult { passed, is_complete: false }
    }
}

/// Terminal input with the detach sequence removed, and whether the sequence is complete.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct DetachScanResult {
    pub(crate) passed: Vec<u8>,
    pub(crate) is_complete: bool,
}

/// Parses a key sequence such as `ctrl-p,ctrl-q`, `ctrl-\\` or `a,b`.
fn parse_key_sequence(text: &str) -> Result<Vec<u8>> {
    let key = |name: &str| match (name.as_bytes(), name.strip_prefix("ctrl-").map(str::as_bytes)) {
        ([letter], _) => Ok(*letter),
        (_, Some([letter @ (b'a'..=b'z' | b'@' | b'['..=b'_')])) => Ok(letter & 0x1f),
        _ => bail!("invalid detach keys ({text}): unknown character '{name}': use a letter, or ctrl- and a letter"),
    };
    text.split(',').map(key).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(typed: &[&[u8]], expect: &[u8], is_complete: bool) {
        let mut keys = DetachKeys { keys: parse_key_sequence("ctrl-p,ctrl-q").unwrap(), seen: 0 };
        let mut passed = Vec::new();
        let last = typed
            .iter()
            .map(|piece| keys.scan_for_detach_sequence(piece))
            .inspect(|piece| passed.extend(&piece.passed))
            .last();
        assert_eq!((passed.as_slice(), last.unwrap().is_complete), (expect, is_complete), "{typed:?}");
    }

    #[test]
    fn only_the_whole_sequence_detaches() {
        check(&[b"ls\n\x10\x11"], b"ls\n", true);
        check(&[b"a\x10", b"\x11b"], b"a", true);
        check(&[b"\x10", b"x"], b"\x10x", false);
        check(&[b"\x10\x10\x11"], b"\x10", true);
        check(&[b"\x11\x10"], b"\x11", false);
    }

    #[test]
    fn keys_have_names() {
        assert_eq!(parse_key_sequence("ctrl-a,b,ctrl-@,ctrl-\\").unwrap(), [1, b'b', 0, 0x1c]);
        assert!(
            parse_key_sequence("ctrl-").is_err()
                && parse_key_sequence("ctrl-P").is_err()
                && parse_key_sequence("").is_err()
                && parse_key_sequence("a,,b").is_err()
        );
    }
}
