//! Plugins: programs that extend the engine through Docker's plugin protocol (HTTP on a socket).

mod call;
pub(crate) mod config;
mod find;
mod installed;
pub(crate) mod run_dir;
pub(crate) mod volume_driver;

pub(crate) use call::Plugin;
#[cfg(fuzzing)]
pub(crate) use config::fuzz;
pub use config::{PluginConfig, Privilege, Settings};
pub(crate) use find::SearchPath;
pub use installed::PluginInfo;
pub(crate) use installed::{InstalledPlugins, log_unreadable_record};
