//! Operating system helpers shared by the crates that do I/O, and off limits to pure crates: the wall clock, atomic
//! file replacement, in-memory files, and opening a subpath.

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
