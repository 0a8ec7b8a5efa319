//! The parts of a file that have changed since it was last sent to another node.

use std::collections::BTreeMap;
use std::ops::Range;

/// The unit in which changes are detected and sent: the smallest page of common databases.
pub(crate) const BLOCK_BYTES: u64 = 4096;
const WORD_BITS: u64 = u64::BITS as u64;

/// A sparse bitmap of changed blocks.
#[derive(Debug, Default)]
pub(crate) struct ChangedBlocks(BTreeMap<u64, u64>);

impl ChangedBlocks {
    /// Marks every block that overlaps this range of bytes.
    pub(crate) fn mark(&mut self, bytes: Range<u64>) {
        if bytes.is_empty() {
            return;
        }
        let mut block = bytes.start / BLOCK_BYTES;
        let end = bytes.end.div_ceil(BLOCK_BYTES);
        while block < end {
            let count = (WORD_BITS - block % WORD_BITS).min(end - block);
            *self.0.entry(block / WORD_BITS).or_default() |= (u64::MAX >> (WORD_BITS - count)) << (block % WORD_BITS);
            block += count;
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Lists the marked ranges of bytes in order. Adjacent ranges are not always joined.
    pub(crate) fn ranges(&self) -> impl Iterator<Item = Range<u64>> {
        self.0.iter().flat_map(|(word, bits)| {
            let mut bit = 0;
            std::iter::from_fn(move || {
                let rest = bits.checked_shr(bit).filter(|rest| *rest != 0)?;
                let start = bit + rest.trailing_zeros();
                bit = start + (bits >> start).trailing_ones();
                let offset = |bit: u32| (word * WORD_BITS + u64::from(bit)) * BLOCK_BYTES;
                Some(offset(start)..offset(bit))
            })
        })
    }
}

/// How a file's copy differs from the version that the other node has.
#[derive(Debug)]
pub(crate) struct RemoteFile {
    /// The other node's name for the file.
    pub(crate) key: u64,
    pub(crate) size: u64,
    /// The smallest size that the file has had since. The other node's content after this offset is void.
    pub(crate) shrunk_to: u64,
    pub(crate) changed: ChangedBlocks,
}

impl RemoteFile {
    pub(crate) fn unchanged(key: u64, size: u64) -> Self {
        Self { key, size, shrunk_to: size, changed: ChangedBlocks::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    proptest! {
        #[test]
        fn the_ranges_cover_exactly_the_blocks_that_were_touched(
            marks in prop::collection::vec((0..2_000_000_u64, 0..600_000_u64), 0..8),
        ) {
            let mut changed = ChangedBlocks::default();
            let mut expected = BTreeSet::new();
            for (start, length) in marks {
                changed.mark(start..start + length);
                expected.extend((start..start + length).step_by(512).chain((length > 0).then(|| start + length - 1)).map(|at| at / BLOCK_BYTES));
            }
            let found: Vec<u64> = changed.ranges().flat_map(|range| range.start / BLOCK_BYTES..range.end / BLOCK_BYTES).collect();
            prop_assert_eq!(found, expected.into_iter().collect::<Vec<_>>());
        }
    }
}
