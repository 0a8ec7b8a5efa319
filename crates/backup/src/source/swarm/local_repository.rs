//! Opens a restic repository in this process, for work that must not be given to another node.

use crate::bucket::S3Bucket;
use crate::repository::BucketFiles;
use crate::repository_access::RepositoryAccess;
use bytes::Bytes;
use skep_fs::dedicated_thread;
use skep_model::Result;
use skep_model::id::NodeId;
use skep_restic::{Canceller, Connection, DirectoryStorage, Repository, RepositoryError, Storage, StoredFile};
use std::io;
use std::ops::Range;
use std::sync::Arc;
use tokio::runtime::Handle;

type RepositoryResult<T> = std::result::Result<T, RepositoryError>;

/// An open repository. Dropping it cancels the work on it.
pub(super) struct LocalRepository {
    repository: Arc<Repository>,
    node: NodeId,
    _canceller: Canceller,
}

/// A bucket for callers that block.
struct BlockingBucket {
    bucket: Arc<S3Bucket>,
    runtime: Handle,
}

impl LocalRepository {
    /// `open` is one of the constructors of [`Repository`]. `node` is this node, if it is in a swarm.
    pub(super) async fn open(
        access: &RepositoryAccess,
        node: NodeId,
        open: impl FnOnce(Connection, &str) -> RepositoryResult<Repository> + Send + 'static,
    ) -> Result<Self> {
        let storage: Box<dyn Storage> = match access.open_bucket().await? {
            Some(bucket) => Box::new(BlockingBucket { bucket: Arc::new(bucket), runtime: Handle::current() }),
            None => Box::new(DirectoryStorage::new(access.location.clone().into())),
        };
        let canceller = Canceller::default();
        let connection = Connection::new(storage, &canceller);
        let password = access.password.clone();
        let repository = run_blocking(access, &node, move || open(connection, &password)).await?;
        Ok(Self { repository: Arc::new(repository), node, _canceller: canceller })
    }

    pub(super) fn id(&self) -> String {
        self.repository.id()
    }

    /// Runs `work` on a dedicated thread. `access` only names the repository in errors.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        access: &RepositoryAccess,
        work: impl FnOnce(&Repository) -> RepositoryResult<T> + Send + 'static,
    ) -> Result<T> {
        let repository = Arc::clone(&self.repository);
        run_blocking(access, &self.node, move || work(&repository)).await
    }
}

async fn run_blocking<T: Send + 'static>(
    access: &RepositoryAccess,
    node: &NodeId,
    work: impl FnOnce() -> RepositoryResult<T> + Send + 'static,
) -> Result<T> {
    dedicated_thread::spawn_and_wait("restic", move || Ok(work())).await?.map_err(|error| access.explain(&error, node))
}

impl BlockingBucket {
    /// Runs a request as a task, because `block_on` would panic in the library's threads when the runtime shuts down.
    fn call<T: Send + 'static, F: Future<Output = io::Result<T>> + Send + 'static>(
        &self,
        path: &str,
        request: impl FnOnce(Arc<S3Bucket>, String) -> F,
    ) -> io::Result<T> {
        let (sender, response) = std::sync::mpsc::sync_channel(1);
        let request = request(Arc::clone(&self.bucket), path.to_owned());
        self.runtime.spawn(async move { sender.try_send(request.await) });
        response.recv().map_err(|_| io::Error::other("the daemon is stopping"))?
    }
}

impl Storage for BlockingBucket {
    fn list(&self, directory: &str) -> io::Result<Vec<StoredFile>> {
        self.call(directory, |bucket, directory| async move { bucket.list(&directory).await })
    }

    fn read(&self, path: &str, range: Range<u64>) -> io::Result<Bytes> {
        self.call(path, |bucket, path| async move { bucket.read(&path, range).await })
    }

    fn write(&self, path: &str, content: Bytes) -> io::Result<()> {
        self.call(path, |bucket, path| async move { bucket.write(&path, content).await })
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        self.call(path, |bucket, path| async move { bucket.remove(&path).await })
    }
}
