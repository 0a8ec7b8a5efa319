//! Sends a job to a node, and serves it the files of a repository in a bucket. The node is not trusted.

use super::messages::{FileReply, FileRequest, NodeMessage, read_message, write_message};
use super::{JobReport, RepositoryAction, RepositoryJob};
use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{TryStreamExt, stream};
use skep_engine::sys::allocator::limit_malloc_thresholds;
use skep_restic::{FILE_BYTES_MAX, READS_AT_ONCE_MAX, RepositoryError, StoredFile};
use std::io;
use std::ops::Range;
use std::pin::pin;
use tokio::io::{AsyncRead, AsyncWrite};

const REQUESTS_AT_ONCE_MAX: usize = 3;
const DIRECTORIES: [&str; 5] = ["data", "index", "keys", "locks", "snapshots"];
const NAME_LENGTH: usize = 64;

/// The files of one repository in a bucket. The methods mean the same as those of [`skep_restic::Storage`].
#[async_trait]
pub trait BucketFiles: Send + Sync {
    async fn list(&self, directory: &str) -> io::Result<Vec<StoredFile>>;
    async fn read(&self, path: &str, range: Range<u64>) -> io::Result<Bytes>;
    async fn write(&self, path: &str, content: Bytes) -> io::Result<()>;
    async fn remove(&self, path: &str) -> io::Result<()>;
}

enum Step {
    Reply(FileReply, Bytes),
    Done(Result<JobReport, RepositoryError>),
}

/// Runs a job over a connection to a node, and returns the node's result. Dropping the future cancels the job.
///
/// # Errors
/// The connection breaks.
pub async fn run_job(
    connection: impl AsyncRead + AsyncWrite + Send,
    job: &RepositoryJob,
    bucket: Option<&dyn BucketFiles>,
) -> io::Result<Result<JobReport, RepositoryError>> {
    limit_malloc_thresholds();
    let (input, mut output) = tokio::io::split(connection);
    write_message(&mut output, job, &[]).await?;
    let may_change = matches!(job.action, RepositoryAction::BackUp { .. } | RepositoryAction::FreeSpace { .. });
    // The messages end with the result, because the node closes the connection after it.
    let messages = stream::try_unfold(Some(input), |input| async move {
        let Some(mut input) = input else { return Ok(None) };
        let (message, content) = read_message::<NodeMessage>(&mut input).await?;
        let rest = matches!(message, NodeMessage::Request(_)).then_some(input);
        io::Result::Ok(Some(((message, content), rest)))
    });
    let steps = messages.map_ok(|(message, content)| take_step(bucket, may_change, message, content));
    // A restore limits the bytes that it asks for by itself.
    let is_restore = matches!(job.action, RepositoryAction::Restore(_) | RepositoryAction::Download(_));
    let mut steps = pin!(steps.try_buffered(if is_restore { READS_AT_ONCE_MAX } else { REQUESTS_AT_ONCE_MAX }));
    loop {
        match steps.try_next().await?.ok_or(io::ErrorKind::UnexpectedEof)? {
            Step::Reply(reply, content) => write_message(&mut output, &reply, &content).await?,
            Step::Done(result) => return Ok(result),
        }
    }
}

async fn take_step(
    bucket: Option<&dyn BucketFiles>,
    may_change: bool,
    message: NodeMessage,
    content: Bytes,
) -> io::Result<Step> {
    let request = match message {
        NodeMessage::Request(request) => request,
        NodeMessage::Done(result) => return Ok(Step::Done(result)),
    };
    let Some(bucket) = bucket.filter(|_| is_allowed(&request, may_change)) else {
        return Err(io::Error::other("the node has asked for a file that is not part of its job"));
    };
    let done = |content| Step::Reply(FileReply::Done, content);
    let served = match request {
        FileRequest::List(path) => {
            bucket.list(&path).await.map(|all| Step::Reply(FileReply::Listed(all), Bytes::new()))
        }
        FileRequest::Read(path, range) => bucket.read(&path, range).await.map(done),
        FileRequest::Write(path) => bucket.write(&path, content).await.map(|()| done(Bytes::new())),
        FileRequest::Remove(path) => bucket.remove(&path).await.map(|()| done(Bytes::new())),
    };
    Ok(served.unwrap_or_else(|error| match error.kind() {
        io::ErrorKind::NotFound => Step::Reply(FileReply::NotFound(error.to_string()), Bytes::new()),
        _ => Step::Reply(FileReply::Failed(error.to_string()), Bytes::new()),
    }))
}

/// Allows only the names that a repository has. Without `may_change`, only locks can be written or removed.
fn is_allowed(request: &FileRequest, may_change: bool) -> bool {
    match request {
        FileRequest::List(directory) => DIRECTORIES.contains(&directory.as_str()),
        FileRequest::Read(path, range) => {
            is_repository_file(path) && range.end.checked_sub(range.start).is_some_and(|bytes| bytes <= FILE_BYTES_MAX)
        }
        FileRequest::Write(path) | FileRequest::Remove(path) => {
            is_repository_file(path) && (may_change || path.starts_with("locks/"))
        }
    }
}

fn is_repository_file(path: &str) -> bool {
    let is_hex = |text: &str, length| text.len() == length && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    match path.split('/').collect::<Vec<_>>()[..] {
        ["config"] => true,
        ["data", start, name] => is_hex(start, 2) && is_hex(name, NAME_LENGTH),
        [directory, name] => DIRECTORIES.contains(&directory) && is_hex(name, NAME_LENGTH),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_reaches_only_the_files_of_its_repository() {
        let name = "a".repeat(NAME_LENGTH);
        for path in ["config".into(), format!("data/aa/{name}"), format!("snapshots/{name}")] {
            assert!(is_allowed(&FileRequest::Read(path.clone(), 0..9), false), "{path}");
            assert!(!is_allowed(&FileRequest::Read(path.clone(), 0..u64::MAX), true), "{path}");
            assert!(is_allowed(&FileRequest::Write(path.clone()), true), "{path}");
            assert!(!is_allowed(&FileRequest::Write(path.clone()), false), "{path}");
            assert!(!is_allowed(&FileRequest::Remove(path.clone()), false), "{path}");
        }
        assert!(is_allowed(&FileRequest::Write(format!("locks/{name}")), false));
        for path in
            ["", "..", "/config", "../other/config", "locks/..", &format!("data/../{name}"), &format!("x/{name}")]
        {
            assert!(!is_allowed(&FileRequest::Read(path.into(), 0..9), true), "{path}");
            assert!(!is_allowed(&FileRequest::Remove(path.into()), true), "{path}");
            assert!(!is_allowed(&FileRequest::List(path.into()), true), "{path}");
        }
    }
}
