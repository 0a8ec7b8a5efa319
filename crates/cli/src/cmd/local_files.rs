//! Reads compose files, and the files that they name, on this machine.

use anyhow::{Context, Result, anyhow};
use skep_compose::{FILE_BYTES_MAX, FileReader};
use std::cell::RefCell;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

// A command runs on one thread, and the console runs several commands at once.
thread_local! {
    static ONLY_READABLE: RefCell<Option<Vec<PathBuf>>> = const { RefCell::new(None) };
}

/// Lets the command on this thread read no compose input but `files`. It also gets neither this process's environment nor
/// its registry logins. The console does this for those who may not read the host.
pub(crate) fn confine_to(files: Vec<PathBuf>) {
    ONLY_READABLE.set(Some(files));
}

pub(crate) fn is_confined() -> bool {
    ONLY_READABLE.with_borrow(Option::is_some)
}

fn may_read(path: &Path) -> bool {
    ONLY_READABLE.with_borrow(|only| only.as_ref().is_none_or(|files| files.iter().any(|file| file == path)))
}

/// Reads files from the local filesystem.
pub(crate) struct LocalFileReader;

impl FileReader for LocalFileReader {
    fn read(&self, path: &Path, limit: usize) -> io::Result<Vec<u8>> {
        if !may_read(path) {
            return Err(io::Error::other("the console has only the compose file and its variables"));
        }
        let mut bytes = Vec::new();
        File::open(path)?.take(limit as u64 + 1).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    fn is_executable(&self, path: &Path) -> bool {
        may_read(path) && path.metadata().is_ok_and(|file| file.mode() & 0o100 != 0)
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
