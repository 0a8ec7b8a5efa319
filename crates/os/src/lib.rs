//! Operating system helpers: the wall clock, atomic file replacement, in-memory files, and safely opening a path inside
//! an untrusted directory. Crates that must be free of I/O may not depend on this one.

mod atomic_file;
mod memory_file;
mod subpath;

pub use atomic_file::{AtomicFile, Durability};
pub use memory_file::{memory_file, memory_program};
use skep_model::Timestamp;
use std::time::SystemTime;
pub use subpath::open_subpath;

/// Reads the wall clock.
pub fn now() -> Timestamp {
    Timestamp::from_chrono(SystemTime::now().into())
}
