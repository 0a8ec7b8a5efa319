//! Verbs on containers' files: `cp`, `export` and `diff`.

use super::Engine;
use crate::container::{ArchiveStream, Change, PathStat, PutOptions};
use skep_model::Result;
use tokio::io::AsyncBufRead;

impl Engine {
    /// Returns a path's metadata. `Could not find the file x in container y` is 404.
    pub async fn archive_stat(&self, name: &str, path: &str) -> Result<PathStat> {
        self.archives.stat(name, path).await
    }

    /// A tar archive of a file or directory, named by its last component.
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

    /// The whole root filesystem as a tar archive, without what is mounted into it.
    pub async fn export(&self, name: &str) -> Result<ArchiveStream> {
        self.archives.export(name).await
    }

    /// Differences to the image, by path.
    pub async fn changes(&self, name: &str) -> Result<Vec<Change>> {
        self.archives.changes(name).await
    }
}
