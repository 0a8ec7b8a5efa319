//! Containers, from creation to exit.
//!
//! `Registry` stores them and `Containers` drives their state changes. `Execs`, `Archives`, `Logs` and `Stdio` serve
//! clients, and cannot start, stop or remove a container.

mod apparmor;
mod archive;
mod attach;
mod cdi;
mod channels;
mod exec;
mod files;
mod freezer;
mod image_mounts;
mod launcher;
mod lifecycle;
mod log_driver;
mod log_file;
mod log_options;
mod log_shipping;
mod logs;
mod merge;
mod mount_sources;
mod mount_targets;
pub(crate) mod mounts;
mod names;
mod overlays;
mod record;
mod registry;
mod shim;
mod spec;
mod stats;
mod subpaths;
mod sysctls;
mod top;
mod user;
mod userns;
mod wait;

pub use crate::image::archive_stream::ArchiveStream;
pub(crate) use apparmor::AppArmor;
pub use apparmor::AppArmorStatus;
pub(crate) use archive::Archives;
pub use archive::{Change, ChangeKind, PathStat, PutOptions};
pub(crate) use attach::Stdio;
#[cfg(fuzzing)]
pub(crate) use cdi::fuzz as fuzz_devices;
pub use cdi::{devices as cdi_devices, directories as cdi_directories};
pub(crate) use exec::Execs;
pub(crate) use launcher::Launcher;
pub(crate) use lifecycle::{BackupPause, Containers, Processes};
pub use log_driver::{LOG_DRIVERS, log_details};
pub(crate) use log_shipping::LogShipper;
pub(crate) use logs::Logs;
pub(crate) use overlays::Overlays;
pub(crate) use registry::Registry;
pub use spec::{MASKED_PATHS, READONLY_PATHS};
pub(crate) use stats::stats;
pub use stats::{BlockCounters, CpuCounters, InterfaceCounters, MemoryCounters, Stats};
pub(crate) use top::top;
pub(crate) use wait::wait;

use bytes::Bytes;
use skep_model::Timestamp;
use tokio::sync::mpsc;

/// Generates a random name for an unnamed object. The name is not guaranteed to be unique.
#[must_use]
pub fn random_name() -> String {
    // Add digits, because collisions cannot be checked here.
    names::generate(rand::random(), 1)
}

/// An output stream of a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stream {
    Stdout,
    Stderr,
}

/// A chunk of a process's stdout or stderr.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chunk {
    pub stream: Stream,
    pub data: Bytes,
}

/// A client's channels to an attached process. Dropping `input` closes stdin; `output` ends when the process's output
/// does.
#[derive(Debug)]
pub struct Attached {
    pub tty: bool,
    pub output: mpsc::Receiver<Chunk>,
    /// The process's stdin; `None` if it was not requested or is not open.
    pub input: Option<mpsc::Sender<Bytes>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct AttachOptions {
    pub stdin: bool,
    pub stdout: bool,
    pub stderr: bool,
    /// Whether to replay the log first.
    pub logs: bool,
    /// Whether to stream live output.
    pub stream: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LogOptions {
    pub stdout: bool,
    pub stderr: bool,
    pub follow: bool,
    pub since: Option<Timestamp>,
    pub until: Option<Timestamp>,
    /// The number of lines to show from the end; `None` shows all.
    pub tail: Option<u64>,
}

/// One log line (or part of one) with its time; the newline is part of `data`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogLine {
    pub stream: Stream,
    pub at: Timestamp,
    pub data: Bytes,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum WaitCondition {
    #[default]
    NotRunning,
    NextExit,
    Removed,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WaitResult {
    pub exit_code: i32,
    pub error: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RemoveOptions {
    pub force: bool,
    /// Whether to also remove the container's anonymous volumes.
    pub volumes: bool,
}
