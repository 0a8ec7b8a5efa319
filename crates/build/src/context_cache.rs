//! Keeps the last upload of a named build context in chunks, so that a client need only send the chunks that changed.
//!
//! An upload is a series of frames, one for each chunk of the context's tar stream. A frame has the chunk's SHA-256
//! digest, its length as 32 big-endian bits, and its bytes. The length 0 stands for the cached chunk with that digest,
//! and a header of zeros ends the upload.
//!
//! The chunks are files in a cache mount, so they are listed and pruned with the rest of the build cache. They are not
//! synced, because each is verified when it is read.

use super::cache_mounts::{CacheMount, CacheMountSpec};
use super::image_builder::ImageBuilder;
use super::parse::CacheSharing;
use bytes::Bytes;
use sha2::{Digest, Sha256};
use skep_fs::dedicated_thread;
use skep_model::Result;
use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::path::Path;
use tokio::io::AsyncRead;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::io::{StreamReader, SyncIoBridge};

const DIGEST_BYTES: usize = 32;
const CHUNK_BYTES_MAX: usize = 1 << 20;
/// Maximum number of chunks that are kept of one context. Clients make chunks of about 64 KiB, so this is about 2 GiB.
const CACHED_CHUNKS_MAX: usize = 32_768;
/// Maximum number of chunks that wait to be unpacked.
const QUEUED_CHUNKS_MAX: usize = 8;

impl ImageBuilder {
    /// Lists the hexadecimal digests of the cached chunks of the context `name`.
    ///
    /// # Errors
    /// The cache cannot be created or read.
    pub async fn list_context_chunks(&self, name: &str) -> Result<Vec<String>> {
        let cache = self.acquire_context_cache(name).await?;
        dedicated_thread::spawn_and_wait("build-context", move || Ok(list_chunks(cache.path())?)).await
    }

    /// Returns the tar stream that the frames in `upload` describe, and caches it as the context `name`. Reading fails
    /// if the upload is malformed or incomplete, or refers to a chunk that is not cached.
    ///
    /// # Errors
    /// The cache cannot be created.
    pub async fn assemble_context(
        &self,
        name: &str,
        upload: impl AsyncRead + Send + Unpin + 'static,
    ) -> Result<Box<dyn AsyncRead + Send + Unpin>> {
        let cache = self.acquire_context_cache(name).await?;
        let (chunks, received) = mpsc::channel(QUEUED_CHUNKS_MAX);
        let upload = SyncIoBridge::new(upload);
        let assemble = move || {
            // A send fails once the build has stopped reading. The rest of the upload still belongs in the cache.
            let emit = |chunk| drop(chunks.blocking_send(Ok(Bytes::from(chunk))));
            if let Err(error) = assemble_chunks(upload, cache.path(), emit) {
                drop(chunks.blocking_send(Err(error)));
            }
        };
        drop(dedicated_thread::spawn("build-context", assemble)?);
        Ok(Box::new(StreamReader::new(ReceiverStream::new(received))))
    }

    async fn acquire_context_cache(&self, name: &str) -> Result<CacheMount> {
        let id = format!("skep build context {name}");
        let target = "of an uploaded context".to_owned();
        let spec = CacheMountSpec { id, target, sharing: CacheSharing::Shared, mode: 0o700, uid: 0, gid: 0 };
        Ok(self.cache_mounts().acquire(spec, None).await?)
    }
}

fn list_chunks(directory: &Path) -> io::Result<Vec<String>> {
    let names = std::fs::read_dir(directory)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
    names.collect()
}

/// Passes each chunk of `upload` to `emit`. Afterwards `directory` has the chunks of this upload and no others.
fn assemble_chunks(mut upload: impl Read, directory: &Path, mut emit: impl FnMut(Vec<u8>)) -> io::Result<()> {
    let mut kept = BTreeSet::new();
    while let Some((name, sent)) = read_frame(&mut upload)? {
        let is_kept = kept.len() < CACHED_CHUNKS_MAX;
        let chunk = if sent.is_empty() {
            let Some(cached) = read_cached_chunk(directory, &name) else {
                // Other chunks may be damaged too, so the next upload must be complete.
                remove_chunks_except(directory, &BTreeSet::new());
                return Err(io::Error::other("the cached build context was pruned, replaced or damaged: build again"));
            };
            cached
        } else if hex::encode(Sha256::digest(&sent)) != name {
            return Err(io::Error::other("a chunk of the build context does not match its digest"));
        } else {
            if is_kept && let Err(error) = write_chunk(directory, &name, &sent) {
                tracing::debug!(%error, "cannot cache a chunk of a build context, which will be sent again");
            }
            sent
        };
        kept.extend(is_kept.then_some(name));
        emit(chunk);
    }
    remove_chunks_except(directory, &kept);
    Ok(())
}

