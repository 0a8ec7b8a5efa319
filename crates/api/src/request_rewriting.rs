//! Rewrites requests that Docker accepts but hyper does not, before hyper reads them.
//!
//! * **Long URLs** (over 64 kB), from build arguments or lists of hundreds of images. The query string is removed and
//!   passed to the handler as a request extension.
//! * **Unescaped URLs**, as typed by hand with quotation marks or non-ASCII characters. They are percent-encoded.
//! * **Hijacking without an upgrade request.** `attach` and `exec` take over the connection even if the client did not
//!   ask for an upgrade. The upgrade headers are added to the request, and the upgrade is hidden in the response.

use http::Request;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Request lines longer than this many bytes are too long for hyper, so their query string is taken out and passed to
/// the handler separately.
const LINE_BYTES: usize = 60_000;
/// Docker's limit for a request line. Longer lines are passed to hyper, which rejects them.
const LINE_BYTES_MAX: usize = 1 << 20;
/// Size threshold for a request whose first chunk contains no newline. A chunk of at least this many bytes is buffered,
/// because it could be the start of an oversized request line. A shorter one is passed on unchanged, on the assumption
/// that someone is typing the request by hand.
const TYPED_CHUNK_BYTES_MAX: usize = 1024;
/// The headers with which a client asks to hijack the connection.
const UPGRADE: &[u8; 35] = b"Connection: Upgrade\r\nUpgrade: tcp\r\n";
const READ_BYTES: usize = 64 << 10;
/// The placeholder in the URL for a query string that was removed because it is too long for hyper.
const QUERY_PLACEHOLDER: &str = "taken-out";

/// Request extension that holds a query string too long for hyper, which was replaced by a placeholder in the URL.
#[derive(Debug, Clone)]
pub(crate) struct OversizedQueryString(pub(crate) Arc<str>);

/// Holds a query string that was taken out of a request because it is too long for hyper, until hyper has parsed the
/// rest of the request.
#[derive(Debug, Clone, Default)]
pub(crate) struct RemovedQueryStringSlot(Arc<Mutex<Option<String>>>);

impl RemovedQueryStringSlot {
    /// If this holder contains a query string that was removed from the request for being too long, attaches that
    /// string to the parsed `request` as an [`OversizedQueryString`] extension.
    pub(crate) fn attach_query_to_request<B>(&self, mut request: Request<B>) -> Request<B> {
        if request.uri().query() == Some(QUERY_PLACEHOLDER)
            && let Some(query) = self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
        {
            request.extensions_mut().insert(OversizedQueryString(query.into()));
        }
        request
    }

    /// Percent-encodes the URL in a raw request. If the request line is too long for hyper, also stores the query
    /// string in `self` and leaves a short placeholder in its place.
    fn escape_and_shorten_url(&self, request: Vec<u8>) -> Vec<u8> {
        let request = percent_encode_target(request);
        let line = request.split(|byte| *byte == b'\n').next().unwrap_or_default();
        let target = line.iter().position(|byte| *byte == b'?').map(|mark| mark + 1);
        let Some(from) = target.filter(|_| line.len() > LINE_BYTES) else { return request };
        let Some(length) = line[from..].iter().position(|byte| *byte == b' ') else { return request };
        let Ok(query) = std::str::from_utf8(&line[from..from + length]) else { return request };
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(query.to_owned());
        [&request[..from], QUERY_PLACEHOLDER.as_bytes(), &request[from + length..]].concat()
    }
}

/// Wraps a client connection to rewrite request lines and headers that Docker accepts but hyper does not.
///
/// Rewriting stops after the first request with a body, because the start of the next request is then unknown. That
/// suffices in practice, since clients send at most a version check before a request with a long URL.
pub(crate) struct RequestHeadRewriter<S> {
    inner: S,
    state: RequestHeadParseState,
    taken: RemovedQueryStringSlot,
    rewrite: Http101To200RewriteState,
}

/// Whether and how the next HTTP response is rewritten.
///
/// If a client sends an attach or exec start request without `Upgrade` headers, skep inserts them. The resulting `101`
/// response must then be turned into the `200` that the client expects.
#[derive(Debug, PartialEq, Eq)]
enum Http101To200RewriteState {
    AsItIs,
    /// Turn a 101 response into a 200, because the client did not ask for an upgrade.
    WithoutUpgrade,
    /// A rewritten response is being sent to the client. Holds the bytes not yet sent.
    Rest(Vec<u8>),
}

