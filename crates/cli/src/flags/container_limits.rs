//! Flags for a container's resource limits.

use clap::Args;

#[derive(Args, Debug, Default)]
pub(crate) struct ResourceLimitFlags {
    /// Memory limit
    #[arg(short, long)]
    pub(crate) memory: Option<String>,
    /// Soft memory limit
    #[arg(long)]
    pub(crate) memory_reservation: Option<String>,
    /// Memory plus swap limit (-1 for unlimited swap)
    #[arg(long)]
    pub(crate) memory_swap: Option<String>,
    /// Number of CPUs
    #[arg(long)]
    pub(crate) cpus: Option<String>,
    /// CPU shares (relative weight)
    #[arg(short, long, default_value_t = 0)]
    pub(crate) cpu_shares: i64,
    /// CPU CFS period in microseconds
    #[arg(long, default_value_t = 0)]
    pub(crate) cpu_period: i64,
    /// CPU CFS quota in microseconds
    #[arg(long, default_value_t = 0)]
    pub(crate) cpu_quota: i64,
    /// CPUs to run on (0-3, 0,1)
    #[arg(long, default_value = "")]
    pub(crate) cpuset_cpus: String,
    /// NUMA memory nodes to use
    #[arg(long, default_value = "")]
    pub(crate) cpuset_mems: String,
    /// Maximum number of processes (-1 for unlimited)
    #[arg(long, default_value_t = 0)]
    pub(crate) pids_limit: i64,
    /// Set a ulimit (name=soft[:hard])
    #[arg(long)]
    pub(crate) ulimit: Vec<String>,
    /// Disable the OOM killer for the container
    #[arg(long)]
    pub(crate) oom_kill_disable: bool,
    /// Adjust the container's OOM score (-1000 to 1000)
    #[arg(long, default_value_t = 0)]
    pub(crate) oom_score_adj: i32,
    /// Parent cgroup of the container
    #[arg(long, default_value = "")]
    pub(crate) cgroup_parent: String,
    /// Memory swappiness of the container (0 to 100)
    #[arg(long)]
    pub(crate) memory_swappiness: Option<i64>,
    /// Relative block IO weight (10 to 1000)
    #[arg(long, default_value_t = 0)]
    pub(crate) blkio_weight: u16,
    /// Relative block IO weight for one device (/dev/sda:200)
    #[arg(long)]
    pub(crate) blkio_weight_device: Vec<String>,
    /// CPU real-time period in microseconds
    #[arg(long, default_value_t = 0)]
    pub(crate) cpu_rt_period: i64,
    /// CPU real-time runtime per period in microseconds
    #[arg(long, default_value_t = 0)]
    pub(crate) cpu_rt_runtime: i64,
    /// Kernel memory limit (not supported by current kernels)
    #[arg(long)]
    pub(crate) kernel_memory: Option<String>,
    /// Limit the read rate from a device, in bytes per second (/dev/sda:1mb)
    #[arg(long)]
    pub(crate) device_read_bps: Vec<String>,
    /// Limit the read operations per second from a device (/dev/sda:1000)
    #[arg(long)]
    pub(crate) device_read_iops: Vec<String>,
    /// Limit the write rate to a device, in bytes per second
    #[arg(long)]
    pub(crate) device_write_bps: Vec<String>,
    /// Limit the write operations per second to a device
    #[arg(long)]
    pub(crate) device_write_iops: Vec<String>,
}
