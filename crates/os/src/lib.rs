//! Two effects that every crate at the edge needs and no pure crate may have: the wall clock, and replacing a file.

mod atomic_file;

pub use atomic_file::{AtomicFile, Durability};
use skep_model::Timestamp;
use std::time::SystemTime;

/// Reads the wall clock.
pub fn now() -> Timestamp {
    Timestamp::from_chrono(SystemTime::now().into())
}
