//! Flags for the resource limits and isolation of build steps.

use clap::Args;

#[derive(Args, Debug, Default)]
pub(crate) struct BuildLimitFlags {
    /// Memory plus swap limit for RUN steps (-1 for unlimited swap)
    #[arg(long)]
    pub(crate) memory_swap: Option<String>,
    /// CPU CFS period for RUN steps, in microseconds
    #[arg(long, default_value_t = 0)]
    pub(crate) cpu_period: i64,
    /// CPU CFS quota for RUN steps, in microseconds
    #[arg(long, default_value_t = 0)]
    pub(crate) cpu_quota: i64,
    /// CPUs for RUN steps (0-3, 0,1)
    #[arg(long, default_value = "")]
    pub(crate) cpuset_cpus: String,
    /// Memory nodes for RUN steps
    #[arg(long, default_value = "")]
    pub(crate) cpuset_mems: String,
    /// Parent cgroup for RUN steps
    #[arg(long, default_value = "")]
    pub(crate) cgroup_parent: String,
    /// Ulimit for RUN steps (name=soft[:hard])
    #[arg(long)]
    pub(crate) ulimit: Vec<String>,
    /// Security option of RUN steps
    #[arg(long)]
    pub(crate) security_opt: Vec<String>,
    /// Squash the newly built layers into a single layer
    #[arg(long)]
    pub(crate) squash: bool,
    /// Isolation technology (only "default" exists on Linux)
    #[arg(long, default_value = "")]
    pub(crate) isolation: String,
    /// Compress the build context in transit (unnecessary for a local daemon)
    #[arg(long)]
    pub(crate) compress: bool,
    /// Skip image signature verification (signatures are never verified)
    #[arg(long, default_value_t = true)]
    pub(crate) disable_content_trust: bool,
}
