//! The HTTP/1 server settings for API connections, both from clients and from other nodes.

use hyper::server::conn::http1;
use hyper_util::rt::TokioTimer;
use std::time::Duration;

/// Timeout for a client to send its request line and headers.
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of the request line plus headers. It is large because credentials are sent in headers.
const HEADER_BYTES_MAX: usize = 256 << 10;

/// Returns the hyper connection builder, configured with the HTTP/1 settings for all API connections.
pub(crate) fn http1_connection_builder() -> http1::Builder {
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new());
    builder.header_read_timeout(HEADER_TIMEOUT);
    builder.max_buf_size(HEADER_BYTES_MAX);
    // Treat a client's close as a disconnect, so that even an idle stream ends.
    builder.half_close(false);
    builder
}
