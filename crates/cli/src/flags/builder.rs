//! Flags of the `builder` subcommands.

use super::image::ImageBuildFlags;
use clap::{Args, Subcommand};

#[derive(Subcommand, Debug)]
pub(crate) enum BuilderCommand {
    /// Build an image from a Dockerfile
    #[command(alias = "b")]
    Build(Box<ImageBuildFlags>),
    /// Show the builder's name and driver
    Inspect(BuilderInspectFlags),
    /// List the builders; there is one
    Ls,
    /// Show the version of buildx that the builder's commands follow
    Version,
    /// Select the builder; there is only "default"
    Use {
        /// The builder's name
        #[arg(value_parser = ["default"])]
        name: String,
    },
    /// Build the targets of a bake file (not supported)
    #[command(hide = true, disable_help_flag = true)]
    Bake(super::UnsupportedArgs),
    /// Create a builder (not supported)
    #[command(hide = true, disable_help_flag = true)]
    Create(super::UnsupportedArgs),
    /// Remove build caches
    Prune(BuilderPruneFlags),
}

#[derive(Args, Debug)]
pub(crate) struct BuilderInspectFlags {
    /// Start the builder first (no effect)
    #[arg(long)]
    pub(crate) bootstrap: bool,
    /// The builder's name
    #[arg(value_parser = ["default"])]
    pub(crate) name: Option<String>,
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
    #[arg(long, visible_alias = "reserved-space", alias = "max-used-space")]
    pub(crate) keep_storage: Option<String>,
}
