//! The framing of all messages to and from the lease process: JSON after a four-byte length.

use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

const MESSAGE_BYTES_MAX: u32 = 1 << 20;

pub(crate) async fn write_message(
    to: &mut (impl AsyncWrite + Unpin),
    message: &(impl Serialize + Sync),
) -> io::Result<()> {
    let json = serde_json::to_vec(message)?;
    let length = u32::try_from(json.len()).map_err(io::Error::other)?;
    to.write_all(&[&length.to_be_bytes(), json.as_slice()].concat()).await?;
    to.flush().await
}

pub(crate) async fn read_message<T: DeserializeOwned>(from: &mut (impl AsyncRead + Unpin)) -> io::Result<T> {
    let length = from.read_u32().await?;
    if length > MESSAGE_BYTES_MAX {
        return Err(io::Error::other(format!("a message has more than {MESSAGE_BYTES_MAX} bytes")));
    }
    let mut json = vec![0; length as usize];
    from.read_exact(&mut json).await?;
    // The parser's error could quote a private key.
    serde_json::from_slice(&json).map_err(|_| io::Error::other("a message is malformed"))
}
