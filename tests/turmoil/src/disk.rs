//! Simulates the effect of a power cut on a machine's files.

use std::fs;
use std::io;
use std::path::Path;

/// Copies a directory as it is now. Writes still buffered in the process, as sled's are until flushed, are not
/// included.
pub(crate) fn copy(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy(&entry.path(), &target)?;
        } else {
            fs::copy(entry.path(), &target)?;
        }
    }
    Ok(())
}

/// Replaces the directory `to` with `from`.
pub(crate) fn replace(from: &Path, to: &Path) -> io::Result<()> {
    fs::remove_dir_all(to)?;
    fs::rename(from, to)
}

/// Empties the directory.
pub(crate) fn clear(dir: &Path) -> io::Result<()> {
    fs::remove_dir_all(dir)?;
    fs::create_dir(dir)
}
