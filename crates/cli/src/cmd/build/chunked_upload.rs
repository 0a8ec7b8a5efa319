//! Uploads only the parts of a build context that the daemon does not have from the last build.
//!
//! The tar stream is cut by content-defined chunking (FastCDC), and not at fixed offsets. A file that grows then
//! changes only the chunks around it. The frames are described in the engine's `build::context_cache`.

use crate::client::{RequestPayload, build_query_string};
use crate::{Client, CommandResult};
use bytes::Bytes;
use fastcdc::v2020::FastCDC;
use sha2::{Digest, Sha256};
use std::collections::HashSet;
use std::io;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio_util::io::StreamReader;

/// The query parameter that names a cached context.
pub(super) const CACHE_PARAMETER: &str = "contextcache";
const CHUNK_BYTES_MIN: usize = 16 << 10;
const CHUNK_BYTES_AVERAGE: usize = 64 << 10;
const CHUNK_BYTES_MAX: usize = 256 << 10;
/// A digest and a length of zeros.
const END_FRAME: [u8; 36] = [0; 36];

/// Returns the body that uploads `tar` as the cached context `name`.
pub(super) async fn leave_out_cached_chunks(
    client: &Client,
    name: &str,
    tar: Box<dyn AsyncRead + Send + Sync + Unpin>,
) -> CommandResult<RequestPayload> {
    let path = format!("/skep/build/chunks{}", build_query_string(&[(CACHE_PARAMETER, name)]));
    let reader = Box::new(encode_frames(tar, client.get_decoded(&path).await?));
    Ok(RequestPayload::Stream { reader, content_type: "application/octet-stream" })
}

/// Encodes `tar` as frames. `cached` has the hexadecimal digests of the chunks whose bytes are left out.
fn encode_frames(
    tar: impl AsyncRead + Send + Sync + Unpin,
    cached: HashSet<String>,
) -> impl AsyncRead + Send + Sync + Unpin {
    let next_frame = |state: Option<(_, Vec<u8>, HashSet<String>)>| async move {
        let Some((mut tar, mut buffer, cached)) = state else { return io::Result::Ok(None) };
        let room = CHUNK_BYTES_MAX - buffer.len();
        AsyncReadExt::take(&mut tar, room as u64).read_to_end(&mut buffer).await?;
        if buffer.is_empty() {
            return Ok(Some((Bytes::from_static(&END_FRAME), None)));
        }
        let (_, length) =
            FastCDC::new(&buffer, CHUNK_BYTES_MIN, CHUNK_BYTES_AVERAGE, CHUNK_BYTES_MAX).cut(0, buffer.len());
        let rest = buffer.split_off(length);
        let digest = Sha256::digest(&buffer);
        let sent = if cached.contains(&hex::encode(digest)) { &[][..] } else { &buffer };
        let frame = [&digest[..], &(sent.len() as u32).to_be_bytes(), sent].concat();
        Ok(Some((Bytes::from(frame), Some((tar, rest, cached)))))
    };
    StreamReader::new(Box::pin(futures_util::stream::try_unfold(Some((tar, Vec::new(), cached)), next_frame)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the digests of the frames of an upload, and the bytes that it sends.
    async fn upload(tar: &[u8], cached: HashSet<String>) -> (HashSet<String>, Vec<u8>) {
        let mut frames = Vec::new();
        encode_frames(tar, cached).read_to_end(&mut frames).await.unwrap();
        let mut rest = frames.strip_suffix(&END_FRAME).unwrap();
        let mut found = (HashSet::new(), Vec::new());
        while let Some((header, after)) = rest.split_at_checked(END_FRAME.len()) {
            let (sent, after) = after.split_at(u32::from_be_bytes(header[32..].try_into().unwrap()) as usize);
            found.0.insert(hex::encode(&header[..32]));
            found.1.extend(sent);
            rest = after;
        }
        found
    }

    #[tokio::test]
    async fn an_insertion_is_sent_without_the_rest_of_the_context() {
        let mut tar: Vec<u8> = (0..100_000_u32).flat_map(|number| Sha256::digest(number.to_be_bytes())).collect();
        let (cached, sent) = upload(&tar, HashSet::new()).await;
        assert!(sent == tar);
        assert!(upload(&tar, cached.clone()).await.1.is_empty());
        tar.splice(500_000..500_000, *b"one more line");
        let (_, sent) = upload(&tar, cached).await;
        assert!((1..CHUNK_BYTES_MAX).contains(&sent.len()), "{} bytes", sent.len());
    }
}
