//! The monitor, which supervises a container or exec process after the shim has started it. It copies output to the log
//! and to clients, serves requests, and records the exit status. See [`skep_model::shim_protocol`] for the protocol
//! with the engine.
//!
//! This is both a library for `skep_shim` and a standalone program. A container's shim executes that program once the
//! container runs, in order to release the memory of `skep` and libcontainer. It is single-threaded, with one `poll`
//! loop and no async runtime.

mod client_connection;
mod error;
mod event_loop;
mod inherited_fd;
mod json_file_log;
mod json_files;
mod log_forwarder;
mod monitor;
mod stdio;
mod syscalls;

pub use error::{ShimError, log_error_and_return_exit_code};
pub use event_loop::ShimEventLoop;
pub use json_file_log::LogFile;
pub use json_files::{read_json, write_json_atomically};
pub use log_forwarder::LogForwarder;
pub use monitor::{ContainerResourcesToCleanUp, ProcessMonitor, reap_all_children, set_process_name};
pub use stdio::ShimStdioFds;
pub use syscalls::set_window_size;
