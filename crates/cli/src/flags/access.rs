//! The `access` subcommands.

use super::ListFlags;
use super::choice_parser::one_of;
use clap::{Args, Subcommand};
use std::path::PathBuf;

#[derive(Subcommand, Debug)]
pub(crate) enum AccessCommand {
    /// Create an identity, and print its key for SKEP_ACCESS
    Create(Box<AccessCreateFlags>),
    /// Make a stack the owner of an object
    Give {
        #[command(flatten)]
        object: OwnableObject,
        /// The new owner
        stack: String,
    },
    /// Show who has changed what
    Log(AccessLogFlags),
    /// List identities
    #[command(visible_alias = "list")]
    Ls(ListFlags),
    /// List what each stack owns
    Owners(ListFlags),
    /// Remove identities, and end their connections on all managers
    #[command(visible_alias = "remove")]
    Rm {
        /// Names of the identities
        #[arg(required = true)]
        names: Vec<String>,
    },
    /// Let the identities of a stack attach services to a network
    Share(NetworkSharing),
    /// Take an object back from its stack
    Take(OwnableObject),
    /// Stop sharing a network with a stack
    Unshare(NetworkSharing),
}

#[derive(Args, Debug)]
pub(crate) struct OwnableObject {
    /// Kind of the object
    #[arg(value_parser = one_of(&["service", "network", "secret", "config", "volume", "image"]))]
    pub(crate) kind: String,
    /// Full name of the object
    pub(crate) name: String,
}

#[derive(Args, Debug)]
pub(crate) struct NetworkSharing {
    /// Name of an overlay network
    pub(crate) network: String,
    /// Name of a stack, or a pattern such as 'pr-*'
    pub(crate) stack: String,
}

#[derive(Args, Debug)]
pub(crate) struct AccessCreateFlags {
    /// Name of the person or job
    pub(crate) name: String,
    /// What it may do: see status and logs (view), deploy its stacks (deploy), or be root on every node (admin)
    #[arg(long, value_parser = one_of(&["view", "deploy", "admin", "look", "change"]))]
    pub(crate) role: String,
    /// Stack that it is limited to, or a pattern such as 'pr-*' (repeatable)
    #[arg(long)]
    pub(crate) stack: Vec<String>,
    /// Stack that it may fork into one of its own, with the data and secrets (repeatable)
    #[arg(long, value_name = "STACK")]
    pub(crate) fork: Vec<String>,
    /// Host name that its routes may have, or *.DOMAIN (repeatable)
    #[arg(long)]
    pub(crate) host: Vec<String>,
    /// Port or range of ports that it may publish (repeatable)
    #[arg(long)]
    pub(crate) port: Vec<String>,
    /// Time after which it expires, such as 12h or 90d (default: never)
    #[arg(long, value_name = "DURATION")]
    pub(crate) expires: Option<String>,
    /// Name or address under which it reaches a manager, with an optional port (repeatable; default: the managers')
    #[arg(long)]
    pub(crate) address: Vec<String>,
    /// Write a client certificate for Docker's client to this directory, instead of printing a key
    #[arg(long, value_name = "DIRECTORY")]
    pub(crate) cert_dir: Option<PathBuf>,
    /// Print a line for authorized_keys with the public key in this file, instead of a key
    #[arg(long, value_name = "FILE")]
    pub(crate) ssh_key: Option<PathBuf>,
    /// Print a password for the console, instead of a key
    #[arg(long)]
    pub(crate) console: bool,
}

#[derive(Args, Debug)]
pub(crate) struct AccessLogFlags {
    /// Number of entries to show; 0 shows all
    #[arg(short = 'n', long, default_value = "100")]
    pub(crate) last: u32,
    #[command(flatten)]
    pub(crate) list: ListFlags,
}
