//! Chooses the text of compose files that a release keeps, so that the console can show and edit it.

use crate::cmd::local_files::LocalFileReader;
use skep_api_types::RedactedString;
use skep_compose::{ComposeFileInput, FileReader, Stack};
use std::collections::BTreeMap;

/// A stack has up to twenty releases in the managers' memory.
const BYTES_MAX: usize = 64 << 10;

/// Returns none if the files are large, not UTF-8, or may spell out the content of a secret.
pub(super) fn read_files_to_record(inputs: &[ComposeFileInput], stack: &Stack) -> BTreeMap<String, RedactedString> {
    let read = |input: &ComposeFileInput| {
        let on_disk = || String::from_utf8(LocalFileReader.read(&input.path, BYTES_MAX).ok()?).ok();
        Some((input.path.file_name()?.to_string_lossy().into_owned(), input.text.clone().or_else(on_disk)?))
    };
    let files: BTreeMap<String, String> = inputs.iter().map(read).collect::<Option<_>>().unwrap_or_default();
    let is_whole = files.len() == inputs.len() && files.values().map(String::len).sum::<usize>() <= BYTES_MAX;
    let may_hold_secret = !stack.secrets.is_empty() && files.values().any(|text| text.contains("content"));
    if !is_whole || may_hold_secret {
        return BTreeMap::new();
    }
    files.into_iter().map(|(name, text)| (name, RedactedString(text))).collect()
}
