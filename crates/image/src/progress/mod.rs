//! Progress reports of long-running operations. The API converts them to JSON lines.

mod build_event;

pub use build_event::BuildEvent;
use tokio::sync::mpsc;

/// One progress report.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Progress {
    /// Build output, sent as `{"stream": text}`.
    Stream(String),
    /// A transfer's status, sent as `{"status": ..., "id": ..., "progressDetail": {...}}`.
    Status { id: Option<String>, status: String, current: u64, total: u64 },
    /// A built image's ID, sent as `{"aux": {"ID": ...}}`.
    ImageId(String),
    /// The image IDs of a multi-platform build, sent as `{"aux": {"Images": [...]}}`.
    Images(Vec<String>),
    /// The result of a push, sent as `{"aux": {"Tag":..., "Digest":..., "Size":...}}`.
    Pushed { tag: String, digest: String, size: u64 },
    /// A structured event, for builds that requested events instead of text.
    Build(BuildEvent),
}

/// A bounded channel for progress reports. Dropping the receiver cancels the work at its next report.
pub type ProgressSender = mpsc::Sender<Progress>;
