//! The `alert` subcommands.

use super::ListFlags;
use super::choice_parser::one_of;
use clap::{Args, Subcommand};

#[derive(Subcommand, Debug)]
pub(crate) enum AlertCommand {
    /// Show or change where notifications and heartbeats are sent
    Config(AlertConfigFlags),
    /// List the swarm's current problems
    #[command(visible_alias = "list")]
    Ls(ListFlags),
    /// Send no notifications for some time; problems that remain are reported afterwards
    Mute {
        /// Such as 30m, 2h or 1d
        duration: String,
    },
    /// Send a test message and a heartbeat, and wait for the receivers to accept them
    Test,
    /// End a mute early
    Unmute,
}

#[derive(Args, Debug)]
pub(crate) struct AlertConfigFlags {
    /// URL that gets the notifications; - reads it from standard input, and '' removes it
    #[arg(long, value_name = "URL")]
    pub(crate) webhook: Option<String>,
    /// Form of the messages (default: by the webhook's host name)
    #[arg(long, value_parser = one_of(&["json", "slack", "discord", "ntfy", "teams", "google-chat"]))]
    pub(crate) format: Option<String>,
    /// URL that the leader requests every minute; - reads it from standard input, and '' removes it
    #[arg(long, value_name = "URL")]
    pub(crate) heartbeat: Option<String>,
    /// What the messages call this swarm
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// URL that every message shows, such as that of the console; '' removes it
    #[arg(long, value_name = "URL")]
    pub(crate) link: Option<String>,
    /// Apply --webhook and --format to the alerts of this stack only
    #[arg(long, conflicts_with_all = ["heartbeat", "name", "link"])]
    pub(crate) stack: Option<String>,
}
