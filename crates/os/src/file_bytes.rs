//! A quick measure of what a directory holds.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

const ENTRIES_MAX: usize = 10_000;

/// What the first files of a directory hold. What is missing or unreadable counts as empty.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct FileSurvey {
    /// The sum of their lengths.
    pub bytes: u64,
    /// When the newest of them was written, in seconds since 1970.
    pub modified_s: i64,
    /// Whether the directory has no other files.
    pub is_whole: bool,
}

/// Returns [`FileSurvey::bytes`].
pub fn estimate_file_bytes(directory: &Path) -> u64 {
    survey_files(directory).bytes
}

pub fn survey_files(directory: &Path) -> FileSurvey {
    let mut waiting = vec![directory.to_owned()];
    let mut entries_left = ENTRIES_MAX;
    let mut survey = FileSurvey::default();
    while let Some(directory) = waiting.pop() {
        for entry in std::fs::read_dir(directory).into_iter().flatten().flatten().take(entries_left) {
            entries_left -= 1;
            let Ok(metadata) = entry.metadata() else { continue };
            if metadata.is_dir() {
                waiting.push(entry.path());
            } else {
                survey.bytes = survey.bytes.saturating_add(metadata.len());
                survey.modified_s = survey.modified_s.max(metadata.mtime());
            }
        }
    }
    FileSurvey { is_whole: entries_left > 0, ..survey }
}
