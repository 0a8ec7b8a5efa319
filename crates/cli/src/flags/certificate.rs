//! The `certificate` subcommands.

use super::ListFlags;
use clap::Subcommand;

#[derive(Subcommand, Debug)]
pub(crate) enum CertificateCommand {
    /// List the certificates of HTTPS routes
    #[command(visible_alias = "list")]
    Ls(ListFlags),
    /// Order new certificates now, and wait for them
    Renew {
        /// Host names, as in the routes
        #[arg(required = true, value_name = "HOST")]
        hosts: Vec<String>,
    },
}
