//! File system access that images, builds and the engine share: state files, mounts that are used through a descriptor,
//! opening and copying untrusted trees, free space, and the threads on which such blocking work runs. Linux only.

pub mod copy_dir_tree;
pub mod dedicated_thread;
pub mod detached_mounts;
pub mod disk_space;
mod lexical_path;
pub mod old_kernel_overlayfs;
pub mod openat2_retry;
pub mod overlay_mount;
pub mod state_file;
pub mod timeout_stream;
mod tree_walk;
pub mod writeback;

pub use lexical_path::normalize_absolute_path;
pub use tree_walk::walk_tree;
