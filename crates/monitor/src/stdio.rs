//! The shim's side of the process's standard streams.

use std::os::fd::OwnedFd;

/// The non-blocking descriptors through which the shim writes a process's stdin and reads its output. If the process
/// has a TTY, `stdin` and `stdout` both refer to the pseudoterminal's master.
#[derive(Default)]
pub struct ShimStdioFds {
    pub stdin: Option<OwnedFd>,
    pub stdout: Option<OwnedFd>,
    pub stderr: Option<OwnedFd>,
}

/// One of a process's output streams.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OutputStream {
    Stdout,
    Stderr,
}

impl OutputStream {
    /// Returns the stream's number in the frames sent to clients.
    pub(crate) fn frame_stream_id(self) -> u8 {
        match self {
            Self::Stdout => 1,
            Self::Stderr => 2,
        }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Stdout => "stdout",
            Self::Stderr => "stderr",
        }
    }
}
