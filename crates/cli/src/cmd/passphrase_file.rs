//! Reads passwords and passphrases from text files, tolerating byte order marks and line endings.

use anyhow::{Context, anyhow};
use std::fs::File;
use std::io::Read;
use std::path::Path;

const SECRET_BYTES_MAX: u64 = 4096;
const BYTE_ORDER_MARK: char = '\u{feff}';

/// Strips a leading byte order mark and trailing line endings.
pub(crate) fn strip_bom_and_newlines(text: &str) -> &str {
    text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(text).trim_end_matches(['\n', '\r'])
}

/// Reads a passphrase from the first line of a file.
///
/// # Errors
/// The line is empty, is not UTF-8, or has leading or trailing whitespace, which a user would omit when typing it
/// later.
pub(crate) fn read_passphrase(path: &Path) -> anyhow::Result<String> {
    parse_passphrase(&read_file_bytes(path)?).with_context(|| path.display().to_string())
}

/// Reads a passphrase file and returns the passphrases to try when restoring a backup.
///
/// The first candidate is the file's first line as [`read_passphrase`] reads it. The second is the raw line, including
/// any byte order mark and whitespace, because skep 0.1.0 encrypted backups with that.
///
/// # Errors
/// The file cannot be read or holds no passphrase.
pub(crate) fn read_passphrase_candidates(path: &Path) -> anyhow::Result<Vec<String>> {
    let bytes = read_file_bytes(path)?;
    let passphrase = parse_passphrase(&bytes);
    let whole = std::str::from_utf8(&bytes).ok().and_then(|text| text.lines().next()).filter(|line| !line.is_empty());
    let mut found: Vec<String> = passphrase.as_ref().ok().cloned().into_iter().collect();
    found.extend(whole.filter(|line| found.iter().all(|known| known != line)).map(str::to_owned));
    match passphrase {
        Err(error) if found.is_empty() => Err(error.context(path.display().to_string())),
        _ => Ok(found),
    }
}

fn read_file_bytes(path: &Path) -> anyhow::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let file = File::open(path).with_context(|| path.display().to_string())?;
    file.take(SECRET_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn parse_passphrase(bytes: &[u8]) -> anyhow::Result<String> {
    if bytes.starts_with(b"\xff\xfe") || bytes.starts_with(b"\xfe\xff") {
        return Err(anyhow!("the file is UTF-16 text: save it as UTF-8"));
    }
    let text = std::str::from_utf8(bytes).map_err(|_| anyhow!("the file is not text in UTF-8: save it as such"))?;
    let line = strip_bom_and_newlines(strip_bom_and_newlines(text).lines().next().unwrap_or_default());
    if line.trim().is_empty() {
        return Err(anyhow!("there is no passphrase in its first line"));
    }
    if line.trim() != line {
        return Err(anyhow!("the passphrase begins or ends with a blank, which is easy to miss: remove it"));
    }
    Ok(line.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_of_a_file_with_a_mark_still_opens_with_that_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let check = |text: &str, expect: &[&str]| {
            std::fs::write(file.path(), text).unwrap();
            assert_eq!(read_passphrase_candidates(file.path()).unwrap(), expect);
        };
        check("\u{feff}horse\r\n", &["horse", "\u{feff}horse"]);
        check("horse \n", &["horse "]);
        check("horse\n", &["horse"]);
    }

    #[test]
    fn every_editor_writes_the_same_passphrase() {
        for text in
            ["correct horse", "correct horse\n", "correct horse\r\n", "\u{feff}correct horse\r\n", "correct horse\nx"]
        {
            assert_eq!(parse_passphrase(text.as_bytes()).unwrap(), "correct horse", "{text:?}");
        }
        for (bytes, reason) in [
            (&b"correct horse \n"[..], "blank"),
            (b"\n", "no passphrase"),
            (b"\xff\xfec\0", "UTF-16"),
            (b"stra\xdfe", "UTF-8"),
        ] {
            let error = parse_passphrase(bytes).unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
    }
}
