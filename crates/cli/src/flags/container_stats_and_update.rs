//! Flags of `stats` and `update`.

use clap::Args;

#[derive(Args, Debug)]
pub(crate) struct StatsFlags {
    /// Include stopped containers
    #[arg(short, long)]
    pub(crate) all: bool,
    /// Output format: "table", "table TEMPLATE", "json" or a Go template
    #[arg(long, default_value = "")]
    pub(crate) format: String,
    /// Print one sample instead of streaming
    #[arg(long)]
    pub(crate) no_stream: bool,
    /// Do not truncate IDs
    #[arg(long)]
    pub(crate) no_trunc: bool,
    /// Containers to show (default: all running containers)
    pub(crate) containers: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct UpdateFlags {
    /// Relative block IO weight (10 to 1000)
    #[arg(long)]
    pub(crate) blkio_weight: Option<u16>,
    /// CPU CFS period in microseconds
    #[arg(long)]
    pub(crate) cpu_period: Option<i64>,
    /// CPU CFS quota in microseconds
    #[arg(long)]
    pub(crate) cpu_quota: Option<i64>,
    /// CPU real-time period in microseconds
    #[arg(long)]
    pub(crate) cpu_rt_period: Option<i64>,
    /// CPU real-time runtime per period in microseconds
    #[arg(long)]
    pub(crate) cpu_rt_runtime: Option<i64>,
    /// CPU shares (relative weight)
    #[arg(short, long)]
    pub(crate) cpu_shares: Option<i64>,
    /// Number of CPUs
    #[arg(long)]
    pub(crate) cpus: Option<String>,
    /// CPUs to run on (0-3, 0,1)
    #[arg(long)]
    pub(crate) cpuset_cpus: Option<String>,
    /// NUMA memory nodes to use
    #[arg(long)]
    pub(crate) cpuset_mems: Option<String>,
    /// Memory limit
    #[arg(short, long)]
    pub(crate) memory: Option<String>,
    /// Soft memory limit
    #[arg(long)]
    pub(crate) memory_reservation: Option<String>,
    /// Memory plus swap limit (-1 for unlimited swap)
    #[arg(long)]
    pub(crate) memory_swap: Option<String>,
    /// Maximum number of processes (-1 for unlimited)
    #[arg(long)]
    pub(crate) pids_limit: Option<i64>,
    /// Restart policy: no, always, unless-stopped or on-failure[:N]
    #[arg(long)]
    pub(crate) restart: Option<String>,
    /// Containers by name or id
    #[arg(required = true, value_name = "CONTAINER")]
    pub(crate) containers: Vec<String>,
}
