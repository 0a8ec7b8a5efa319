//! The engine's operations on container files: `cp`, `export` and `diff`.

use super::Engine;
use crate::container::{ArchiveStream, Change, PathStat, PutOptions};
use skep_model::Result;
use tokio::io::AsyncBufRead;

impl Engine {
    /// Returns a path's metadata. Fails with 404 if the path does not exist in the container.
    pub async fn archive_stat(&self, name: &str, path: &str) -> Result<PathStat> {
        self.archives.stat(name, path).await
    }

    /// Streams a file or directory as a tar archive whose top entry is the path's last component.
    pub async fn archive_get(&self, name: &str, path: &str) -> Result<(PathStat, ArchiveStream)> {
        self.archives.get(name, path).await
    }

    /// Unpacks an (uncompressed) tar archive into an existing directory.
    pub async fn archive_put(
        &self,
        name: &str,
        path: &str,
        archive: impl AsyncBufRead + Send + Unpin + 'static,
        options: PutOptions,
    ) -> Result<()> {
        self.archives.put(name, path, archive, options).await
    }

    /// Streams the container's root file system as a tar archive, excluding its mounts.
    pub async fn export(&self, name: &str) -> Result<ArchiveStream> {
        self.archives.export(name).await
    }

    /// Lists the paths that differ from the container's image.
    pub async fn changes(&self, name: &str) -> Result<Vec<Change>> {
        self.archives.changes(name).await
    }
}
