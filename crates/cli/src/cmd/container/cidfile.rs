//! `--cidfile`: writes the container ID to a file for scripts.

use anyhow::{Context, Result, anyhow};
use std::fs::File;
use std::io::{ErrorKind, Write};

/// A container ID file, which is removed on drop unless an ID was written.
pub(crate) struct ContainerIdFile {
    path: String,
    file: Option<File>,
}

impl ContainerIdFile {
    /// Creates the file exclusively before the container exists, so that two commands cannot use the same file.
    ///
    /// # Errors
    /// The file already exists or cannot be created.
    pub(crate) fn create(path: &str) -> Result<Self> {
        match File::create_new(path) {
            Ok(file) => Ok(Self { path: path.to_owned(), file: Some(file) }),
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                Err(anyhow!("container ID file found, make sure the other container isn't running or delete {path}"))
            }
            Err(error) => Err(error).context(format!("failed to create the container ID file {path}")),
        }
    }

    /// Writes the container ID and keeps the file.
    ///
    /// # Errors
    /// The write fails, for example because the disk is full.
    pub(crate) fn write(mut self, id: &str) -> Result<()> {
        let mut file = self.file.take().context("an id is written once")?;
        file.write_all(id.as_bytes()).with_context(|| format!("failed to write the container ID to {}", self.path))
    }
}

impl Drop for ContainerIdFile {
    fn drop(&mut self) {
        if self.file.is_some() {
            // Errors cannot be reported from `drop`, and a leftover empty file still means "no container".
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_for_one_container() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("cid").to_string_lossy().into_owned();
        drop(ContainerIdFile::create(&path).unwrap());
        ContainerIdFile::create(&path).unwrap().write("abc").unwrap();
        let error = ContainerIdFile::create(&path).err().unwrap().to_string();
        assert!(error.starts_with("container ID file found"), "{error}");
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "abc");
    }
}
