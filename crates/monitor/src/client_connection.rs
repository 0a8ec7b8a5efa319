//! One connection to `shim.sock`: a request, followed by a reply or a stream.

use crate::inherited_fd::InheritedFd;
use crate::stdio::OutputStream;
use serde::{Deserialize, Serialize};
use skep_model::shim_protocol::ShimReply;
use std::collections::VecDeque;
use std::io::{ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::time::Instant;

/// Maximum length of a request, which is one short line.
const REQUEST_LENGTH_MAX: usize = 64 * 1024;
/// Maximum bytes of output buffered for one attached client. While the buffer is full, the process's output is not
/// read, so the process blocks until the client catches up or is dropped for not reading.
pub(crate) const OUTPUT_BUFFER_MAX: usize = 1024 * 1024;
const FRAME_HEADER_LENGTH: usize = 8;

/// What a client's connection to the shim is currently used for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ClientProtocolPhase {
    /// The client has not sent its request yet.
    Requesting,
    Stream {
        stdin: bool,
        stdout: bool,
        stderr: bool,
    },
    /// The client is waiting to be told that the process has exited.
    Waiting,
    /// The reply has been queued.
    Responded,
}

/// A connected client.
#[derive(Serialize, Deserialize)]
pub(crate) struct ClientConnection {
    socket: InheritedFd<UnixStream>,
    pub(crate) role: ClientProtocolPhase,
    request: Vec<u8>,
    output: VecDeque<u8>,
    /// The last time that the client read some output or had nothing left to read. It is used to detect stalled
    /// clients.
    #[serde(skip, default = "Instant::now")]
    pub(crate) last_progress: Instant,
    /// Whether to close the connection once the output is delivered.
    pub(crate) closing: bool,
    /// Whether the client has closed its input.
    pub(crate) input_ended: bool,
    pub(crate) broken: bool,
}

impl ClientConnection {
    /// Wraps a newly accepted connection and makes it nonblocking.
    pub(crate) fn new(socket: UnixStream) -> std::io::Result<Self> {
        socket.set_nonblocking(true)?;
        Ok(Self {
            socket: InheritedFd(socket),
            role: ClientProtocolPhase::Requesting,
            request: Vec::new(),
            output: VecDeque::new(),
            last_progress: Instant::now(),
            closing: false,
            input_ended: false,
            broken: false,
        })
    }

    pub(crate) fn socket(&self) -> &UnixStream {
        &self.socket
    }

    pub(crate) fn is_attached_to_stream(&self, stream: OutputStream) -> bool {
        match self.role {
            ClientProtocolPhase::Stream { stdout, stderr, .. } => match stream {
                OutputStream::Stdout => stdout,
                OutputStream::Stderr => stderr,
            },
            ClientProtocolPhase::Requesting | ClientProtocolPhase::Waiting | ClientProtocolPhase::Responded => false,
        }
    }

    pub(crate) fn is_attached_to_stdin(&self) -> bool {
        matches!(self.role, ClientProtocolPhase::Stream { stdin: true, .. })
    }

    pub(crate) fn has_pending_output(&self) -> bool {
        !self.output.is_empty()
    }

    pub(crate) fn is_output_buffer_full(&self) -> bool {
        self.output.len() >= OUTPUT_BUFFER_MAX
    }

    /// Whether the output buffered for this client has reached twice `OUTPUT_BUFFER_MAX`. The buffer is allowed to
    /// exceed the normal limit so that it can take the output still in the process's pipes when the process exits.
    pub(crate) fn exceeds_buffer_hard_limit(&self) -> bool {
        self.output.len() >= 2 * OUTPUT_BUFFER_MAX
    }

    /// Whether the connection is finished and can be dropped.
    pub(crate) fn is_broken_or_finished(&self) -> bool {
        self.broken || (self.closing && self.output.is_empty())
    }

    /// Queues an output frame and tries to send it.
    pub(crate) fn queue_output(&mut self, stream: OutputStream, bytes: &[u8]) {
        if self.output.is_empty() {
            self.last_progress = Instant::now();
        }
        let mut header = [0; FRAME_HEADER_LENGTH];
        header[0] = stream.frame_stream_id();
        // A single read is far below 4 GiB.
        header[4..].copy_from_slice(&u32::try_from(bytes.len()).unwrap_or(u32::MAX).to_be_bytes());
        self.output.extend(header);
        self.output.extend(bytes);
        self.flush();
    }

    /// Queues a reply and tries to send it.
    pub(crate) fn queue_reply(&mut self, reply: &ShimReply) {
        self.queue_json_line(reply);
        self.flush();
    }

    fn queue_json_line(&mut self, value: &impl Serialize) {
        // Our own types always serialise.
        let mut line = serde_json::to_vec(value).unwrap_or_default();
        line.push(b'\n');
        self.output.extend(line);
    }

    /// Writes as much queued output as the socket accepts.
    pub(crate) fn flush(&mut self) {
        while !self.output.is_empty() && !self.broken {
            match self.socket.write(self.output.as_slices().0) {
                Ok(0) => self.broken = true,
                Ok(count) => {
                    self.output.drain(..count);
                    self.last_progress = Instant::now();
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(_) => self.broken = true,
            }
        }
        if self.output.is_empty() && self.output.capacity() > REQUEST_LENGTH_MAX {
            self.output = VecDeque::new();
        }
    }

    /// Reads input into `buffer`. Returns `Some(0)` at EOF and `None` if no data is available.
    pub(crate) fn read(&mut self, buffer: &mut [u8]) -> Option<usize> {
        loop {
            match self.socket.read(buffer) {
                Ok(count) => return Some(count),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return None,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(_) => {
                    self.broken = true;
                    return Some(0);
                }
            }
        }
    }

    /// Reads the request line. Once it is complete, returns it without its newline, along with any following bytes,
    /// which are input for the process.
    pub(crate) fn read_request(&mut self) -> Option<(Vec<u8>, Vec<u8>)> {
        let mut buffer = [0; 4096];
        match self.read(&mut buffer) {
            None => None,
            Some(0) => {
                self.broken = true;
                None
            }
            Some(count) => {
                self.request.extend_from_slice(&buffer[..count]);
                let Some(end) = self.request.iter().position(|&byte| byte == b'\n') else {
                    self.broken = self.request.len() > REQUEST_LENGTH_MAX;
                    return None;
                };
                let rest = self.request.split_off(end + 1);
                let mut line = std::mem::take(&mut self.request);
                line.pop();
                Some((line, rest))
            }
        }
    }
}
