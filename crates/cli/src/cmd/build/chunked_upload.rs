//! Uploads only the parts of a build context that the daemon does not have from the last build.
//!
//! The tar stream is cut where a rolling hash of its content says so, and not at fixed offsets. A file that grows then
//! changes only the chunks around it. The frames are described in the engine's `build::context_cache`.

use crate::client::{RequestPayload, build_query_string};
use crate::{Client, CommandResult};
use bytes::Bytes;
use sha2::{Digest, Sha256};
use std::collections::HashSet;
use std::io;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio_util::io::StreamReader;

/// The query parameter that names a cached context.
pub(super) const CACHE_PARAMETER: &str = "contextcache";
const CHUNK_BYTES_MIN: usize = 32 << 10;
const CHUNK_BYTES_MAX: usize = 256 << 10;
/// A chunk ends where this many top bits of the hash are zero, which is every 32 KiB on average.
const BOUNDARY_BITS: u32 = 15;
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
        let rest = buffer.split_off(first_chunk_length(&buffer));
        let digest = Sha256::digest(&buffer);
        let sent = if cached.contains(&hex::encode(digest)) { &[][..] } else { &buffer };
        let frame = [&digest[..], &(sent.len() as u32).to_be_bytes(), sent].concat();
        Ok(Some((Bytes::from(frame), Some((tar, rest, cached)))))
    };
    StreamReader::new(Box::pin(futures_util::stream::try_unfold(Some((tar, Vec::new(), cached)), next_frame)))
}

/// Finds the end of the first chunk with a gear hash, in which each byte is shifted out after 64 more.
fn first_chunk_length(bytes: &[u8]) -> usize {
    let mut hash: u64 = 0;
    for (index, byte) in bytes.iter().enumerate().skip(CHUNK_BYTES_MIN) {
        // Any function will do that spreads a byte over all bits.
        let spread = (u64::from(*byte) + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        hash = (hash << 1).wrapping_add((spread ^ (spread >> 29)).wrapping_mul(0xbf58_476d_1ce4_e5b9));
        if hash.leading_zeros() >= BOUNDARY_BITS {
            return index + 1;
        }
    }
    bytes.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the digests of the frames of an upload, and the bytes that it carries.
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
