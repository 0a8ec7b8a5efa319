//! Plugins: programs that extend the engine through Docker's plugin protocol (HTTP on a socket).

mod client;
pub(crate) mod config;
mod discovery;
mod installed;
pub(crate) mod run_dir;
pub(crate) mod volume_driver;

pub(crate) use client::PluginClient;
#[cfg(fuzzing)]
pub(crate) use config::fuzz_plugin_config;
pub use config::{PluginConfig, PluginSettings, Privilege};
pub(crate) use discovery::PluginSearchPath;
pub use installed::PluginInfo;
pub(crate) use installed::{InstalledPlugins, log_unreadable_state_file};