enum RequestHeadParseState {
    /// The next byte starts a new request.
    Start,
    /// Buffering a request line that needs rewriting.
    Line(Vec<u8>),
    /// The buffered request is being passed to hyper. Holds its bytes and the offset of the first one that hyper has
    /// not read yet.
    Rest(Vec<u8>, usize),
    Passing,
}

impl<S> RequestHeadRewriter<S> {
    pub(crate) fn new(inner: S, taken: RemovedQueryStringSlot) -> Self {
        Self { inner, state: RequestHeadParseState::Start, taken, rewrite: Http101To200RewriteState::AsItIs }
    }
}

fn has_header(head: &[u8], name: &[u8]) -> bool {
    head.windows(name.len()).any(|found| found.eq_ignore_ascii_case(name))
}

/// Whether a URL byte must be percent-encoded under strict parsing.
fn needs_percent_encoding(byte: u8) -> bool {
    byte >= 0x7f || b"\"<>\\^`{|}".contains(&byte)
}

/// Finds the request target in the first line: between the method and the version.
fn find_request_target(request: &[u8]) -> Option<std::ops::Range<usize>> {
    let line = request.split(|byte| *byte == b'\n').next().unwrap_or_default();
    let from = line.iter().position(|byte| *byte == b' ')? + 1;
    let to = line.iter().rposition(|byte| *byte == b' ')?;
    (from < to).then_some(from..to)
}

/// Percent-encodes the bytes in the request's URL that strict parsing would reject.
fn percent_encode_target(request: Vec<u8>) -> Vec<u8> {
    let Some(address) = find_request_target(&request)
        .filter(|found| request[found.clone()].iter().copied().any(needs_percent_encoding))
    else {
        return request;
    };
    let mut out = request[..address.start].to_vec();
    for byte in &request[address.clone()] {
        if needs_percent_encoding(*byte) { out.extend(format!("%{byte:02X}").bytes()) } else { out.push(*byte) }
    }
    out.extend(&request[address.end..]);
    out
}

/// For an attach or exec start request without an `Upgrade` header, returns the offset at which to insert the upgrade
/// headers.
fn upgrade_header_insert_offset(request: &[u8]) -> Option<usize> {
    let address = &request[find_request_target(request).filter(|_| request.starts_with(b"POST "))?];
    let path = address.split(|byte| *byte == b'?').next().unwrap_or_default();
    let talks = path.ends_with(b"/attach") || (path.ends_with(b"/start") && has_header(path, b"/exec/"));
    let head = request.windows(4).position(|end| end == b"\r\n\r\n")?;
    (talks && !has_header(&request[..head], b"\nupgrade:")).then_some(head + 2)
}

/// Decides from the first bytes of an HTTP request whether it must be buffered in order to be rewritten for hyper.
fn buffering_phase_for_new_request(piece: &[u8]) -> RequestHeadParseState {
    let line = piece.iter().position(|byte| *byte == b'\n');
    let is_typed =
        || find_request_target(piece).is_some_and(|address| piece[address].iter().copied().any(needs_percent_encoding));
    if line.map_or(piece.len() >= TYPED_CHUNK_BYTES_MAX, |length| length > LINE_BYTES || is_typed())
        || upgrade_header_insert_offset(piece).is_some()
    {
        return RequestHeadParseState::Line(piece.to_vec());
    }
    let is_whole = piece.ends_with(b"\r\n\r\n") && (piece.starts_with(b"GET ") || piece.starts_with(b"HEAD "));
    let goes_on = || {
        [&b"\ncontent-length:"[..], b"\ntransfer-encoding:", b"\nupgrade:"]
            .into_iter()
            .any(|name| has_header(piece, name))
    };
    if is_whole && !goes_on() { RequestHeadParseState::Start } else { RequestHeadParseState::Passing }
}

