//! Writes a download to a file atomically, so that an interrupted download neither looks complete nor destroys the
//! previous content.

use anyhow::{Context, Result, bail};
use std::fs::Permissions;
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use tempfile::TempPath;
use tokio::fs::File;
use tokio::io::AsyncWriteExt;

/// Maximum number of symlinks followed, as in the kernel.
const SYMLINKS_MAX: usize = 40;

/// The destination of a download. Dropping it before [`AtomicOutputFile::finish`] leaves an existing regular file
/// unchanged.
pub(crate) struct AtomicOutputFile {
    pub(crate) file: File,
    /// The temporary file and its final path. `None` for a pipe or device, which is written directly.
    rename: Option<(TempPath, PathBuf)>,
}

impl AtomicOutputFile {
    /// Opens the destination. `mode` applies to a new regular file, before the umask.
    pub(crate) async fn create(path: impl AsRef<Path>, mode: u32) -> Result<Self> {
        let given = path.as_ref();
        let path = given.display();
        match std::fs::metadata(given) {
            Ok(metadata) if metadata.is_dir() => bail!("{path} is a directory: name a file in it"),
            Ok(metadata) if !metadata.is_file() => {
                let file = File::options().write(true).open(given).await.with_context(|| format!("open {path}"))?;
                return Ok(Self { file, rename: None });
            }
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error).context(format!("open {path}")),
            Ok(_) | Err(_) => {}
        }
        let target = resolve_symlinks(given);
        let name = target.file_name().with_context(|| format!("{path} is not the name of a file"))?;
        // Use a unique name, so that concurrent commands cannot mix their data.
        let temporary = tempfile::Builder::new()
            .prefix(&format!("{}.", name.to_string_lossy()))
            .suffix(".partial")
            .permissions(Permissions::from_mode(mode))
            .tempfile_in(parent_directory(&target))
            .with_context(|| format!("create {path}"))?;
        let (file, temporary) = temporary.into_parts();
        Ok(Self { file: File::from_std(file), rename: Some((temporary, target)) })
    }

    /// Renames the complete file into place. With `is_durable`, also syncs it to disk.
    pub(crate) async fn finish(mut self, is_durable: bool) -> Result<()> {
        self.file.flush().await?;
        let Some((temporary, target)) = self.rename else { return Ok(()) };
        if is_durable {
            self.file.sync_all().await?;
        }
        temporary.persist(&target).with_context(|| format!("write {}", target.display()))?;
        if is_durable {
            File::open(parent_directory(&target)).await?.sync_all().await?;
        }
        Ok(())
    }
}

/// Resolves symlinks, even if the final target does not exist yet.
fn resolve_symlinks(path: &Path) -> PathBuf {
    let mut path = path.to_owned();
    for _ in 0..SYMLINKS_MAX {
        let Ok(next) = std::fs::read_link(&path) else { break };
        path = parent_directory(&path).join(next);
    }
    path
}

fn parent_directory(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or_else(|| Path::new("."))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    async fn begin(path: &Path, text: &str) -> AtomicOutputFile {
        let mut output = AtomicOutputFile::create(path, 0o600).await.unwrap();
        output.file.write_all(text.as_bytes()).await.unwrap();
        output.file.flush().await.unwrap();
        output
    }

    #[tokio::test]
    async fn only_a_finished_download_replaces_the_target_of_a_link() {
        let directory = tempfile::tempdir().unwrap();
        let [link, target] = ["link", "target"].map(|name| directory.path().join(name));
        std::os::unix::fs::symlink("target", &link).unwrap();
        let whole = begin(&link, "whole").await;
        let broken = begin(&link, "bro").await;
        whole.finish(true).await.unwrap();
        drop(broken);
        assert!(link.is_symlink());
        assert_eq!(fs::read_to_string(target).unwrap(), "whole");
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 2);
    }

    #[tokio::test]
    async fn a_pipe_is_written_to_and_stays_a_pipe() {
        let directory = tempfile::tempdir().unwrap();
        let pipe = directory.path().join("pipe");
        assert!(std::process::Command::new("mkfifo").arg(&pipe).status().unwrap().success());
        let reader = tokio::spawn(tokio::fs::read_to_string(pipe.clone()));
        begin(&pipe, "through").await.finish(true).await.unwrap();
        assert_eq!(reader.await.unwrap().unwrap(), "through");
        assert!(!pipe.metadata().unwrap().is_file());
    }
}
