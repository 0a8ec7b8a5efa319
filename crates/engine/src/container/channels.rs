//! The channels between an attached client and a process.

use crate::container::{AttachOptions, Attached, Chunk};
use bytes::Bytes;
use tokio::sync::mpsc;

/// Chunks between a shim and a client; a chunk is at most 32 KiB.
const CHUNKS_MAX: usize = 16;

/// A client that attached before there is a process.
#[derive(Debug)]
pub(crate) struct PendingAttach {
    pub(super) options: AttachOptions,
    pub(super) output: mpsc::Sender<Chunk>,
    pub(super) input: Option<mpsc::Receiver<Bytes>>,
}

impl PendingAttach {
    /// Held by whoever must finish before the client may see the end of the output.
    pub(crate) fn hold(&self) -> mpsc::Sender<Chunk> {
        self.output.clone()
    }
}

/// A client's end and the process's.
pub(crate) fn channels(tty: bool, options: AttachOptions) -> (Attached, PendingAttach) {
    let (output_sender, output) = mpsc::channel(CHUNKS_MAX);
    let (input, input_receiver) = match options.stdin {
        true => {
            let (sender, receiver) = mpsc::channel(CHUNKS_MAX);
            (Some(sender), Some(receiver))
        }
        false => (None, None),
    };
    let pending = PendingAttach { options, output: output_sender, input: input_receiver };
    (Attached { tty, output, input }, pending)
}
