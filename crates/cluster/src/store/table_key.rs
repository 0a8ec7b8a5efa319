//! An inline id type for use as a key in ordered maps.

/// Number of bytes stored inline, enough for the 25 characters of a swarm id.
const HEAD_BYTES: usize = START_BYTES + MIDDLE_BYTES;
const START_BYTES: usize = 8;
const MIDDLE_BYTES: usize = 19;

/// An id stored inline, because pointer chasing would dominate lookups among a million tasks. Sorts like the id's text.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TableKey {
    /// The id's first bytes as a zero-padded big-endian number, so that nearly all ids can be compared by this integer
    /// alone.
    start: u64,
    middle: [u8; MIDDLE_BYTES],
    /// The remaining bytes of an id that is too long to store inline.
    tail: Option<Box<[u8]>>,
    /// Number of bytes stored inline. It cannot be inferred from the padding, because an id may end in zero bytes.
    len: u8,
}

impl TableKey {
    pub(super) fn new(text: &str) -> Self {
        let (head, tail) = text.as_bytes().split_at(text.len().min(HEAD_BYTES));
        let (first, second) = head.split_at(head.len().min(START_BYTES));
        let mut start = [0; START_BYTES];
        let mut middle = [0; MIDDLE_BYTES];
        start[..first.len()].copy_from_slice(first);
        middle[..second.len()].copy_from_slice(second);
        let len = u8::try_from(head.len()).expect("a head is shorter than 256 bytes");
        Self { start: u64::from_be_bytes(start), middle, tail: (!tail.is_empty()).then(|| tail.into()), len }
    }

    /// Returns the first two bytes, which select a table's bucket.
    pub(super) fn bucket_prefix(&self) -> [u8; 2] {
        let [first, second, ..] = self.start.to_be_bytes();
        [first, second]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_ordered_as_their_texts() {
        let long = "x".repeat(HEAD_BYTES);
        let texts = ["", "a", "a\0", "ab", "b", &long, &format!("{long}a"), &format!("{long}b"), "y", "é"];
        for pair in texts.windows(2) {
            assert!(TableKey::new(pair[0]) < TableKey::new(pair[1]), "{pair:?}");
            assert_eq!(TableKey::new(pair[0]), TableKey::new(pair[0]));
        }
    }
}
