//! Containers, from creation to exit.
//!
//! `ContainerIndex` holds them in memory, and only `ContainerLifecycle` starts, stops or removes them. `ExecRunner`,
//! `ContainerFileOperations`, `ContainerLogReader` and `ContainerStdio` serve exec, cp, logs and attach requests.

mod apparmor;
mod archive;
mod attach;
mod attach_channels;
mod cdi;
mod config_merge;
mod exec;
mod freezer;
mod image_mounts;
mod index;
mod injected_files;
mod lifecycle;
mod log_driver;
mod log_file;
mod log_history;
mod log_joiner;
mod log_options;
mod log_pattern;
mod log_shipping;
mod logs;
mod memory_storage;
mod mount_diagnosis;
mod mount_sources;
mod mount_targets;
pub(crate) mod mounts;
mod name_generator;
mod overlay_rootfs;
mod project_files;
mod shim_client;
mod shim_launcher;
mod spec;
mod state_file;
mod stats;
mod sysctls;
mod thaw_watchdog;
mod top;
mod user;
mod userns;
mod volume_subpaths;
mod wait;

pub use crate::rootfs::{FileChange, FileChangeKind};
pub(crate) use apparmor::AppArmorProfiles;
pub use apparmor::AppArmorStatus;
pub(crate) use archive::ContainerFileOperations;
pub use archive::{ExtractOptions, PathStat};
pub(crate) use attach::ContainerStdio;
#[cfg(fuzzing)]
pub(crate) use cdi::fuzz_cdi_spec;
pub use cdi::{cdi_spec_directories as cdi_directories, list_cdi_devices as cdi_devices};
pub use config_merge::merge_with_image_config;
pub(crate) use exec::ExecRunner;
pub(crate) use index::{ContainerIndex, containers_using_image};
pub(crate) use lifecycle::{BackupPauseHandle, ContainerLifecycle, LifecycleDependencies};
pub use lifecycle::{ContainerHandles, ContainerStartGuard};
pub(crate) use log_driver::effective_rotation_limits;
pub use log_driver::{LOG_DRIVERS, log_line_attributes};
pub(crate) use log_history::LogHistory;
pub use log_history::{KeptLine, LogOrigin};
pub use log_pattern::LogPattern;
pub(crate) use log_shipping::LogShipper;
pub(crate) use logs::ContainerLogReader;
pub(crate) use overlay_rootfs::ContainerRootfsProvider;
pub(crate) use shim_launcher::ShimLauncher;
pub use skep_image::archive_stream::ArchiveStream;
pub use spec::{MASKED_PATHS, READONLY_PATHS};
pub(crate) use stats::read_container_stats;
pub use stats::{BlockIoCounters, ContainerResourceUsage, CpuCounters, InterfaceCounters, MemoryCounters};
pub(crate) use thaw_watchdog::WatchdogStatus;
pub use thaw_watchdog::{THAW_WATCHDOG_ROLE, run_thaw_watchdog};
pub(crate) use top::list_container_processes;
pub(crate) use wait::wait_for_container;

use bytes::Bytes;
use skep_model::Timestamp;
use tokio::sync::mpsc;

/// Generates a random name for an unnamed object. The name is not guaranteed to be unique.
#[must_use]
pub fn random_name() -> String {
    // Add digits, because collisions cannot be checked here.
    name_generator::generate_name(rand::random(), 1)
}

/// An output stream of a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OutputStreamKind {
    Stdout,
    Stderr,
}

/// A chunk of a process's stdout or stderr.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutputChunk {
    pub stream: OutputStreamKind,
    pub data: Bytes,
}

/// A client's channels to an attached process. Dropping `input` closes stdin; `output` ends when the process's output
/// does.
#[derive(Debug)]
pub struct AttachedStreams {
    pub tty: bool,
    pub output: mpsc::Receiver<OutputChunk>,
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

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LogOptions {
    pub stdout: bool,
    pub stderr: bool,
    pub follow: bool,
    pub since: Option<Timestamp>,
    pub until: Option<Timestamp>,
    /// The number of lines to show from the end; `None` shows all.
    pub tail: Option<u64>,
    /// Only the lines in which this occurs are shown, and counted by `tail`.
    pub pattern: Option<LogPattern>,
}

impl LogOptions {
    pub fn selects_text(&self, text: &[u8]) -> bool {
        self.pattern.as_ref().is_none_or(|pattern| pattern.is_match(text))
    }
}

/// One log line (or part of one) with its time; the newline is part of `data`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogLine {
    pub stream: OutputStreamKind,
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
