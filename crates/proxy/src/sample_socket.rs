//! The socket on which the daemon reads the proxy's samples of requests, with one query per connection.
//!
//! It is apart from the control socket, where a proxy of 0.4 would take a query for an empty table, and shut down.

use crate::control_protocol::{read_message, write_message};
use crate::listener::ACCEPT_PAUSE;
use crate::proxy_state::ProxyState;
use skep_model::request_watch::{RequestSample, SampleQuery};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;
use tokio::net::{UnixListener, UnixStream};

/// Asks the proxy that has `control_socket`. Without a proxy, there are no samples.
///
/// # Errors
/// The proxy breaks the connection.
pub async fn read_samples(control_socket: &Path, query: &SampleQuery) -> io::Result<Vec<RequestSample>> {
    let mut proxy = match UnixStream::connect(path_beside(control_socket)).await {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused) => {
            return Ok(Vec::new());
        }
        connected => connected?,
    };
    write_message(&mut proxy, query).await?;
    read_message(&mut proxy).await
}

/// The path is no longer than that of the control socket, because the length of both is limited.
pub(crate) fn path_beside(control_socket: &Path) -> PathBuf {
    control_socket.with_extension("req")
}

pub(crate) async fn serve(state: Arc<ProxyState>, listener: UnixListener) {
    loop {
        match listener.accept().await {
            Ok((daemon, _)) => {
                tokio::spawn(answer(state.clone(), daemon));
            }
            // The process is out of descriptors. The daemon asks again.
            Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
        }
    }
}

async fn answer(state: Arc<ProxyState>, mut daemon: UnixStream) -> io::Result<()> {
    let query: SampleQuery = read_message(&mut daemon).await?;
    let counters = state.routing_table().and_then(|table| table.counts.get(&query.service).cloned());
    let samples = counters.map(|counters| counters.samples.after(query.after, Instant::now()));
    write_message(&mut daemon, &samples.unwrap_or_default()).await
}
