//! Replaces a file atomically with rename(2), so that readers see either the old or the new content, even after a
//! crash.
//!
//! The temporary file has a fixed name, because with random names like those of the `tempfile` crate, each `kill -9`
//! would leave another file behind.

use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// The guarantee that a write gives if the power fails afterwards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// The file can be lost or incomplete after a power failure. This suits files that a reboot removes or makes
    /// obsolete anyway.
    Volatile,
    /// After a power failure, the file has either all of its old content or all of its new content.
    Whole,
    /// After a power failure, the file is guaranteed to have the new content.
    Durable,
}

/// Builder for an atomic file replacement. By default the file is durable and accessible only to its owner.
#[derive(Debug)]
#[must_use]
pub struct AtomicFile<'a> {
    path: &'a Path,
    suffix: String,
    mode: u32,
    durability: Durability,
}

impl<'a> AtomicFile<'a> {
    /// Prepares to replace `path`. Assumes one writer at a time.
    pub fn new(path: &'a Path) -> Self {
        Self { path, suffix: ".tmp".into(), mode: 0o600, durability: Durability::Durable }
    }

    /// Sets the file's permissions, to which the umask is applied.
    pub fn mode(self, mode: u32) -> Self {
        Self { mode, ..self }
    }

    /// Sets the durability guarantee. A weaker one needs fewer disk syncs.
    pub fn durability(self, durability: Durability) -> Self {
        Self { durability, ..self }
    }

    /// Allows several processes to write concurrently; the last one wins.
    pub fn allow_concurrent_writers(self) -> Self {
        Self { suffix: format!(".{}.tmp", std::process::id()), ..self }
    }

    /// Writes `.NAME.tmp` next to the file and renames it into place.
    ///
    /// # Errors
    /// A filesystem operation fails. The temporary file is removed.
    pub fn write(self, bytes: &[u8]) -> io::Result<()> {
        #[cfg(target_os = "linux")]
        if self.durability != Durability::Volatile {
            use crate::disk_reserve::{Claimant, retry_when_full};
            return retry_when_full(self.path, Claimant::Other, || self.write_once(bytes));
        }
        self.write_once(bytes)
    }

    fn write_once(&self, bytes: &[u8]) -> io::Result<()> {
        let temporary = self.temporary_path();
        if let Err(error) = self.write_temp_file(&temporary, bytes).and_then(|()| fs::rename(&temporary, self.path)) {
            let _ = fs::remove_file(temporary);
            return Err(error);
        }
        if self.durability == Durability::Durable {
            File::open(self.path.with_file_name("."))?.sync_all()?;
        }
        Ok(())
    }

    fn temporary_path(&self) -> PathBuf {
        let mut name = OsString::from(".");
        name.extend([self.path.file_name().unwrap_or_default(), self.suffix.as_ref()]);
        self.path.with_file_name(name)
    }

    fn write_temp_file(&self, temporary: &Path, bytes: &[u8]) -> io::Result<()> {
        // Never reuse a leftover file: it would keep its mode, or could be a symlink.
        let create = || OpenOptions::new().write(true).create_new(true).mode(self.mode).open(temporary);
        let mut file = match create() {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                fs::remove_file(temporary)?;
                create()?
            }
            created => created?,
        };
        file.write_all(bytes)?;
        if self.durability == Durability::Volatile { Ok(()) } else { file.sync_data() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;

    #[test]
    fn a_leftover_of_a_crash_is_replaced_and_not_followed() {
        let directory = tempfile::tempdir().unwrap();
        let key = directory.path().join("key");
        let other = directory.path().join("other");
        fs::write(&other, "kept").unwrap();
        std::os::unix::fs::symlink(&other, directory.path().join(".key.tmp")).unwrap();
        AtomicFile::new(&key).write(b"new").unwrap();
        assert_eq!([&key, &other].map(|path| fs::read_to_string(path).unwrap()), ["new", "kept"]);
        assert_eq!(fs::metadata(&key).unwrap().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(&directory).unwrap().count(), 2);
    }

    #[test]
    fn a_failed_write_leaves_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let taken = directory.path().join("taken");
        fs::create_dir(&taken).unwrap();
        assert!(AtomicFile::new(&taken).write(b"new").is_err());
        assert_eq!(fs::read_dir(&directory).unwrap().count(), 1);
    }
}
