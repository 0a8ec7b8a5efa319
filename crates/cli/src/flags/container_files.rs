//! Flags of the subcommands for a container's files: cp, diff, export and commit.

use clap::Args;

#[derive(Args, Debug)]
#[command(
    override_usage = "skep cp [OPTIONS] CONTAINER:SRC_PATH DEST_PATH|-\n       skep cp [OPTIONS] SRC_PATH|- CONTAINER:DEST_PATH"
)]
pub(crate) struct CpFlags {
    /// Preserve file owners and groups
    #[arg(short, long)]
    pub(crate) archive: bool,
    /// Follow a symlink in the source path
    #[arg(short = 'L', long)]
    pub(crate) follow_link: bool,
    /// Do not print a summary of the copy
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// CONTAINER:PATH, a path, or - for a tar archive on standard input
    pub(crate) source: String,
    /// CONTAINER:PATH, a path, or - for a tar archive on standard output
    pub(crate) destination: String,
}

#[derive(Args, Debug)]
pub(crate) struct DiffFlags {
    /// Container by name or id
    pub(crate) container: String,
}

#[derive(Args, Debug)]
pub(crate) struct ExportFlags {
    /// File to write instead of standard output
    #[arg(short, long)]
    pub(crate) output: Option<String>,
    /// Container by name or id
    pub(crate) container: String,
}

#[derive(Args, Debug)]
pub(crate) struct CommitFlags {
    /// Author of the image
    #[arg(short, long, default_value = "")]
    pub(crate) author: String,
    /// Apply a Dockerfile instruction (repeatable)
    #[arg(short, long)]
    pub(crate) change: Vec<String>,
    /// Commit message
    #[arg(short, long, default_value = "")]
    pub(crate) message: String,
    /// Pause the container during the commit (default: true)
    #[arg(short, long, default_value_t = true)]
    pub(crate) pause: bool,
    /// Container by name or id
    pub(crate) container: String,
    /// Name of the new image (REPOSITORY[:TAG])
    pub(crate) reference: Option<String>,
}
