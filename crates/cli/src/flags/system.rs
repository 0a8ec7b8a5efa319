//! Flags of the `system` subcommands.

use super::FormatFlag;
use clap::{Args, Subcommand};

#[derive(Subcommand, Debug)]
pub(crate) enum SystemCommand {
    /// Proxy standard input and output to the daemon's socket, for SSH clients
    #[command(hide = true)]
    DialStdio,
    /// Show disk usage
    Df(DiskUsageFlags),
    /// Check this host for problems, and explain their consequences
    Doctor(DoctorFlags),
    /// Show events as they happen
    Events(EventsFlags),
    /// Show information about the daemon and its host
    Info(FormatFlag),
    /// Remove unused containers, networks and images
    Prune(SystemPruneFlags),
}

#[derive(Args, Debug)]
pub(crate) struct DiskUsageFlags {
    /// Output format: "table", "json" or a Go template
    #[arg(long, default_value = "")]
    pub(crate) format: String,
    /// Show the disk usage of every image, container and volume
    #[arg(short, long)]
    pub(crate) verbose: bool,
}

#[derive(Args, Debug)]
pub(crate) struct DoctorFlags {
    /// Output format: text or json
    #[arg(long, default_value = "")]
    pub(crate) format: String,
    /// Directory whose disk is checked (default: the daemon's data root)
    #[arg(long)]
    pub(crate) data_root: Option<String>,
}

#[derive(Args, Debug)]
pub(crate) struct SystemPruneFlags {
    /// Prune on every node of the swarm
    #[arg(long)]
    pub(crate) all_nodes: bool,
    /// Remove all unused images, not only dangling ones
    #[arg(short, long)]
    pub(crate) all: bool,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    pub(crate) force: bool,
    /// Also prune volumes
    #[arg(long)]
    pub(crate) volumes: bool,
    /// Filter by key=value (label, until; repeatable)
    #[arg(long)]
    pub(crate) filter: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct EventsFlags {
    /// Filter by key=value (repeatable)
    #[arg(short, long)]
    pub(crate) filter: Vec<String>,
    /// Output format: a Go template or "json"
    #[arg(long, default_value = "")]
    pub(crate) format: String,
    /// Show events since a timestamp, or a duration such as 10m
    #[arg(long, default_value = "")]
    pub(crate) since: String,
    /// Stream events until this timestamp
    #[arg(long, default_value = "")]
    pub(crate) until: String,
}

#[derive(Args, Debug)]
pub(crate) struct InspectAnyObjectFlags {
    /// Output format: a Go template or "json"
    #[arg(short, long, default_value = "")]
    pub(crate) format: String,
    /// Show sizes of containers
    #[arg(short, long)]
    pub(crate) size: bool,
    /// Only inspect objects of this type
    #[arg(long = "type", default_value = "")]
    pub(crate) kind: String,
    /// Names or IDs of containers, images, networks, volumes or other objects
    #[arg(required = true, value_name = "NAME")]
    pub(crate) names: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct ImportDockerFlags {
    /// Do not prompt for confirmation
    #[arg(short, long)]
    pub(crate) yes: bool,
    /// Only print what would be created and what cannot be imported
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Docker's socket: a path, tcp://address:port or ssh://user@host
    #[arg(default_value = "/var/run/docker.sock")]
    pub(crate) socket: String,
}

#[derive(Args, Debug)]
pub(crate) struct ManPagesFlags {
    /// Directory for skep.1 and the pages of the subcommands
    pub(crate) directory: String,
}

#[derive(Args, Debug)]
pub(crate) struct CompletionFlags {
    /// Shell to generate the script for: bash, zsh, fish, elvish or powershell
    pub(crate) shell: clap_complete::Shell,
}

#[derive(Args, Debug)]
pub(crate) struct TopCommandFlags {
    /// Container by name or id
    pub(crate) container: Option<String>,
    /// Options for the ps command that lists the processes
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    pub(crate) options: Vec<String>,
}
