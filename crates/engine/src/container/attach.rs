//! Attaches clients to a process's standard streams.

use crate::container::attach_channels::{PendingStdioClient, create_attach_channels};
use crate::container::index::Container;
use crate::container::{
    AttachOptions, AttachedStreams, ContainerIndex, ContainerLogReader, LogLine, LogOptions, OutputChunk,
    OutputStreamKind, shim_client,
};
use crate::events::EventBus;
use crate::paths::EnginePaths;
use crate::shared_engine_context::SharedEngineContext;
use bytes::{Bytes, BytesMut};
use skep_model::container::ContainerStatus;
use skep_model::shim_protocol::{ShimReply, ShimRequest};
use skep_model::{Error, Result};
use skep_os::lock_ignoring_poison;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::mpsc;

/// Maximum number of attached clients waiting for one container to start.
const PENDING_MAX: usize = 64;
/// How long a container that must not start without an attached client waits for one.
const CLIENT_WAIT_MAX: Duration = Duration::from_secs(30);
const CLIENT_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum length of an output frame from a shim. Longer frames are invalid.
const FRAME_LENGTH_MAX: usize = 1024 * 1024;

/// Attaches clients to containers' standard streams.
pub(crate) struct ContainerStdio {
    registry: Arc<ContainerIndex>,
    logs: Arc<ContainerLogReader>,
    paths: Arc<EnginePaths>,
    events: Arc<EventBus>,
}

impl ContainerStdio {
    pub(crate) fn new(
        shared: &SharedEngineContext,
        registry: Arc<ContainerIndex>,
        logs: Arc<ContainerLogReader>,
    ) -> Self {
        Self { registry, logs, paths: shared.paths.clone(), events: shared.events.clone() }
    }

    pub(crate) async fn attach(&self, name: &str, mut options: AttachOptions) -> Result<AttachedStreams> {
        let container = self.registry.find(name)?;
        let info = container.info();
        match info.state.status {
            ContainerStatus::Paused if options.stream => {
                return Err(Error::conflict(format!(
                    "Container {} is paused. Unpause the container before attach",
                    info.id
                )));
            }
            ContainerStatus::Restarting if options.stream => {
                return Err(Error::conflict(format!(
                    "Container {} is restarting. Wait until the container is running",
                    info.id
                )));
            }
            _ => {}
        }
        options.stdin &= info.config.open_stdin && options.stream;
        let (attached, pending) = create_attach_channels(info.config.tty, options);
        self.events.emit_container_event(&info, "attach", &[]);
        let replay = if options.logs {
            let wanted = LogOptions { stdout: options.stdout, stderr: options.stderr, ..Default::default() };
            Some(self.logs.read(name, wanted).await?)
        } else {
            None
        };
        let run_dir = self.paths.container_run_dir(&info.id);
        // Hold the lock so that the container cannot start between this check and joining the queue.
        let guard = container.lock().await;
        let running = guard.running.is_some();
        if !running && options.stream {
            let mut queue = lock_ignoring_poison(&container.pending);
            queue.retain(|client| !client.output.is_closed());
            if queue.len() >= PENDING_MAX {
                return Err(Error::conflict("too many clients wait for this container to start"));
            }
            let Some(replay) = replay else {
                queue.push(pending);
                return Ok(attached);
            };
            // Replay the log first, then forward the live output once the process runs.
            let (behind, waiting) = create_attach_channels(info.config.tty, options);
            queue.push(PendingStdioClient { input: pending.input, ..waiting });
            drop(queue);
            tokio::spawn(async move {
                if replay_log_lines(replay, &pending.output).await {
                    forward_output(behind.output, &pending.output).await;
                }
            });
            return Ok(attached);
        }
        let live = match (running, options.stream) {
            (true, true) => Some(shim_client::attach(&run_dir, options.stdin, options.stdout, options.stderr).await?),
            _ => None,
        };
        drop(guard);
        tokio::spawn(async move {
            if let Some(lines) = replay
                && !replay_log_lines(lines, &pending.output).await
            {
                return;
            }
            if let Some(stream) = live {
                relay_stdio_until_exit(&container, stream, pending).await;
            }
        });
        Ok(attached)
    }

    pub(crate) async fn wait_for_client(&self, name: &str) -> Result<()> {
        let container = self.registry.find(name)?;
        let deadline = Instant::now() + CLIENT_WAIT_MAX;
        while lock_ignoring_poison(&container.pending).iter().all(|client| client.output.is_closed()) {
            if Instant::now() >= deadline {
                let seconds = CLIENT_WAIT_MAX.as_secs();
                return Err(Error::invalid(format!("no client attached to the container within {seconds} s")));
            }
            tokio::time::sleep(CLIENT_POLL_INTERVAL).await;
        }
        Ok(())
    }

    pub(crate) async fn resize_terminal(&self, name: &str, height: u16, width: u16) -> Result<()> {
        let container = self.registry.find(name)?;
        let info = container.info();
        if !info.state.status.is_running() {
            return Err(Error::conflict(format!("Container {} is not running", info.id)));
        }
        if info.config.tty {
            request_terminal_resize(&self.paths.container_run_dir(&info.id), height, width).await?;
        }
        self.events.emit_container_event(
            &info,
            "resize",
            &[("height", &height.to_string()), ("width", &width.to_string())],
        );
        Ok(())
    }
}

