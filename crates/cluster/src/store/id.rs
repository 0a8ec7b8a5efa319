//! Ids as keys of ordered maps.

/// Ids of swarm objects have 25 characters.
const HEAD_BYTES: usize = START_BYTES + MIDDLE_BYTES;
const START_BYTES: usize = 8;
const MIDDLE_BYTES: usize = 19;

/// An id that is compared where it lies: following a pointer for every comparison is what
/// look-ups among a million tasks would spend their time on. Ordered as the text is.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Id {
    /// The first bytes as a big-endian number, which nearly always decides. Zero padded.
    start: u64,
    middle: [u8; MIDDLE_BYTES],
    /// The rest of an id that is longer than the head.
    tail: Option<Box<[u8]>>,
    /// Bytes in the head, since an id may end in zeros.
    len: u8,
}

impl Id {
    pub(super) fn of(text: &str) -> Self {
        let (head, tail) = text.as_bytes().split_at(text.len().min(HEAD_BYTES));
        let (first, second) = head.split_at(head.len().min(START_BYTES));
        let (mut start, mut middle) = ([0; START_BYTES], [0; MIDDLE_BYTES]);
        start[..first.len()].copy_from_slice(first);
        middle[..second.len()].copy_from_slice(second);
        let len = u8::try_from(head.len()).expect("a head is shorter than 256 bytes");
        Self { start: u64::from_be_bytes(start), middle, tail: (!tail.is_empty()).then(|| tail.into()), len }
    }

    /// The first two bytes, by which tables are split.
    pub(super) fn prefix(&self) -> [u8; 2] {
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
            assert!(Id::of(pair[0]) < Id::of(pair[1]), "{pair:?}");
            assert_eq!(Id::of(pair[0]), Id::of(pair[0]));
        }
    }
}
