//! Blocking reads and writes on an async stream, with an idle timeout.

use std::io::{self, Read, Write};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

/// How long a read or write waits for the peer to send or accept a byte before it fails.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Adapts an async stream for blocking code. Each call fails after `idle_timeout`, or when `cancel` fires.
pub struct BlockingTimeoutStream<S> {
    stream: S,
    runtime: Handle,
    pub idle_timeout: Duration,
    pub cancel: CancellationToken,
}

impl<S> BlockingTimeoutStream<S> {
    pub fn new(stream: S) -> Self {
        Self { stream, runtime: Handle::current(), idle_timeout: IDLE_TIMEOUT, cancel: CancellationToken::new() }
    }

    fn block_on_with_timeout<'a, T, F: Future<Output = io::Result<T>>>(
        &'a mut self,
        call: impl FnOnce(&'a mut S) -> F,
    ) -> io::Result<T> {
        let limit = self.idle_timeout;
        let cancel = &self.cancel;
        let call = call(&mut self.stream);
        self.runtime.block_on(async {
            match cancel.run_until_cancelled(tokio::time::timeout(limit, call)).await {
                Some(Ok(done)) => done,
                Some(Err(_)) => Err(io::Error::other(format!("the peer was idle for {} s", limit.as_secs()))),
                None => Err(io::Error::other("the transfer was aborted")),
            }
        })
    }
}

impl<S: AsyncRead + Unpin> Read for BlockingTimeoutStream<S> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.block_on_with_timeout(|stream| stream.read(buffer))
    }
}

impl<S: AsyncWrite + Unpin> Write for BlockingTimeoutStream<S> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.block_on_with_timeout(|stream| stream.write(data))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.block_on_with_timeout(|stream| stream.flush())
    }
}