/// Reads a frame's hexadecimal digest and its bytes. Returns `None` for the frame that ends the upload.
fn read_frame(upload: &mut impl Read) -> io::Result<Option<(String, Vec<u8>)>> {
    let mut digest = [0; DIGEST_BYTES];
    let mut length = [0; 4];
    upload.read_exact(&mut digest)?;
    upload.read_exact(&mut length)?;
    let length = u32::from_be_bytes(length) as usize;
    if length > CHUNK_BYTES_MAX {
        return Err(io::Error::other(format!("a chunk of the build context has more than {CHUNK_BYTES_MAX} bytes")));
    }
    let mut bytes = vec![0; length];
    upload.read_exact(&mut bytes)?;
    Ok((digest != [0; DIGEST_BYTES]).then(|| (hex::encode(digest), bytes)))
}

/// Returns `None` if the chunk is missing or does not match its digest `name`.
fn read_cached_chunk(directory: &Path, name: &str) -> Option<Vec<u8>> {
    let path = directory.join(name);
    // A build step can mount the cache and leave anything there.
    path.symlink_metadata().ok().filter(|file| file.is_file() && file.len() <= CHUNK_BYTES_MAX as u64)?;
    std::fs::read(path).ok().filter(|chunk| hex::encode(Sha256::digest(chunk)) == name)
}

fn write_chunk(directory: &Path, name: &str, chunk: &[u8]) -> io::Result<()> {
    let mut file = tempfile::NamedTempFile::new_in(directory)?;
    file.write_all(chunk)?;
    file.persist(directory.join(name)).map(drop).map_err(|error| error.error)
}

fn remove_chunks_except(directory: &Path, kept: &BTreeSet<String>) {
    let remove = |names: Vec<String>| {
        let mut unused = names.iter().filter(|name| !kept.contains(*name));
        unused.try_for_each(|name| std::fs::remove_file(directory.join(name)))
    };
    if let Err(error) = list_chunks(directory).and_then(remove) {
        tracing::warn!(%error, "cannot remove the old chunks of a build context");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Encodes an upload. A chunk that starts with `=` is only referred to.
    fn upload(chunks: &[&str]) -> Vec<u8> {
        let frame = |chunk: &&str| {
            let sent = if chunk.starts_with('=') { "" } else { chunk };
            let digest = Sha256::digest(chunk.trim_start_matches('='));
            [&digest[..], &(sent.len() as u32).to_be_bytes(), sent.as_bytes()].concat()
        };
        chunks.iter().flat_map(frame).chain([0; DIGEST_BYTES + 4]).collect()
    }

    fn assemble(upload: &[u8], directory: &Path) -> io::Result<String> {
        let mut whole = Vec::new();
        assemble_chunks(upload, directory, |chunk| whole.extend(chunk))?;
        Ok(String::from_utf8_lossy(&whole).into_owned())
    }

    #[test]
    fn an_upload_may_refer_to_the_chunks_of_the_last_one_only() {
        let cache = tempfile::tempdir().unwrap();
        assert_eq!(assemble(&upload(&["a", "b"]), cache.path()).unwrap(), "ab");
        assert_eq!(assemble(&upload(&["c", "=a"]), cache.path()).unwrap(), "ca");
        assert!(assemble(&upload(&["=b"]), cache.path()).is_err());
    }

    #[test]
    fn a_damaged_chunk_is_never_used_and_empties_the_cache() {
        let cache = tempfile::tempdir().unwrap();
        assemble(&upload(&["a", "b"]), cache.path()).unwrap();
        std::fs::write(cache.path().join(hex::encode(Sha256::digest("a"))), "x").unwrap();
        assert!(assemble(&upload(&["=a"]), cache.path()).is_err());
        assert!(list_chunks(cache.path()).unwrap().is_empty());
    }

    proptest! {
        #[test]
        fn a_truncated_or_altered_upload_is_refused_or_unchanged(at in 0_usize..111, byte: u8) {
            let cache = tempfile::tempdir().unwrap();
            let mut bytes = upload(&["a", "bc"]);
            prop_assert!(assemble(&bytes[..at], cache.path()).is_err());
            bytes[at] = byte;
            if let Ok(whole) = assemble(&bytes, cache.path()) {
                prop_assert_eq!(whole, "abc");
            }
        }
    }
}
