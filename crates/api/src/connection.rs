//! HTTP/1 settings for connections from listeners and from tunnels between nodes.

use hyper::server::conn::http1;
use hyper_util::rt::TokioTimer;
use std::time::Duration;

/// A client that sends its request line and headers slower than this is dropped.
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// Request line and headers together; credentials travel in headers.
const HEADER_BYTES_MAX: usize = 256 << 10;

/// Returns the settings with which every connection is served.
pub(crate) fn connection_builder() -> http1::Builder {
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new());
    builder.header_read_timeout(HEADER_TIMEOUT);
    builder.max_buf_size(HEADER_BYTES_MAX);
    // A client that closes has given up: its stream must end even if nothing happens on it.
    builder.half_close(false);
    builder
}
