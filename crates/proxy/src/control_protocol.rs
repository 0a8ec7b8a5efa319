//! The control protocol on the proxy's Unix socket, in MessagePack with a four-byte length prefix.
//!
//! The node's agent sends a `ProxyTable` whenever the routes change, and a table without routes shuts the proxy down.
//! The proxy sends a `ProxyStatus` whenever its status changes.

use serde::Serialize;
use serde::de::DeserializeOwned;
use skep_framing::{read_frame, write_frame};
use std::io;
use tokio::io::{AsyncRead, AsyncWrite};

/// Maximum message size, enough for thousands of hosts with their certificates.
const MESSAGE_BYTES_MAX: u64 = 128 << 20;

/// Writes one length-prefixed message.
///
/// # Errors
/// The peer has disconnected.
pub async fn write_message(to: &mut (impl AsyncWrite + Unpin), message: &(impl Serialize + Sync)) -> io::Result<()> {
    let bytes = rmp_serde::to_vec_named(message).map_err(io::Error::other)?;
    write_frame(to, &bytes).await
}

/// Reads one length-prefixed message.
///
/// # Errors
/// The peer has disconnected, or the message is malformed.
pub async fn read_message<T: DeserializeOwned>(from: &mut (impl AsyncRead + Unpin)) -> io::Result<T> {
    let bytes = read_frame(from, MESSAGE_BYTES_MAX).await?;
    skep_model::stored::decode_msgpack(&bytes).map_err(io::Error::other)
}
