//! Rarely used flags of `run` and `create`.

use clap::Args;

#[derive(Args, Debug, Default)]
pub(crate) struct RarelyUsedContainerFlags {
    /// Option of the storage driver (size=10G)
    #[arg(long)]
    pub(crate) storage_opt: Vec<String>,
    /// Link-local address of the container
    #[arg(long)]
    pub(crate) link_local_ip: Vec<String>,
    /// Isolation technology (only "default" exists on Linux)
    #[arg(long, default_value = "")]
    pub(crate) isolation: String,
    /// Skip image signature verification (signatures are never verified)
    #[arg(long, default_value_t = true)]
    pub(crate) disable_content_trust: bool,
}
