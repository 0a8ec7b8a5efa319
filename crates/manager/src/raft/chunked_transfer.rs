//! Chunked transfer of large messages to other managers. Timeouts apply to each chunk, not to the whole message.

use crate::adaptive_chunk_size::AdaptiveChunkSize;
use skep_proto::raft::raft_client::RaftClient;
use skep_proto::raft::{CarriedPart, RaftMessage, SnapshotChunk};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

pub(super) use skep_proto::raft::carried_part::Purpose;

/// Maximum size of a message that is sent without chunking.
pub(super) const UNCHUNKED_BYTES_MAX: usize = 32 * 1024;
/// Timeout after which a follower forwards a small write to the leader again. The retry is safe, because a command with
/// the same id is applied only once.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for each chunk. A broken connection is detected sooner by the transport.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for the response to a chunked message, counted from its last chunk. It is long because the receiver must
/// first sync the message to disk or commit it.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);
/// Base timeout for sending a large message in one piece to a manager whose skep version does not support chunking. One
/// second is added per `BYTES_A_SECOND_MIN` bytes.
const UNCHUNKED_TIMEOUT: Duration = Duration::from_secs(10);
const BYTES_A_SECOND_MIN: usize = 32 * 1024;
/// Size of each snapshot chunk in the older streaming format, which is used for managers that run an older skep
/// version.
const CHUNK_BYTES: usize = 1024 * 1024;

/// Returns how much to extend a timeout for sending `bytes` bytes to a manager that does not acknowledge its progress.
pub(super) fn extra_timeout_for_size(bytes: usize) -> Duration {
    Duration::from_secs((bytes / BYTES_A_SECOND_MIN) as u64)
}

/// Awaits `call`, and returns `None` after `silence_max` without progress. `moved` returns the time of the last
/// progress.
pub(super) async fn with_progress_timeout<T>(
    silence_max: Duration,
    moved: impl Fn() -> Option<Instant>,
    call: impl Future<Output = T>,
) -> Option<T> {
    tokio::pin!(call);
    let mut last = Instant::now();
    loop {
        match tokio::time::timeout_at(last + silence_max, &mut call).await {
            Ok(outcome) => return Some(outcome),
            Err(_) => last = moved().filter(|at| *at > last)?,
        }
    }
}

pub(super) async fn send_append_entries(
    mut client: RaftClient<Channel>,
    message: RaftMessage,
    moved: impl Fn() + Send + Sync,
) -> Result<Response<RaftMessage>, Status> {
    match send_chunked(client.clone(), Purpose::AppendEntries, &message, &message.body, moved).await {
        Err(status) if status.code() == Code::Unimplemented => {
            with_timeout(UNCHUNKED_TIMEOUT + extra_timeout_for_size(message.body.len()), client.append_entries(message))
                .await
        }
        carried => carried,
    }
}

pub(super) async fn forward_proposal(
    mut client: RaftClient<Channel>,
    message: RaftMessage,
) -> Result<Response<RaftMessage>, Status> {
    if message.body.len() <= UNCHUNKED_BYTES_MAX {
        return with_timeout(FORWARD_TIMEOUT, client.propose(message)).await;
    }
    match send_chunked(client.clone(), Purpose::Propose, &message, &message.body, || ()).await {
        Err(status) if status.code() == Code::Unimplemented => {
            with_timeout(UNCHUNKED_TIMEOUT + extra_timeout_for_size(message.body.len()), client.propose(message)).await
        }
        carried => carried,
    }
}

/// Sends a snapshot. The body of `message` is the header, and `data` is the snapshot itself.
pub(super) async fn send_install_snapshot(
    mut client: RaftClient<Channel>,
    message: RaftMessage,
    data: Vec<u8>,
    moved: impl Fn() + Send + Sync,
) -> Result<Response<RaftMessage>, Status> {
    match send_chunked(client.clone(), Purpose::InstallSnapshot, &message, &data, moved).await {
        Err(status) if status.code() == Code::Unimplemented => {
            let limit = UNCHUNKED_TIMEOUT + extra_timeout_for_size(data.len());
            with_timeout(limit, client.install_snapshot(legacy_snapshot_chunks(message.body, data))).await
        }
        carried => carried,
    }
}

