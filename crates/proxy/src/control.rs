//! The conversation on the proxy's unix socket. The agent sends a `ProxyTable` whenever it changes; one without
//! sites retires the proxy. The proxy sends a `ProxyStatus` whenever that changes. Each is MessagePack behind four
//! bytes of length.

use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// Thousands of hosts with their certificates.
const MESSAGE_BYTES_MAX: u32 = 128 << 20;

/// # Errors
/// The other side is gone.
pub async fn write(to: &mut (impl AsyncWrite + Unpin), message: &(impl Serialize + Sync)) -> io::Result<()> {
    let bytes = rmp_serde::to_vec_named(message).map_err(io::Error::other)?;
    to.write_u32(u32::try_from(bytes.len()).map_err(io::Error::other)?).await?;
    to.write_all(&bytes).await
}

/// # Errors
/// The other side is gone, or its message malformed.
pub async fn read<T: DeserializeOwned>(from: &mut (impl AsyncRead + Unpin)) -> io::Result<T> {
    let length = from.read_u32().await?;
    if length > MESSAGE_BYTES_MAX {
        return Err(io::Error::other(format!("a message has more than {MESSAGE_BYTES_MAX} bytes")));
    }
    let mut bytes = vec![0; length as usize];
    from.read_exact(&mut bytes).await?;
    skep_model::stored::from_bytes(&bytes).map_err(io::Error::other)
}
