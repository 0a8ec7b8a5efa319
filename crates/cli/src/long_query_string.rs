//! Sends requests whose URL exceeds the HTTP library's 64 kB limit, which long build arguments can cause. The library
//! is given a short placeholder as the query string, and a wrapper around the connection replaces it with the real one.

use std::borrow::Cow;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

const URL_BYTES_MAX: usize = 60_000;
const QUERY_PLACEHOLDER: &str = "put-in-later";

/// If a URL is too long, replaces its query string with a placeholder. Returns the URL and the removed query.
pub(crate) fn split_long_query(address: &str) -> (Cow<'_, str>, Option<String>) {
    match address.split_once('?') {
        Some((path, query)) if address.len() > URL_BYTES_MAX => {
            (format!("{path}?{QUERY_PLACEHOLDER}").into(), Some(query.to_owned()))
        }
        _ => (address.into(), None),
    }
}

/// A connection wrapper that substitutes the real query string into the first write, which starts with the request
/// line.
pub(crate) struct QueryRewritingConnection<T> {
    inner: T,
    query: Option<String>,
    /// The rewritten first write, while it is being sent. The tuple holds the bytes with the real query string
    /// inserted, how many of them have been sent, and the length of the buffer that the caller originally passed.
    first: Option<(Vec<u8>, usize, usize)>,
}

impl<T> QueryRewritingConnection<T> {
    pub(crate) fn new(inner: T, query: Option<String>) -> Self {
        Self { inner, query, first: None }
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for QueryRewritingConnection<T> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let Self { inner, query, first } = &mut *self;
        if let Some(query) = query.take() {
            let mark = bytes.windows(QUERY_PLACEHOLDER.len()).position(|found| found == QUERY_PLACEHOLDER.as_bytes());
            let mark = mark.ok_or_else(|| io::Error::other("the HTTP request line is incomplete"))?;
            let whole = [&bytes[..mark], query.as_bytes(), &bytes[mark + QUERY_PLACEHOLDER.len()..]].concat();
            *first = Some((whole, 0, bytes.len()));
        }
        let Some((whole, sent, length)) = first else { return Pin::new(inner).poll_write(context, bytes) };
        while *sent < whole.len() {
            match ready!(Pin::new(&mut *inner).poll_write(context, &whole[*sent..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => *sent += count,
            }
        }
        let length = *length;
        *first = None;
        Poll::Ready(Ok(length))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.query.is_none() && self.first.is_none() {
            return Pin::new(&mut self.inner).poll_write_vectored(context, pieces);
        }
        let first = pieces.iter().find(|piece| !piece.is_empty());
        self.poll_write(context, first.map_or(&[], |piece| piece))
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(context)
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for QueryRewritingConnection<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_read(context, buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    #[tokio::test]
    async fn the_whole_query_goes_out() {
        let long = format!("/build?a={}", "x".repeat(100_000));
        let (address, query) = split_long_query(&long);
        // A small buffer, to force many partial writes.
        let (ours, mut theirs) = tokio::io::duplex(1000);
        let mut connection = QueryRewritingConnection::new(ours, query);
        let request = format!("POST {address} HTTP/1.1\r\n\r\n");
        let write = async {
            connection.write_all(request.as_bytes()).await.unwrap();
            connection.write_all(b"body").await.unwrap();
            drop(connection);
        };
        let mut found = String::new();
        let (read, ()) = tokio::join!(theirs.read_to_string(&mut found), write);
        read.unwrap();
        assert_eq!(found, format!("POST {long} HTTP/1.1\r\n\r\nbody"));
        assert_eq!(split_long_query("/build?a=b"), ("/build?a=b".into(), None));
    }
}
