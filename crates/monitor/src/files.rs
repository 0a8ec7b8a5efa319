//! Records in the run directory: written to a temporary name, then renamed, so that a
//! reader sees all of a record or none.

use crate::error::ShimError;
use serde::Serialize;
use serde::de::DeserializeOwned;
use skep_os::{AtomicFile, Durability};
use std::fs::File;
use std::io::BufReader;
use std::path::Path;

/// Reads a JSON file.
///
/// # Errors
/// It cannot be read, or is no `T`.
pub fn read_json<T: DeserializeOwned>(path: &Path) -> Result<T, ShimError> {
    let file = File::open(path).map_err(|source| ShimError::File { path: path.to_owned(), source })?;
    // The reader that libcontainer uses: another would have all OCI types compiled twice.
    serde_json::from_reader(BufReader::new(file)).map_err(|source| ShimError::Json { path: path.to_owned(), source })
}

/// Writes `name` in `dir` at once or not at all. Run directories do not survive a
/// reboot, so nothing is synced to disk.
///
/// # Errors
/// The file system's.
pub fn write_json<T: Serialize>(dir: &Path, name: &str, value: &T) -> Result<(), ShimError> {
    let path = dir.join(name);
    let bytes = serde_json::to_vec(value).map_err(|source| ShimError::Json { path: path.clone(), source })?;
    AtomicFile::new(&path)
        .mode(0o666)
        .durability(Durability::Volatile)
        .write(&bytes)
        .map_err(|source| ShimError::File { path, source })
}
