//! The backups that are being downloaded beside their volumes, or that wait there to replace them. Like their files,
//! this knowledge does not outlast the daemon.

use skep_os::lock_ignoring_poison;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

#[derive(Debug, Clone, Default)]
pub struct DownloadState {
    /// Identifies the content.
    pub source: String,
    pub files: u64,
    pub bytes: u64,
    /// The totals are zero until they are known.
    pub total_files: u64,
    pub total_bytes: u64,
    pub(crate) phase: DownloadPhase,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) enum DownloadPhase {
    #[default]
    Running,
    Complete,
    /// Holds the volume with the previous content, for a leader that has missed the response.
    Switched(Option<String>),
}

#[derive(Default)]
pub(crate) struct Downloads(Mutex<BTreeMap<String, Arc<Mutex<DownloadState>>>>);

impl Downloads {
    pub(crate) fn by_volume(&self) -> MutexGuard<'_, BTreeMap<String, Arc<Mutex<DownloadState>>>> {
        lock_ignoring_poison(&self.0)
    }
}

/// Returns the name under which a download is staged and locked. It is not the volume's, which may move meanwhile.
pub(crate) fn staging_name(volume: &str) -> String {
    format!(".downloads/{volume}")
}
