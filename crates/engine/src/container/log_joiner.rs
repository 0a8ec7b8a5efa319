//! Joins the entries into which the log splits a long line, so that a pattern sees the whole line.

use crate::container::{LogLine, OutputStreamKind};

/// The length of each entry of a long line but the last. Replaced bytes that were no UTF-8 make it longer.
const FRAGMENT_BYTES: usize = 16 << 10;
/// A longer line stays in several parts, each of which fits into a frame between nodes.
const JOINED_BYTES_MAX: usize = 512 << 10;

impl LogLine {
    /// Whether this entry of a container's log is followed by more of the same line.
    pub fn is_fragment(&self) -> bool {
        self.data.len() >= FRAGMENT_BYTES && !self.data.ends_with(b"\n")
    }
}

/// Holds the beginning of a line for each of the two streams.
#[derive(Debug, Default)]
pub(super) struct LineJoiner([Option<LogLine>; 2]);

impl LineJoiner {
    /// Returns the line that `entry` ends, with the time of `entry`.
    pub(super) fn push(&mut self, mut entry: LogLine) -> Option<LogLine> {
        let is_continued = entry.is_fragment();
        let held = &mut self.0[usize::from(entry.stream == OutputStreamKind::Stderr)];
        if let Some(beginning) = held.take() {
            entry.data = [beginning.data, entry.data].concat().into();
        }
        if is_continued && entry.data.len() < JOINED_BYTES_MAX {
            *held = Some(entry);
            return None;
        }
        Some(entry)
    }

    /// Returns a line that has not ended, at the end of the log.
    pub(super) fn take_unfinished(&mut self) -> Option<LogLine> {
        self.0.iter_mut().find_map(Option::take)
    }
}
