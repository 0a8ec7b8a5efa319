//! System calls of the engine that have no safe wrapper, and what is asked of the
//! machine once at start.
#![allow(unsafe_code)]

pub mod disk_space;
pub mod kernel;
pub(crate) mod mounts;
mod old_overlay;
pub(crate) mod process;
pub(crate) mod propagation;
pub(crate) mod remount;
pub(crate) mod resolve;
pub(crate) mod stopped;
pub(crate) mod writeback;
