//! The engine's low-level system calls, including those without a safe wrapper, and host probing at startup.
#![allow(unsafe_code)]

pub mod allocator;
pub(crate) mod detached_mounts;
pub mod disk_space;
pub(crate) mod file_extents;
pub mod kernel_features;
pub(crate) mod mount_propagation;
mod old_kernel_overlayfs;
pub(crate) mod openat2_retry;
pub(crate) mod process;
pub(crate) mod socket_remount;
pub(crate) mod stopped_container_rootfs;
pub(crate) mod writeback;
