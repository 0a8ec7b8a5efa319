//! Operating system helpers: the wall clock, atomic file replacement, the removal of a directory in use, a reserve of
//! disk space, in-memory files, locking, and safely opening a path inside an untrusted directory. Crates that must be
//! free of I/O may not depend on this one.

mod atomic_file;
mod directory_removal;
#[cfg(target_os = "linux")]
pub mod disk_reserve;
mod file_bytes;
#[cfg(target_os = "linux")]
mod memfd;
mod mutex;
#[cfg(target_os = "linux")]
mod safe_subpath;

pub use atomic_file::{AtomicFile, Durability};
pub use directory_removal::remove_directory_in_use;
pub use file_bytes::{FileSurvey, estimate_file_bytes, survey_files};
#[cfg(target_os = "linux")]
pub use memfd::{create_executable_memfd, create_sealed_memfd};
pub use mutex::lock_ignoring_poison;
#[cfg(target_os = "linux")]
pub use safe_subpath::open_subpath;
use skep_model::Timestamp;
use std::time::SystemTime;

/// Reads the wall clock.
pub fn now() -> Timestamp {
    Timestamp::from_chrono(SystemTime::now().into())
}
