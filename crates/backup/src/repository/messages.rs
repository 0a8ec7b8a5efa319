//! The messages of a job. The manager sends the job, the node sends any number of requests for files and at last its
//! result, and the manager replies to the requests in their order.
//!
//! A message has two frames: JSON, and a file's content.

use super::JobReport;
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use skep_framing::{read_frame, write_frame};
use skep_restic::{FILE_BYTES_MAX, RepositoryError, StoredFile};
use std::io;
use std::ops::Range;
use tokio::io::{AsyncRead, AsyncWrite};

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum NodeMessage {
    Request(FileRequest),
    Done(Result<JobReport, RepositoryError>),
}

/// A call of [`skep_restic::Storage`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum FileRequest {
    List(String),
    Read(String, Range<u64>),
    Write(String),
    Remove(String),
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum FileReply {
    Done,
    Listed(Vec<StoredFile>),
    NotFound(String),
    Failed(String),
}

pub(super) async fn write_message(
    out: &mut (impl AsyncWrite + Unpin),
    message: &impl Serialize,
    content: &[u8],
) -> io::Result<()> {
    write_frame(out, &serde_json::to_vec(message)?).await?;
    write_frame(out, content).await
}

pub(super) async fn read_message<T: DeserializeOwned>(input: &mut (impl AsyncRead + Unpin)) -> io::Result<(T, Bytes)> {
    // The parser's message could quote the password.
    let message = serde_json::from_slice(&read_frame(input, FILE_BYTES_MAX).await?)
        .map_err(|_| io::Error::other("a message is malformed: run the same version of skep on both nodes"))?;
    Ok((message, read_frame(input, FILE_BYTES_MAX).await?.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn a_changed_byte_never_yields_more_content_than_was_sent(position: usize, byte: u8, content: Vec<u8>) {
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            let message = NodeMessage::Request(FileRequest::Read("data/00".into(), 0..100));
            let mut frame = Vec::new();
            runtime.block_on(write_message(&mut frame, &message, &content)).unwrap();
            let position = position % frame.len();
            frame[position] = byte;
            if let Ok((_, read)) = runtime.block_on(read_message::<NodeMessage>(&mut &frame[..])) {
                proptest::prop_assert!(read.len() <= content.len());
            }
        }
    }

    #[tokio::test]
    async fn a_frame_is_read_whole_or_not_at_all() {
        let mut frame = Vec::new();
        write_message(&mut frame, &"message", b"content").await.unwrap();
        assert_eq!(read_message(&mut &frame[..]).await.unwrap(), ("message".to_owned(), "content".into()));
        for length in 0..frame.len() {
            assert!(read_message::<String>(&mut &frame[..length]).await.is_err());
        }
        assert!(!read_message::<u8>(&mut &frame[..]).await.unwrap_err().to_string().contains("\"message\""));
        assert!(read_message::<String>(&mut &[0xff; 4][..]).await.unwrap_err().to_string().contains("has more than"));
    }
}
