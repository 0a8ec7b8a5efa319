//! JSON records in the run directory. They are written to a temporary name and renamed, so readers never see a partial
//! one.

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
/// The file cannot be read or parsed as `T`.
pub fn read_json<T: DeserializeOwned>(path: &Path) -> Result<T, ShimError> {
    let file = File::open(path).map_err(|source| ShimError::File { path: path.to_owned(), source })?;
    // Use the same reader type as libcontainer; another would compile all OCI types twice.
    serde_json::from_reader(BufReader::new(file)).map_err(|source| ShimError::Json { path: path.to_owned(), source })
}

/// Writes the JSON file `name` in `dir` atomically. Run directories do not survive a reboot, so nothing is synced to
/// disk.
///
/// # Errors
/// The file cannot be written.
pub fn write_json_atomically<T: Serialize>(dir: &Path, name: &str, value: &T) -> Result<(), ShimError> {
    let path = dir.join(name);
    let bytes = serde_json::to_vec(value).map_err(|source| ShimError::Json { path: path.clone(), source })?;
    AtomicFile::new(&path)
        .mode(0o666)
        .durability(Durability::Volatile)
        .write(&bytes)
        .map_err(|source| ShimError::File { path, source })
}
