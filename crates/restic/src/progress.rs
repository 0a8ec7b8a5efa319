//! How an export tells how far it has come.

/// Directories and links count as files too.
pub trait ExportProgress {
    /// Is called once, before anything is exported.
    fn set_total(&self, files: u64, bytes: u64);
    fn advance(&self, files: u64, bytes: u64);
}
