//! Effects that crates at the edge share and no pure crate may have: the wall clock, replacing a file, files in
//! memory, and opening a subpath.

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
