//! Reads compose files, and the files that they name, on this machine.

use anyhow::{Context, Result, anyhow};
use skep_compose::{FILE_BYTES_MAX, FileReader};
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Reads files from the local filesystem.
pub(crate) struct LocalFileReader;

impl FileReader for LocalFileReader {
    fn read(&self, path: &Path, limit: usize) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        File::open(path)?.take(limit as u64 + 1).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    fn is_executable(&self, path: &Path) -> bool {
        path.metadata().is_ok_and(|file| file.mode() & 0o100 != 0)
    }
}

pub(crate) fn read_stdin() -> Result<String> {
    let mut bytes = Vec::new();
    io::stdin().lock().take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes).context("standard input")?;
    if bytes.len() > FILE_BYTES_MAX {
        return Err(anyhow!("-: the file is larger than {FILE_BYTES_MAX} bytes"));
    }
    String::from_utf8(bytes).map_err(|_| anyhow!("-: not a text in UTF-8"))
}
