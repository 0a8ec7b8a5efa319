//! Reads the files in `data/`. They are not compiled in, so that editing one needs no build.

use anyhow::{Context, Result};
use serde::de::DeserializeOwned;
use std::path::{Path, PathBuf};

pub(crate) fn path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("data").join(name)
}

pub(crate) fn read_text(path: &Path) -> Result<String> {
    std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
}

pub(crate) fn read_yaml<T: DeserializeOwned>(path: &Path) -> Result<T> {
    // YAML 1.1 would take the restart policy `no` for a boolean.
    let options = serde_saphyr::options! { strict_booleans: true };
    serde_saphyr::from_str_with_options(&read_text(path)?, options).with_context(|| path.display().to_string())
}

/// Reads the YAML files of a directory in the order of their names.
pub(crate) fn read_directory<T: DeserializeOwned>(name: &str) -> Result<Vec<T>> {
    let entries = std::fs::read_dir(path(name))?.map(|entry| Ok(entry?.path()));
    let mut files = entries.collect::<Result<Vec<_>>>()?;
    files.sort();
    files.iter().map(|file| read_yaml(file)).collect()
}
