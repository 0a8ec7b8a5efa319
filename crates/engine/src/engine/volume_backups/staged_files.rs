//! Temporary files for a backup of something else than volumes.

use super::{Engine, FreeSpaceCheckingWriter};
use skep_fs::dedicated_thread;
use skep_fs::disk_space::FreeSpaceGuard;
use skep_fs::timeout_stream::BlockingTimeoutStream;
use skep_model::Result;
use std::fs::{DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use tokio::io::AsyncRead;

/// A directory that only root can enter. It is removed on drop, or else at the next start.
pub struct StagedFiles(tempfile::TempDir);

impl Engine {
    /// # Errors
    /// The directory cannot be created.
    pub fn stage_files_for_backup(&self) -> Result<StagedFiles> {
        let parent = self.volumes.copies.staging_dir();
        DirBuilder::new().recursive(true).mode(0o700).create(parent)?;
        Ok(StagedFiles(tempfile::Builder::new().prefix(".backup-").tempdir_in(parent)?))
    }
}

impl StagedFiles {
    #[must_use]
    pub fn directory(&self) -> &Path {
        self.0.path()
    }

    /// Writes the new file `name`, but fails rather than fill the disk.
    pub async fn add(&self, name: &str, content: impl AsyncRead + Send + Unpin + 'static) -> Result<()> {
        let file = File::create_new(self.directory().join(name))?;
        let mut content = BlockingTimeoutStream::new(content);
        let _cancel = content.cancel.clone().drop_guard();
        dedicated_thread::spawn_and_wait("backup", move || {
            let mut out = FreeSpaceCheckingWriter { file: &file, reserve: Some(FreeSpaceGuard::default()) };
            Ok(io::copy(&mut content, &mut out).map(drop)?)
        })
        .await
    }
}
