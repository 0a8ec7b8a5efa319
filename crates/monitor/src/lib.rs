//! The monitor, which supervises a container or exec process after the shim has started it. It copies output to the log
//! and to clients, serves requests, and records the exit status. See [`skep_model::shim`] for the protocol with the
//! engine.
//!
//! This is both a library for `skep_shim` and a standalone program. A container's shim executes that program once the
//! container runs, in order to release the memory of `skep` and libcontainer. It is single-threaded, with one `poll`
//! loop and no async runtime.

mod clients;
mod error;
mod files;
mod forward;
mod inherited;
mod log;
mod monitor;
mod serve;
mod stdio;
mod sys;

pub use error::{ShimError, exit_status};
pub use files::{read_json, write_json};
pub use forward::Forwarder;
pub use log::LogFile;
pub use monitor::{CleanUp, Monitor, reap_all, set_name};
pub use serve::Server;
pub use stdio::ShimEnds;
pub use sys::set_window_size;
