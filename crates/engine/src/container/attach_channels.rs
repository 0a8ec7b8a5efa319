//! The channels between an attached client and a process.

use crate::container::{AttachOptions, AttachedStreams, OutputChunk};
use bytes::Bytes;
use tokio::sync::mpsc;

/// Capacity of the channels between a shim and a client. A chunk is at most 32 KiB.
const CHUNKS_MAX: usize = 16;

/// The engine's end of an attached client's input and output channels, waiting to be connected to a process that may
/// not have started yet.
#[derive(Debug)]
pub(crate) struct PendingStdioClient {
    pub(super) options: AttachOptions,
    pub(super) output: mpsc::Sender<OutputChunk>,
    pub(super) input: Option<mpsc::Receiver<Bytes>>,
}

impl PendingStdioClient {
    /// Returns a sender that keeps the client's output stream open until it is dropped.
    pub(crate) fn clone_output_sender(&self) -> mpsc::Sender<OutputChunk> {
        self.output.clone()
    }
}

/// Creates the channels between an attached client and a process. Returns the client's end and the process's end.
pub(crate) fn create_attach_channels(tty: bool, options: AttachOptions) -> (AttachedStreams, PendingStdioClient) {
    let (output_sender, output) = mpsc::channel(CHUNKS_MAX);
    let (input, input_receiver) = match options.stdin {
        true => {
            let (sender, receiver) = mpsc::channel(CHUNKS_MAX);
            (Some(sender), Some(receiver))
        }
        false => (None, None),
    };
    let pending = PendingStdioClient { options, output: output_sender, input: input_receiver };
    (AttachedStreams { tty, output, input }, pending)
}
