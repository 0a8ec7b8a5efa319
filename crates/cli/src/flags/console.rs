//! The web console and its users.

use clap::{Args, Subcommand};
use std::path::PathBuf;

#[derive(Args, Debug)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct Console {
    #[command(subcommand)]
    pub(crate) verb: Option<Account>,
    /// Port on the loopback (default: a free one)
    #[arg(short, long, default_value = "0", conflicts_with = "listen")]
    pub(crate) port: u16,
    /// Serve named users by HTTPS on this address and port, instead of one link on the loopback
    #[arg(long, value_name = "ADDRESS", requires = "cert")]
    pub(crate) listen: Option<String>,
    /// Certificate chain and key as one PEM file; a missing one is made, self-signed
    #[arg(long, value_name = "FILE", requires = "listen")]
    pub(crate) cert: Option<PathBuf>,
    /// End when standard input does
    #[arg(long, hide = true)]
    pub(crate) until_eof: bool,
    #[command(flatten)]
    pub(crate) file: File,
}

#[derive(Args, Debug)]
pub(crate) struct File {
    /// File of the users
    #[arg(long, value_name = "FILE", default_value = "/etc/skep/console-users")]
    pub(crate) users: PathBuf,
}

#[derive(Subcommand, Debug)]
pub(crate) enum Account {
    /// Add a user of this machine's console, or change one; asks for the password, or reads it from standard input
    Adduser {
        /// look sees all but secrets and files; change is as mighty as root on every node
        #[arg(long, default_value = "look", value_parser = ["look", "change"])]
        role: String,
        /// Name to log in with
        name: String,
        #[command(flatten)]
        file: File,
    },
    /// Remove a user, whose sessions end
    Rmuser {
        /// Name of the user
        name: String,
        #[command(flatten)]
        file: File,
    },
    /// List the users
    Users(File),
}
