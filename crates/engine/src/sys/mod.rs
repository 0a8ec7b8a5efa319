//! The engine's low-level system calls, including those without a safe wrapper, and host probing at startup.
#![allow(unsafe_code)]

pub mod allocator;
pub(crate) mod available_memory;
pub(crate) mod file_extents;
pub mod kernel_features;
pub(crate) mod mount_propagation;
pub(crate) mod process;
pub(crate) mod socket_remount;
pub(crate) mod stopped_container_rootfs;
