//! A quick measure of what a directory holds.

use std::path::Path;

const ENTRIES_MAX: usize = 10_000;

/// Adds up the lengths of the first files in `directory`. What is missing or unreadable counts as empty.
pub fn estimate_file_bytes(directory: &Path) -> u64 {
    let mut waiting = vec![directory.to_owned()];
    let mut entries_left = ENTRIES_MAX;
    let mut bytes: u64 = 0;
    while let Some(directory) = waiting.pop() {
        for entry in std::fs::read_dir(directory).into_iter().flatten().flatten().take(entries_left) {
            entries_left -= 1;
            let Ok(metadata) = entry.metadata() else { continue };
            if metadata.is_dir() {
                waiting.push(entry.path());
            } else {
                bytes = bytes.saturating_add(metadata.len());
            }
        }
    }
    bytes
}
