//! Flags of the web console and its user management.

use clap::{Args, Subcommand};
use std::path::PathBuf;

#[derive(Args, Debug)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct ConsoleFlags {
    #[command(subcommand)]
    pub(crate) verb: Option<ConsoleUserCommand>,
    /// Port to listen on at localhost (default: any free port)
    #[arg(short, long, default_value = "0", conflicts_with = "listen")]
    pub(crate) port: u16,
    /// Address and port on which to serve HTTPS with user logins (default: localhost only, with a one-time login link)
    #[arg(long, value_name = "ADDRESS", requires = "cert")]
    pub(crate) listen: Option<String>,
    /// PEM file with the certificate chain and key; a self-signed one is created if it does not exist
    #[arg(long, value_name = "FILE", requires = "listen")]
    pub(crate) cert: Option<PathBuf>,
    /// Exit when standard input is closed
    #[arg(long, hide = true)]
    pub(crate) until_eof: bool,
    #[command(flatten)]
    pub(crate) file: UsersFileFlags,
}

#[derive(Args, Debug)]
pub(crate) struct UsersFileFlags {
    /// File that stores the console's users
    #[arg(long, value_name = "FILE", default_value = "/etc/skep/console-users")]
    pub(crate) users: PathBuf,
}

#[derive(Subcommand, Debug)]
pub(crate) enum ConsoleUserCommand {
    /// Add or update a console user on the daemon's host; prompts for the password, or reads it from standard input
    Adduser {
        /// Role of the user: "look" can read everything except secrets and files; "change" is equivalent to root on
        /// every node
        #[arg(long, default_value = "look", value_parser = ["look", "change", "view", "admin"])]
        role: String,
        /// Name to log in with
        name: String,
        #[command(flatten)]
        file: UsersFileFlags,
    },
    /// Remove a user and end their sessions
    Rmuser {
        /// Name of the user
        name: String,
        #[command(flatten)]
        file: UsersFileFlags,
    },
    /// List the users
    Users(UsersFileFlags),
}