/// Clients can attach to a container before it starts. This connects such waiting clients to the container's shim, the
/// helper process that owns its stdio. Called before the container's process runs, so that they miss no output.
pub(crate) async fn attach_waiting_clients(container: &Arc<Container>, run_dir: &Path) -> Result<()> {
    for pending in container.take_pending_stdio_clients() {
        if pending.output.is_closed() {
            continue;
        }
        let PendingStdioClient { options, .. } = pending;
        let stream = shim_client::attach(run_dir, options.stdin, options.stdout, options.stderr).await?;
        let container = Arc::clone(container);
        tokio::spawn(async move { relay_stdio_until_exit(&container, stream, pending).await });
    }
    Ok(())
}

/// Asks a shim to resize its terminal.
pub(crate) async fn request_terminal_resize(run_dir: &Path, height: u16, width: u16) -> Result<()> {
    match shim_client::send_shim_request(run_dir, &ShimRequest::Resize { height, width }).await {
        Ok(ShimReply::Ok | ShimReply::Exited(_)) => Ok(()),
        Ok(ShimReply::Error { message }) => Err(Error::internal(message)),
        Err(error) => Err(Error::conflict(format!("process is not running: {error}"))),
    }
}

/// Sends log lines to the client. Returns `false` if the client has disconnected.
async fn replay_log_lines(mut lines: mpsc::Receiver<LogLine>, to: &mpsc::Sender<OutputChunk>) -> bool {
    while let Some(line) = lines.recv().await {
        if to.send(OutputChunk { stream: line.stream, data: line.data }).await.is_err() {
            return false;
        }
    }
    true
}

async fn forward_output(mut output: mpsc::Receiver<OutputChunk>, to: &mpsc::Sender<OutputChunk>) {
    loop {
        let chunk = tokio::select! {
            chunk = output.recv() => chunk,
            () = to.closed() => return,
        };
        let Some(chunk) = chunk else { return };
        if to.send(chunk).await.is_err() {
            return;
        }
    }
}

/// Relays data between an attached client and a container's main process with [`relay_stdio`]. The client's stream
/// stays open until the engine has recorded the exit, because clients ask for the exit code as soon as it closes.
async fn relay_stdio_until_exit(container: &Container, stream: BufReader<UnixStream>, client: PendingStdioClient) {
    let mut snapshots = container.subscribe();
    let exits = snapshots.borrow().exits;
    let hold = client.clone_output_sender();
    relay_stdio(stream, client).await;
    tokio::select! {
        _ = snapshots.wait_for(|now| now.removed || now.exits > exits) => {}
        () = hold.closed() => {}
    }
}

/// Copies data between a shim and a client until the process's output ends or the client disconnects.
pub(crate) async fn relay_stdio(stream: BufReader<UnixStream>, client: PendingStdioClient) {
    let buffered = stream.buffer().to_vec();
    let (read, write) = stream.into_inner().into_split();
    let PendingStdioClient { output, input, .. } = client;
    let gone = output.clone();
    let forward_input = async move {
        if let Some(mut input) = input {
            // An error means that the process exited, which the output half will notice.
            let _ = write_stdin_to_shim(&mut input, write).await;
        } else {
            // Keep the write half open: closing it would signal EOF on stdin.
            let _write = write;
            std::future::pending::<()>().await;
        }
        std::future::pending::<()>().await;
    };
    tokio::select! {
        _ = read_output_from_shim(buffered, read, output) => {}
        () = forward_input => {}
        () = gone.closed() => {}
    }
}

async fn write_stdin_to_shim(input: &mut mpsc::Receiver<Bytes>, mut write: OwnedWriteHalf) -> std::io::Result<()> {
    while let Some(bytes) = input.recv().await {
        write.write_all(&bytes).await?;
    }
    write.shutdown().await
}

async fn read_output_from_shim(
    buffered: Vec<u8>,
    mut read: OwnedReadHalf,
    output: mpsc::Sender<OutputChunk>,
) -> std::io::Result<()> {
    let mut buffer = BytesMut::from(&buffered[..]);
    loop {
        while let Some(chunk) = take_output_frame(&mut buffer)? {
            if output.send(chunk).await.is_err() {
                return Ok(());
            }
        }
        if read.read_buf(&mut buffer).await? == 0 {
            return Ok(());
        }
    }
}

/// Removes the next frame from the buffer, or returns `None` if it is incomplete.
fn take_output_frame(buffer: &mut BytesMut) -> std::io::Result<Option<OutputChunk>> {
    const HEADER: usize = 8;
    if buffer.len() < HEADER {
        return Ok(None);
    }
    let length = u32::from_be_bytes([buffer[4], buffer[5], buffer[6], buffer[7]]) as usize;
    let stream = match buffer[0] {
        1 => OutputStreamKind::Stdout,
        2 => OutputStreamKind::Stderr,
        _ => return Err(std::io::ErrorKind::InvalidData.into()),
    };
    if length > FRAME_LENGTH_MAX {
        return Err(std::io::ErrorKind::InvalidData.into());
    }
    if buffer.len() < HEADER + length {
        return Ok(None);
    }
    let _header = buffer.split_to(HEADER);
    Ok(Some(OutputChunk { stream, data: buffer.split_to(length).freeze() }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_taken_whole() {
        let mut buffer = BytesMut::from(&b"\x01\0\0\0\0\0\0\x02hi\x02\0\0\0\0\0\0\x05er"[..]);
        let chunk = take_output_frame(&mut buffer).unwrap().unwrap();
        assert_eq!((chunk.stream, &chunk.data[..]), (OutputStreamKind::Stdout, &b"hi"[..]));
        assert_eq!(take_output_frame(&mut buffer).unwrap(), None);
        assert!(take_output_frame(&mut BytesMut::from(&b"\x07\0\0\0\0\0\0\0"[..])).is_err());
    }
}
