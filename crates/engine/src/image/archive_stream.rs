//! Streams a tar archive from the thread that packs it.

use crate::image::{ImageError, ImageResult};
use crate::own_thread;
use skep_model::Result;
use std::fs::File;
use std::io::{BufWriter, Write};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, ReadBuf};
use tokio::net::unix::pipe;

/// A tar archive as it is made.
pub type ArchiveStream = Box<dyn AsyncRead + Send + Unpin>;

/// Writes as much at once as a pipe holds, so that a reader wakes rarely.
type ArchiveWriter = BufWriter<File>;

const PIECE_BYTES: usize = 64 * 1024;

/// Runs `produce` on a thread of its own; what it writes can be read from the result.
pub(crate) fn stream(
    produce: impl FnOnce(ArchiveWriter) -> ImageResult<ArchiveWriter> + Send + 'static,
) -> Result<ArchiveStream> {
    let (sender, receiver) = pipe::pipe()?;
    let writer = File::from(sender.into_blocking_fd()?);
    // Its end stays open until it is known how the work came out.
    let end = writer.try_clone()?;
    let failure = Arc::new(OnceLock::new());
    let told = Arc::clone(&failure);
    own_thread::start("archive", move || {
        let produced = produce(BufWriter::with_capacity(PIECE_BYTES, writer));
        let written = produced.and_then(|mut writer| writer.flush().map_err(ImageError::io("writing an archive")));
        if let Err(error) = written {
            // Also when the reader went away: nobody is told then.
            let _ = told.set(error.to_string());
        }
        drop(end);
    })?;
    Ok(Box::new(Archive { receiver, failure }))
}

/// An archive as it is made. One that is not whole ends with an error, so that nobody takes it for a whole one.
struct Archive {
    receiver: pipe::Receiver,
    failure: Arc<OnceLock<String>>,
}

impl AsyncRead for Archive {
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
                tracing::warn!(error = failure, "an archive is not whole");
                Poll::Ready(Err(std::io::Error::other(failure.clone())))
            }
            None => Poll::Ready(Ok(())),
        }
    }
}
