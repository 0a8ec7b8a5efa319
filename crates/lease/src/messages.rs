//! The framing of all messages to and from the lease process: JSON after a four-byte length.

use serde::Serialize;
use serde::de::DeserializeOwned;
use skep_framing::{read_frame, write_frame};
use std::io;
use tokio::io::{AsyncRead, AsyncWrite};

const MESSAGE_BYTES_MAX: u64 = 1 << 20;

pub(crate) async fn write_message(
    to: &mut (impl AsyncWrite + Unpin),
    message: &(impl Serialize + Sync),
) -> io::Result<()> {
    write_frame(to, &serde_json::to_vec(message)?).await
}

pub(crate) async fn read_message<T: DeserializeOwned>(from: &mut (impl AsyncRead + Unpin)) -> io::Result<T> {
    let json = read_frame(from, MESSAGE_BYTES_MAX).await?;
    // The parser's error could quote a private key.
    serde_json::from_slice(&json).map_err(|_| io::Error::other("a message is malformed"))
}
