//! The engine's low-level system calls, including those without a safe wrapper, and host probing at startup.
#![allow(unsafe_code)]

pub mod disk_space;
pub mod kernel;
mod legacy_overlay;
pub(crate) mod mounts;
pub(crate) mod process;
pub(crate) mod propagation;
pub(crate) mod remount;
pub(crate) mod resolve;
pub(crate) mod stopped_rootfs;
pub(crate) mod writeback;
