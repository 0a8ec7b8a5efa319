//! A shim's work while its process runs: output to the log and to clients, requests, and the exit record. See
//! [`skep_model::shim`] for the contract with the engine.
//!
//! A library for `skep_shim`, which starts the process, and a program of its own. The shim of a container
//! executes that program once the container runs, and so gives up the pages of `skep` and of libcontainer.
//! Single-threaded, one `poll` loop, no async runtime.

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
