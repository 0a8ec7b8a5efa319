//! Reads and decodes input files, within size limits.

use crate::error::{Error, Result};
use std::io;
use std::path::{Path, PathBuf};

/// Reads files. This is the crate's only access to the outside world.
pub trait FileReader {
    /// Reads at most `limit` + 1 bytes of a file, so that the caller can detect an oversized file.
    ///
    /// # Errors
    /// The file cannot be read.
    fn read(&self, path: &Path, limit: usize) -> io::Result<Vec<u8>>;

    /// Whether the file exists, and its owner may run it.
    fn is_executable(&self, _path: &Path) -> bool {
        false
    }
}

/// A [`FileReader`] implementation without any files.
pub(crate) struct EmptyFileReader;

impl FileReader for EmptyFileReader {
    fn read(&self, _: &Path, _: usize) -> io::Result<Vec<u8>> {
        Err(io::ErrorKind::NotFound.into())
    }
}

/// One compose file given on the command line.
pub struct ComposeFileInput {
    /// The file's path, shown in errors. The file is read unless `text` is set.
    pub path: PathBuf,
    /// The content, if it came from standard input.
    pub text: Option<String>,
}

/// Reads a text file in UTF-8, or in UTF-16 with a byte order mark. Invalid UTF-8 is tolerated in comments.
///
/// # Errors
/// The file cannot be read, is too large, or has invalid text outside comments.
pub(crate) fn read_text(files: &dyn FileReader, path: &Path, limit: usize) -> Result<String> {
    let bytes = read_bytes(files, path, limit)?;
    let wide = |of: fn([u8; 2]) -> u16| bytes[2..].as_chunks().0.iter().copied().map(of).collect::<Vec<_>>();
    let letters = match bytes.get(..2) {
        Some([0xff, 0xfe]) => wide(u16::from_le_bytes),
        Some([0xfe, 0xff]) => wide(u16::from_be_bytes),
        _ => return decode_utf8(bytes, path),
    };
    String::from_utf16(&letters).map_err(|_| Error::Whole(format!("{}: not a text in UTF-16", path.display())))
}

fn decode_utf8(bytes: Vec<u8>, path: &Path) -> Result<String> {
    let text = match String::from_utf8(bytes) {
        Ok(text) => return Ok(text),
        Err(error) => String::from_utf8_lossy(error.as_bytes()).into_owned(),
    };
    let before_comment = |line: &str| match line.trim_start().starts_with('#') {
        true => String::new(),
        false => line.split(" #").next().unwrap_or_default().to_owned(),
    };
    match text.lines().position(|line| before_comment(line).contains(char::REPLACEMENT_CHARACTER)) {
        Some(line) => Err(Error::Whole(format!("{}:{}: not a text in UTF-8", path.display(), line + 1))),
        None => Ok(text),
    }
}

/// Reads a whole file.
///
/// # Errors
/// The file cannot be read or is too large.
pub(crate) fn read_bytes(files: &dyn FileReader, path: &Path, limit: usize) -> Result<Vec<u8>> {
    let shown = || path.display().to_string();
    let bytes = files.read(path, limit).map_err(|cause| Error::Read { path: shown(), cause })?;
    if bytes.len() > limit { Err(Error::TooLarge { path: shown(), limit }) } else { Ok(bytes) }
}
