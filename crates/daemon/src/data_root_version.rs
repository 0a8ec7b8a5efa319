//! The format version of the data root. CONTRIBUTING.md lists the formats.

use anyhow::{Context, Result, bail};
use skep_os::AtomicFile;
use std::io::ErrorKind;
use std::path::Path;

const FILE: &str = "format";
/// The format version of the data root that this release writes.
const FORMAT: u32 = 1;

/// Rejects a data root with a newer format version. Call this read-only check before anything writes to the data root.
pub(crate) fn check_version(data_root: &Path) -> Result<()> {
    match read_version(data_root)? {
        Some(format) if format > FORMAT => bail!(
            "data root {} has format {format}, and skep {} reads up to format {FORMAT}; nothing was changed: \
             install the newer skep again, or give another --data-root",
            data_root.display(),
            env!("CARGO_PKG_VERSION")
        ),
        _ => Ok(()),
    }
}

/// Writes the data root's format version file if it is missing or unreadable. It is missing in a new data root, and in
/// one created by skep's first release.
pub(crate) fn write_version(data_root: &Path) -> Result<()> {
    if read_version(data_root)?.is_none() {
        AtomicFile::new(&data_root.join(FILE)).write(format!("{FORMAT}\n").as_bytes())?;
    }
    Ok(())
}

/// Reads the format version: the first word of the file, in any encoding that an editor may have used.
fn read_version(data_root: &Path) -> Result<Option<u32>> {
    let path = data_root.join(FILE);
    let bytes = match std::fs::read(&path) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => return Ok(None),
        other => other.with_context(|| path.display().to_string())?,
    };
    Ok(crate::config::decode_utf8_or_utf16(&bytes).ok().and_then(|text| text.split_whitespace().next()?.parse().ok()))
}
