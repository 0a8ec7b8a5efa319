//! Sessions tunnelled through a gRPC call. Used by clients that share one session between several builds, such as
//! `buildx bake`.

use crate::error::error_to_grpc_status;
use crate::proto::control::BytesMessage;
use crate::session::ClientSessionInfo;
use crate::shared_server_state::BuildKitServer;
use futures_util::{Stream, StreamExt};
use hyper_util::rt::TokioIo;
use tokio::io::AsyncWriteExt;
use tokio_util::io::ReaderStream;
use tonic::{Request, Status, Streaming};

/// Buffer size in each direction, which is also the maximum message size.
const PIPE_BYTES: usize = 64 << 10;

/// Serves a BuildKit session whose connection is tunnelled through a bidirectional gRPC stream, until either side
/// closes it. Returns the stream of messages to the client.
pub(crate) fn serve_tunnelled_session(
    buildkit: BuildKitServer,
    request: Request<Streaming<BytesMessage>>,
) -> Result<impl Stream<Item = Result<BytesMessage, Status>> + Send + use<>, Status> {
    let (metadata, _, mut messages) = request.into_parts();
    let announced = ClientSessionInfo::from_headers(&metadata.into_headers()).map_err(error_to_grpc_status)?;
    let (ours, theirs) = tokio::io::duplex(PIPE_BYTES);
    let (read, mut write) = tokio::io::split(theirs);
    tokio::spawn(async move {
        if let Err(error) = buildkit.serve_session(announced, TokioIo::new(ours)).await {
            tracing::debug!(%error, "cannot start a build session inside a gRPC call");
        }
    });
    tokio::spawn(async move {
        while let Some(Ok(message)) = messages.next().await {
            if write.write_all(&message.data).await.is_err() {
                return;
            }
        }
        // Close the session when the client's stream ends. It may be closed already.
        let _ = write.shutdown().await;
    });
    let pieces = ReaderStream::with_capacity(read, PIPE_BYTES);
    Ok(pieces.map(|piece| Ok(BytesMessage { data: piece?.to_vec() })))
}