impl<S: AsyncRead + Unpin> AsyncRead for RequestHeadRewriter<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { inner, state, taken, rewrite } = &mut *self;
        loop {
            match state {
                RequestHeadParseState::Passing => return Pin::new(inner).poll_read(context, buffer),
                RequestHeadParseState::Start => {
                    let before = buffer.filled().len();
                    ready!(Pin::new(&mut *inner).poll_read(context, buffer))?;
                    *state = buffering_phase_for_new_request(&buffer.filled()[before..]);
                    if !matches!(state, RequestHeadParseState::Line(_)) {
                        return Poll::Ready(Ok(()));
                    }
                    buffer.set_filled(before);
                }
                RequestHeadParseState::Line(line) if line.contains(&b'\n') || line.len() > LINE_BYTES_MAX => {
                    let mut request = taken.escape_and_shorten_url(std::mem::take(line));
                    if let Some(at) = upgrade_header_insert_offset(&request) {
                        request.splice(at..at, *UPGRADE);
                        *rewrite = Http101To200RewriteState::WithoutUpgrade;
                    }
                    *state = RequestHeadParseState::Rest(request, 0);
                }
                RequestHeadParseState::Line(line) => {
                    let length = line.len();
                    line.resize(length + READ_BYTES, 0);
                    let mut piece = ReadBuf::new(&mut line[length..]);
                    let read = Pin::new(&mut *inner).poll_read(context, &mut piece);
                    let count = piece.filled().len();
                    line.truncate(length + count);
                    ready!(read)?;
                    if count == 0 {
                        *state = RequestHeadParseState::Rest(std::mem::take(line), 0);
                    }
                }
                RequestHeadParseState::Rest(bytes, from) => {
                    let count = buffer.remaining().min(bytes.len() - *from);
                    buffer.put_slice(&bytes[*from..*from + count]);
                    *from += count;
                    if *from == bytes.len() {
                        *state = RequestHeadParseState::Passing;
                    }
                    return Poll::Ready(Ok(()));
                }
            }
        }
    }
}

impl<S: AsyncWrite + Unpin> RequestHeadRewriter<S> {
    /// Writes the remainder of a rewritten response.
    fn poll_write_pending_response(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while let Http101To200RewriteState::Rest(rest) = &mut self.rewrite {
            if rest.is_empty() {
                self.rewrite = Http101To200RewriteState::AsItIs;
                break;
            }
            let count = ready!(Pin::new(&mut self.inner).poll_write(context, rest))?;
            if count == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            rest.drain(..count);
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for RequestHeadRewriter<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.poll_write_pending_response(context))?;
        if self.rewrite == Http101To200RewriteState::WithoutUpgrade && !bytes.is_empty() {
            self.rewrite = Http101To200RewriteState::Rest(rewrite_101_to_200(bytes));
            return Poll::Ready(Ok(bytes.len()));
        }
        Pin::new(&mut self.inner).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.rewrite != Http101To200RewriteState::AsItIs {
            let first = pieces.iter().find(|piece| !piece.is_empty()).map_or(&[][..], |piece| piece);
            return self.poll_write(context, first);
        }
        Pin::new(&mut self.inner).poll_write_vectored(context, pieces)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_write_pending_response(context))?;
        Pin::new(&mut self.inner).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_write_pending_response(context))?;
        Pin::new(&mut self.inner).poll_shutdown(context)
    }
}

