//! Streams a tar archive from the thread that packs it.

use crate::{ImageError, ImageResult};
use skep_fs::dedicated_thread;
use skep_model::Result;
use std::fs::File;
use std::io::{BufWriter, Write};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, ReadBuf};
use tokio::net::unix::pipe;

/// A tar archive that is streamed while it is being packed.
pub type ArchiveStream = Box<dyn AsyncRead + Send + Unpin>;

/// The write end of the pipe through which a tar archive is streamed. Its buffer is as large as the pipe, so that the
/// reader is woken less often.
type ArchiveWriter = BufWriter<File>;

const CHUNK_BYTES: usize = 64 * 1024;

/// Runs `produce` on a dedicated thread and returns a stream of the bytes it writes.
pub fn stream_archive_from_thread(
    produce: impl FnOnce(ArchiveWriter) -> ImageResult<ArchiveWriter> + Send + 'static,
) -> Result<ArchiveStream> {
    let (sender, receiver) = pipe::pipe()?;
    let writer = File::from(sender.into_blocking_fd()?);
    // Keep the pipe open until the outcome is recorded.
    let end = writer.try_clone()?;
    let failure = Arc::new(OnceLock::new());
    let shared_failure = Arc::clone(&failure);
    dedicated_thread::spawn("archive", move || {
        let produced = produce(BufWriter::with_capacity(CHUNK_BYTES, writer));
        let written =
            produced.and_then(|mut writer| writer.flush().map_err(ImageError::wrap_io_error("writing an archive")));
        if let Err(error) = written {
            // If the reader has gone away, this error is never reported.
            let _ = shared_failure.set(error.to_string());
        }
        drop(end);
    })?;
    Ok(Box::new(ArchivePipeReader { receiver, failure }))
}

/// The read end of a streamed archive. An incomplete archive ends with an error instead of EOF.
struct ArchivePipeReader {
    receiver: pipe::Receiver,
    failure: Arc<OnceLock<String>>,
}

impl AsyncRead for ArchivePipeReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.receiver).poll_read(context, buffer))?;
        let is_end = buffer.filled().len() == before && buffer.remaining() > 0;
        match self.failure.get().filter(|_| is_end) {
            Some(failure) => {
                tracing::warn!(error = failure, "an archive is incomplete");
                Poll::Ready(Err(std::io::Error::other(failure.clone())))
            }
            None => Poll::Ready(Ok(())),
        }
    }
}
