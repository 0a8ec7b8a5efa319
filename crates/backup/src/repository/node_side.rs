//! Receives a job from a manager, and passes the job's requests for files to that manager.

use super::messages::{FileReply, FileRequest, NodeMessage, read_message, write_message};
use super::{RepositoryJob, node_jobs};
use bytes::Bytes;
use skep_engine::Engine;
use skep_fs::dedicated_thread;
use skep_restic::{Canceller, Connection, DirectoryStorage, RepositoryError, Storage, StoredFile};
use std::convert::Infallible;
use std::io;
use std::ops::Range;
use std::sync::mpsc::{SyncSender, sync_channel};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;

/// The limit for requests that wait to be sent, and for those that wait for their reply. Each blocks a thread.
const REQUESTS_WAITING_MAX: usize = 64;

type ReplySender = SyncSender<(FileReply, Bytes)>;

/// The files of a repository that the manager serves.
struct RelayedStorage(mpsc::Sender<(FileRequest, Bytes, ReplySender)>);

/// Runs the one job that a manager sends over `connection`.
///
/// # Errors
/// The connection breaks, which cancels the job.
pub async fn serve_job(engine: Engine, connection: impl AsyncRead + AsyncWrite + Send) -> io::Result<()> {
    let (mut input, mut output) = tokio::io::split(connection);
    let (job, _) = read_message::<RepositoryJob>(&mut input).await?;
    let (requests, mut unsent) = mpsc::channel(REQUESTS_WAITING_MAX);
    let storage: Box<dyn Storage> = match &job.directory {
        Some(directory) => Box::new(DirectoryStorage::new(directory.clone())),
        None => Box::new(RelayedStorage(requests)),
    };
    let canceller = Canceller::default();
    let repository = Connection::new(storage, &canceller);
    let mut result = dedicated_thread::spawn("restic", move || node_jobs::run(&engine, repository, job))?;
    let (sent, mut unanswered) = mpsc::channel(REQUESTS_WAITING_MAX);
    let send = async {
        loop {
            tokio::select! {
                Some((request, content, reply)) = unsent.recv() => {
                    sent.send(reply).await.map_err(|_| io::ErrorKind::BrokenPipe)?;
                    write_message(&mut output, &NodeMessage::Request(request), &content).await?;
                }
                result = &mut result => {
                    let panicked = |_| Err(RepositoryError::Failed("the job has crashed: see the node's log".into()));
                    return write_message(&mut output, &NodeMessage::Done(result.unwrap_or_else(panicked)), &[]).await;
                }
            }
        }
    };
    let mut receive = std::pin::pin!(receive_replies(&mut input, &mut unanswered));
    tokio::select! {
        outcome = send => outcome?,
        Err(error) = &mut receive => return Err(error),
    }
    // A failed job can leave requests behind. The manager replies to them, and then closes the connection.
    let Err(_closed) = receive.await;
    Ok(())
}

async fn receive_replies(
    input: &mut (impl AsyncRead + Unpin),
    unanswered: &mut mpsc::Receiver<ReplySender>,
) -> io::Result<Infallible> {
    loop {
        let reply = read_message(input).await?;
        let waiter = unanswered.try_recv().map_err(|_| io::Error::other("the manager has replied to no request"))?;
        if waiter.try_send(reply).is_err() {
            tracing::debug!("nothing waits for a file of a backup repository any more");
        }
    }
}

impl RelayedStorage {
    fn call(&self, request: FileRequest, content: Bytes) -> io::Result<(Vec<StoredFile>, Bytes)> {
        let lost = || io::Error::other("the connection to the manager is lost");
        let (sender, reply) = sync_channel(1);
        self.0.blocking_send((request, content, sender)).map_err(|_| lost())?;
        match reply.recv().map_err(|_| lost())? {
            (FileReply::Done, content) => Ok((Vec::new(), content)),
            (FileReply::Listed(files), content) => Ok((files, content)),
            (FileReply::NotFound(reason), _) => Err(io::Error::new(io::ErrorKind::NotFound, reason)),
            (FileReply::Failed(reason), _) => Err(io::Error::other(reason)),
        }
    }
}

impl Storage for RelayedStorage {
    fn list(&self, directory: &str) -> io::Result<Vec<StoredFile>> {
        Ok(self.call(FileRequest::List(directory.to_owned()), Bytes::new())?.0)
    }

    fn read(&self, path: &str, range: Range<u64>) -> io::Result<Bytes> {
        Ok(self.call(FileRequest::Read(path.to_owned(), range), Bytes::new())?.1)
    }

    fn write(&self, path: &str, content: Bytes) -> io::Result<()> {
        self.call(FileRequest::Write(path.to_owned()), content).map(drop)
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        self.call(FileRequest::Remove(path.to_owned()), Bytes::new()).map(drop)
    }
}