/// Rewrites a `101 UPGRADED` response to a `200 OK` whose body lasts until the connection closes.
fn rewrite_101_to_200(response: &[u8]) -> Vec<u8> {
    let Some(rest) = response.strip_prefix(b"HTTP/1.1 101 UPGRADED\r\n") else { return response.to_vec() };
    [b"HTTP/1.1 200 OK\r\n", rest].concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    /// Returns the bytes that hyper would read from these chunks, and the removed query string.
    async fn read(pieces: Vec<Vec<u8>>) -> (Vec<u8>, Option<String>) {
        let (mut client, ours) = tokio::io::duplex(4 << 20);
        let taken = RemovedQueryStringSlot::default();
        let mut ours = RequestHeadRewriter::new(ours, taken.clone());
        let mut found = Vec::new();
        let mut buffer = vec![0; 8192];
        for piece in pieces {
            client.write_all(&piece).await.unwrap();
            // Read each chunk separately, as on a connection that waits for responses.
            while let Ok(read) = tokio::time::timeout(std::time::Duration::ZERO, ours.read(&mut buffer)).await {
                found.extend_from_slice(&buffer[..read.unwrap()]);
            }
        }
        drop(client);
        ours.read_to_end(&mut found).await.unwrap();
        let query = taken.0.lock().unwrap().take();
        (found, query)
    }

    fn line(method: &str, length: usize) -> Vec<u8> {
        format!("{method} /build?a={} HTTP/1.1\r\nHost: x\r\n\r\n", "x".repeat(length)).into_bytes()
    }

    #[tokio::test]
    async fn a_request_head_goes_beside_its_request() {
        let ping = b"HEAD /_ping HTTP/1.1\r\nHost: x\r\n\r\n".to_vec();
        let long = line("POST", 900_000);
        let halves = long.split_at(30_000);
        let (found, query) = read(vec![ping.clone(), halves.0.to_vec(), halves.1.to_vec(), b"body".to_vec()]).await;
        let expect = "POST /build?taken-out HTTP/1.1\r\nHost: x\r\n\r\nbody";
        assert_eq!(String::from_utf8(found).unwrap(), String::from_utf8(ping).unwrap() + expect);
        assert_eq!(query.unwrap().len(), 900_002);
    }

    #[tokio::test]
    async fn typed_addresses_become_strict() {
        let typed = "GET /containers/json?filters={\"status\":[\"ü\"]} HTTP/1.1\r\nHost: \"x\"\r\n\r\n";
        let (found, _) = read(vec![typed.as_bytes().to_vec()]).await;
        let expect = "GET /containers/json?filters=%7B%22status%22:[%22%C3%BC%22]%7D HTTP/1.1\r\nHost: \"x\"\r\n\r\n";
        assert_eq!(String::from_utf8(found).unwrap(), expect);
    }

    #[tokio::test]
    async fn a_conversation_without_an_upgrade_is_one_all_the_same() {
        let (mut client, ours) = tokio::io::duplex(1 << 10);
        let mut ours = RequestHeadRewriter::new(ours, RemovedQueryStringSlot::default());
        client.write_all(b"POST /v1.41/containers/a/attach?stdin=1 HTTP/1.1\r\nHost: x\r\n\r\nhello").await.unwrap();
        let mut buffer = vec![0; 1 << 10];
        let count = ours.read(&mut buffer).await.unwrap();
        let expect = "HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\nhello";
        assert!(String::from_utf8_lossy(&buffer[..count]).ends_with(expect));
        ours.write_all(b"HTTP/1.1 101 UPGRADED\r\nA: b\r\n\r\n").await.unwrap();
        ours.write_all(b"output").await.unwrap();
        drop(ours);
        let mut received = String::new();
        client.read_to_string(&mut received).await.unwrap();
        assert_eq!(received, "HTTP/1.1 200 OK\r\nA: b\r\n\r\noutput");
        // A client that asks for the upgrade gets the upgrade response.
        let asked = b"POST /exec/a/start HTTP/1.1\r\nUpgrade: tcp\r\n\r\n";
        assert!(
            upgrade_header_insert_offset(asked).is_none()
                && upgrade_header_insert_offset(b"POST /containers/a/start HTTP/1.1\r\n\r\n").is_none()
        );
    }

    #[tokio::test]
    async fn all_else_stays_as_it_is() {
        let check = async |pieces: Vec<Vec<u8>>| assert_eq!(read(pieces.clone()).await, (pieces.concat(), None));
        check(vec![line("GET", 10), line("POST", 50_000)]).await;
        check(vec![line("GET", 2 << 20)]).await;
        check(vec![b"G".to_vec(), b"ET / HTTP/1.1\r\n\r\n".to_vec()]).await;
        // Bytes after an upgrade or inside a body are not treated as a request.
        check(vec![b"GET /ws HTTP/1.1\r\nUpgrade: websocket\r\n\r\n".to_vec(), line("GET", 100_000)]).await;
        check(vec![b"POST /load HTTP/1.1\r\nContent-Length: 200000\r\n\r\n".to_vec(), line("GET", 100_000)]).await;
    }
}
