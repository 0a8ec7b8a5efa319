//! The flags that `service backup` and `swarm backup` share.

use clap::Args;

#[derive(Args, Debug)]
pub(crate) struct BackupRemedyFlags {
    /// Go on although the destination lacks the earlier backups, or has another repository
    #[arg(long)]
    pub(crate) accept_destination: bool,
    /// First remove the repository's locks; make sure that no other process works on it
    #[arg(long)]
    pub(crate) unlock: bool,
    /// First remove expired backups and all unused data from the repository
    #[arg(long)]
    pub(crate) prune: bool,
}
