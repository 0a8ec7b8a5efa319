//! Flags of the `manifest` subcommands.

use clap::{Args, Subcommand};

#[derive(Subcommand, Debug)]
pub(crate) enum ManifestCommand {
    /// Set the platform of an image in a manifest list
    Annotate(AnnotateFlags),
    /// Create a local multi-platform manifest list for pushing
    Create(ManifestCreateFlags),
    /// Show an image manifest or a manifest list
    Inspect(ManifestInspectFlags),
    /// Push a manifest list to a registry
    Push(PushFlags),
    /// Remove local manifest lists
    Rm(RmFlags),
}

#[derive(Args, Debug)]
pub(crate) struct AnnotateFlags {
    /// Set the architecture
    #[arg(long, default_value = "")]
    pub(crate) arch: String,
    /// Set the operating system
    #[arg(long, default_value = "")]
    pub(crate) os: String,
    /// Feature of the operating system (repeatable)
    #[arg(long)]
    pub(crate) os_features: Vec<String>,
    /// Version of the operating system
    #[arg(long, default_value = "")]
    pub(crate) os_version: String,
    /// Variant of the architecture
    #[arg(long, default_value = "")]
    pub(crate) variant: String,
    /// Name of the manifest list
    pub(crate) list: String,
    /// Image in the manifest list
    pub(crate) image: String,
}

#[derive(Args, Debug)]
pub(crate) struct ManifestCreateFlags {
    /// Add to an existing manifest list
    #[arg(short, long)]
    pub(crate) amend: bool,
    /// Allow a registry without TLS or with an untrusted certificate
    #[arg(long)]
    pub(crate) insecure: bool,
    /// Name of the manifest list
    pub(crate) list: String,
    /// Images in registries, one for each platform
    #[arg(required = true, value_name = "IMAGE")]
    pub(crate) images: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct ManifestInspectFlags {
    /// Allow a registry without TLS or with an untrusted certificate
    #[arg(long)]
    pub(crate) insecure: bool,
    /// Also show the image's name and platform
    #[arg(short, long)]
    pub(crate) verbose: bool,
    /// An image or manifest list, or a local manifest list followed by one of its images
    #[arg(required = true, num_args = 1..=2, value_name = "NAME")]
    pub(crate) names: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct PushFlags {
    /// Allow a registry without TLS or with an untrusted certificate
    #[arg(long)]
    pub(crate) insecure: bool,
    /// Remove the local manifest list after pushing it
    #[arg(short, long)]
    pub(crate) purge: bool,
    /// Name of the manifest list
    pub(crate) list: String,
}

#[derive(Args, Debug)]
pub(crate) struct RmFlags {
    /// Names of the manifest lists
    #[arg(required = true, value_name = "LIST")]
    pub(crate) lists: Vec<String>,
}
