//! Blocking reads and writes on an async stream, with an idle timeout.

use std::io::{self, Read, Write};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

/// How long the peer may go without sending or accepting a byte.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(60);

/// Adapts an async stream for blocking code. Each call fails after `silence_max`, or when `cancel` fires.
pub(crate) struct Patient<S> {
    stream: S,
    runtime: Handle,
    pub(crate) silence_max: Duration,
    pub(crate) cancel: CancellationToken,
}

impl<S> Patient<S> {
    pub(crate) fn new(stream: S) -> Self {
        Self { stream, runtime: Handle::current(), silence_max: SILENCE_MAX, cancel: CancellationToken::new() }
    }

    fn wait<'a, T, F: Future<Output = io::Result<T>>>(
        &'a mut self,
        call: impl FnOnce(&'a mut S) -> F,
    ) -> io::Result<T> {
        let (limit, cancel, call) = (self.silence_max, &self.cancel, call(&mut self.stream));
        self.runtime.block_on(async {
            match cancel.run_until_cancelled(tokio::time::timeout(limit, call)).await {
                Some(Ok(done)) => done,
                Some(Err(_)) => Err(io::Error::other(format!("the other side was silent for {} s", limit.as_secs()))),
                None => Err(io::Error::other("the transfer was given up")),
            }
        })
    }
}

impl<S: AsyncRead + Unpin> Read for Patient<S> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.wait(|stream| stream.read(buffer))
    }
}

impl<S: AsyncWrite + Unpin> Write for Patient<S> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.wait(|stream| stream.write(data))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.wait(|stream| stream.flush())
    }
}
