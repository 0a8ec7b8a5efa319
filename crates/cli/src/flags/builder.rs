//! Flags of the `builder` subcommands.

use super::image::ImageBuildFlags;
use clap::{Args, Subcommand};

#[derive(Subcommand, Debug)]
pub(crate) enum BuilderCommand {
    /// Build an image from a Dockerfile
    Build(Box<ImageBuildFlags>),
    /// Remove build caches
    Prune(BuilderPruneFlags),
}

#[derive(Args, Debug)]
pub(crate) struct BuilderPruneFlags {
    /// Also remove cached build steps and the images that only they use
    #[arg(short, long)]
    pub(crate) all: bool,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    pub(crate) force: bool,
    /// Filter by key=value (until, id; repeatable)
    #[arg(long)]
    pub(crate) filter: Vec<String>,
    /// Amount of the most recently used cache to keep
    #[arg(long)]
    pub(crate) keep_storage: Option<String>,
}
