//! Flags of the `plugin` subcommands.

use super::{InspectFlags, ListFlags, RemoveFlags};
use clap::{Args, Subcommand};

#[derive(Subcommand, Debug)]
pub(crate) enum PluginCommand {
    /// Create a plugin from a directory with config.json and rootfs/
    Create(PluginCreateFlags),
    /// Stop a plugin
    Disable(DisableFlags),
    /// Start a plugin
    Enable(EnableFlags),
    /// Show detailed information about plugins
    Inspect(InspectFlags),
    /// Install a plugin from a registry and start it
    Install(InstallFlags),
    /// List plugins
    #[command(visible_alias = "list")]
    Ls(ListFlags),
    /// Upload a plugin to a registry
    Push(PushFlags),
    /// Remove plugins
    #[command(visible_alias = "remove")]
    Rm(RemoveFlags),
    /// Change the settings of a disabled plugin
    Set(PluginSetFlags),
    /// Upgrade a disabled plugin to another version
    Upgrade(UpgradeFlags),
}

#[derive(Args, Debug)]
pub(crate) struct PluginCreateFlags {
    /// Name of the plugin, also used for pushing it
    #[arg(value_name = "PLUGIN")]
    pub(crate) name: String,
    /// Directory with config.json and rootfs/
    pub(crate) directory: String,
}

#[derive(Args, Debug)]
pub(crate) struct DisableFlags {
    /// Disable the plugin even if volumes use it
    #[arg(short, long)]
    pub(crate) force: bool,
    /// Plugin by name or id
    #[arg(value_name = "PLUGIN")]
    pub(crate) name: String,
}

#[derive(Args, Debug)]
pub(crate) struct EnableFlags {
    /// Seconds to wait for the plugin's first response
    #[arg(long, default_value_t = 30)]
    pub(crate) timeout: u64,
    /// Plugin by name or id
    #[arg(value_name = "PLUGIN")]
    pub(crate) name: String,
}

#[derive(Args, Debug)]
pub(crate) struct InstallFlags {
    /// Local name for the plugin
    #[arg(long, default_value = "")]
    pub(crate) alias: String,
    /// Do not enable the plugin after installing it
    #[arg(long)]
    pub(crate) disable: bool,
    /// Grant all requested privileges without prompting
    #[arg(long)]
    pub(crate) grant_all_permissions: bool,
    /// Plugin by name or id
    #[arg(value_name = "PLUGIN")]
    pub(crate) name: String,
    /// Initial settings of the plugin
    #[arg(value_name = "KEY=VALUE")]
    pub(crate) settings: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct PushFlags {
    /// Plugin by name or id
    #[arg(value_name = "PLUGIN")]
    pub(crate) name: String,
}

#[derive(Args, Debug)]
pub(crate) struct PluginSetFlags {
    /// Plugin by name or id
    #[arg(value_name = "PLUGIN")]
    pub(crate) name: String,
    /// Plugin settings to change
    #[arg(required = true, value_name = "KEY=VALUE")]
    pub(crate) settings: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct UpgradeFlags {
    /// Grant all requested privileges without prompting
    #[arg(long)]
    pub(crate) grant_all_permissions: bool,
    /// Allow upgrading from a different repository than the plugin was installed from
    #[arg(long)]
    pub(crate) skip_remote_check: bool,
    /// Plugin by name or id
    #[arg(value_name = "PLUGIN")]
    pub(crate) name: String,
    /// Reference of the new version (default: the reference it was installed from)
    #[arg(default_value = "")]
    pub(crate) remote: String,
}
