//! The engine's operations on container files: `cp`, `export` and `diff`.

use super::Engine;
use crate::container::{ArchiveStream, ExtractOptions, FileChange, PathStat};
use skep_model::Result;
use tokio::io::AsyncBufRead;

impl Engine {
    /// Returns a path's metadata. Fails with 404 if the path does not exist in the container.
    pub async fn stat_container_path(&self, name: &str, path: &str) -> Result<PathStat> {
        self.archives.stat_path(name, path).await
    }

    /// Streams a file or directory as a tar archive whose top entry is the path's last component.
    pub async fn copy_from_container(&self, name: &str, path: &str) -> Result<(PathStat, ArchiveStream)> {
        self.archives.stream_path_as_tar(name, path).await
    }

    /// Unpacks an (uncompressed) tar archive into an existing directory.
    pub async fn copy_to_container(
        &self,
        name: &str,
        path: &str,
        archive: impl AsyncBufRead + Send + Unpin + 'static,
        options: ExtractOptions,
    ) -> Result<()> {
        self.archives.extract_archive(name, path, archive, options).await
    }

    /// Streams the container's root file system as a tar archive, excluding its mounts.
    pub async fn export_container(&self, name: &str) -> Result<ArchiveStream> {
        self.archives.export_rootfs(name).await
    }

    /// Lists the paths that differ from the container's image.
    pub async fn diff_container(&self, name: &str) -> Result<Vec<FileChange>> {
        self.archives.diff_against_image(name).await
    }
}