async fn with_timeout<T>(limit: Duration, call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let response = tokio::time::timeout(limit, call).await;
    response.unwrap_or_else(|_| Err(Status::deadline_exceeded("no response in time")))
}

/// Sends `message` with `data` as its payload, in chunks. For a snapshot, the message's own body is also sent, as the
/// snapshot's header.
async fn send_chunked(
    mut client: RaftClient<Channel>,
    purpose: Purpose,
    message: &RaftMessage,
    data: &[u8],
    moved: impl Fn() + Send + Sync,
) -> Result<Response<RaftMessage>, Status> {
    let body = if purpose == Purpose::InstallSnapshot { message.body.clone() } else { Vec::new() };
    let head = RaftMessage { body, cut_off: message.cut_off.clone(), ..*message };
    let mut size = AdaptiveChunkSize::default();
    let (first, mut rest) = data.split_at(size.bytes().min(data.len()));
    let mut sent_at = Instant::now();
    let (parts, receiver) = mpsc::channel(1);
    let part = CarriedPart { purpose: purpose.into(), head: Some(head), data: first.to_vec() };
    parts.send(part).await.map_err(|_| stream_closed_status())?;
    let receiver = ReceiverStream::new(receiver);
    let call = async {
        match purpose {
            Purpose::Propose => client.carry_write(receiver).await,
            Purpose::AppendEntries | Purpose::InstallSnapshot => client.carry(receiver).await,
        }
    };
    let mut responses = with_timeout(CHUNK_TIMEOUT, call).await?.into_inner();
    loop {
        // Each chunk is acknowledged.
        with_timeout(CHUNK_TIMEOUT, responses.message()).await?.ok_or_else(stream_closed_status)?;
        size.record_transfer_time(sent_at.elapsed());
        moved();
        if rest.is_empty() {
            break;
        }
        let (next, left) = rest.split_at(size.bytes().min(rest.len()));
        rest = left;
        sent_at = Instant::now();
        if parts.send(CarriedPart { data: next.to_vec(), ..CarriedPart::default() }).await.is_err() {
            return Err(responses.message().await.err().unwrap_or_else(stream_closed_status));
        }
    }
    drop(parts);
    let last = with_timeout(RESPONSE_TIMEOUT, responses.message()).await?.ok_or_else(stream_closed_status)?;
    last.answer.map(Response::new).ok_or_else(stream_closed_status)
}

fn stream_closed_status() -> Status {
    Status::unavailable("the other manager stopped listening")
}

/// Splits a snapshot into the stream that older managers accept.
fn legacy_snapshot_chunks(
    header: Vec<u8>,
    data: Vec<u8>,
) -> impl futures_util::Stream<Item = SnapshotChunk> + Send + 'static {
    let first = SnapshotChunk { header, data: Vec::new() };
    let starts = (0..data.len()).step_by(CHUNK_BYTES);
    let rest = starts.map(move |start| {
        let end = data.len().min(start + CHUNK_BYTES);
        SnapshotChunk { header: Vec::new(), data: data[start..end].to_vec() }
    });
    tokio_stream::iter(std::iter::once(first).chain(rest))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[tokio::test]
    async fn a_limit_counts_from_what_moved_last() {
        const MAX: Duration = Duration::from_millis(100);
        let begin = Instant::now();
        let asked = Cell::new(0);
        // Progress is made three times, each before the timeout.
        let moved = || {
            asked.set(asked.get() + 1);
            Some(begin + Duration::from_millis(90) * asked.get().min(3))
        };
        assert!(with_progress_timeout(MAX, moved, std::future::pending::<()>()).await.is_none());
        assert!(begin.elapsed() >= Duration::from_millis(370));
        assert!(with_progress_timeout(MAX, || None, async {}).await.is_some());
    }
}
