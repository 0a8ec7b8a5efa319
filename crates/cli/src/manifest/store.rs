//! Stores manifest lists that have not been pushed yet, in the Docker client's `~/.docker/manifests`.

use super::{ManifestListEntry, format_full_reference};
use crate::docker_config;
use anyhow::{Context, Result};
use skep_model::image::ImageReference;
use std::fs;
use std::io::ErrorKind;
use std::path::PathBuf;

pub(crate) struct ManifestListStore {
    directory: PathBuf,
}

impl ManifestListStore {
    /// Opens the current user's manifest store.
    ///
    /// # Errors
    /// The configuration directory cannot be determined.
    pub(crate) fn open() -> Result<Self> {
        Ok(Self { directory: docker_config::config_dir()?.join("manifests") })
    }

    fn manifest_list_dir(&self, list: &ImageReference) -> PathBuf {
        self.directory.join(reference_to_file_name(list))
    }

    /// Returns the entries of a manifest list, sorted by name. Empty if the list does not exist.
    ///
    /// # Errors
    /// A file cannot be read.
    pub(crate) fn entries(&self, list: &ImageReference) -> Result<Vec<ManifestListEntry>> {
        let entries = match fs::read_dir(self.manifest_list_dir(list)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            other => other?,
        };
        let mut paths = entries.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
        paths.sort();
        let read = |path: &PathBuf| {
            let entry = serde_json::from_slice(&fs::read(path)?);
            entry.map(ManifestListEntry).with_context(|| format!("{} is not a manifest", path.display()))
        };
        paths.iter().map(read).collect()
    }

    /// Adds or replaces an image's entry in a manifest list.
    ///
    /// # Errors
    /// The file cannot be written.
    pub(crate) fn save_entry(
        &self,
        list: &ImageReference,
        image: &ImageReference,
        entry: &ManifestListEntry,
    ) -> Result<()> {
        let directory = self.manifest_list_dir(list);
        fs::create_dir_all(&directory)?;
        let path = directory.join(reference_to_file_name(image));
        fs::write(&path, entry.0.to_string()).with_context(|| path.display().to_string())
    }

    /// Removes a manifest list. Returns `false` if it did not exist.
    ///
    /// # Errors
    /// The files cannot be removed.
    pub(crate) fn remove(&self, list: &ImageReference) -> Result<bool> {
        match fs::remove_dir_all(self.manifest_list_dir(list)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
            other => Ok(other.map(|()| true)?),
        }
    }
}

/// Converts a reference to a file name, such as `127.0.0.1:5000/a/b:1` to `127.0.0.1-5000_a_b-1`.
fn reference_to_file_name(image: &ImageReference) -> String {
    format_full_reference(image).replace(':', "-").replace('/', "_")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_list_lies_where_docker_looks_for_it() {
        let directory = tempfile::tempdir().unwrap();
        let store = ManifestListStore { directory: directory.path().to_owned() };
        let name = |text: &str| crate::manifest::parse_reference(text).unwrap();
        let list = name("127.0.0.1:5000/t/all:1");
        let image = name("busybox");
        store.save_entry(&list, &image, &ManifestListEntry(json!({"Ref": "x"}))).unwrap();
        assert!(directory.path().join("127.0.0.1-5000_t_all-1/docker.io_library_busybox-latest").exists());
        assert_eq!(store.entries(&list).unwrap().len(), 1);
        assert!(store.remove(&list).unwrap() && !store.remove(&list).unwrap());
        assert!(store.entries(&list).unwrap().is_empty());
    }
}
