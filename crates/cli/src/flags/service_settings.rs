//! Flags that `service create` and `service update` share.

use super::container::HealthFlags;
use super::words::one_of;
use clap::Args;

/// How a verb that changes tasks ends.
#[derive(Args, Debug, Default)]
pub(crate) struct Convergence {
    /// Do not wait for the tasks
    #[arg(short, long)]
    pub(crate) detach: bool,
    /// No progress
    #[arg(short, long)]
    pub(crate) quiet: bool,
}

/// Flags with the same meaning in `create` and `update`.
#[derive(Args, Debug, Default)]
pub(crate) struct Common {
    /// One address for all tasks, or the addresses of all in turn
    #[arg(long, value_parser = one_of(&["vip", "dnsrr"]))]
    pub(crate) endpoint_mode: Option<String>,
    /// Replace the image's entrypoint
    #[arg(long)]
    pub(crate) entrypoint: Option<String>,
    /// Host name (templates such as {{.Task.Slot}} allowed)
    #[arg(long)]
    pub(crate) hostname: Option<String>,
    /// Run a small init as process 1
    #[arg(long)]
    pub(crate) init: Option<bool>,
    /// Give it a terminal
    #[arg(short, long)]
    pub(crate) tty: Option<bool>,
    /// Root filesystem read-only
    #[arg(long)]
    pub(crate) read_only: Option<bool>,
    /// User (name|uid[:group|gid])
    #[arg(short, long)]
    pub(crate) user: Option<String>,
    /// Working directory
    #[arg(short, long)]
    pub(crate) workdir: Option<String>,
    /// Signal that stops it
    #[arg(long)]
    pub(crate) stop_signal: Option<String>,
    /// Time between the stop signal and SIGKILL
    #[arg(long)]
    pub(crate) stop_grace_period: Option<String>,
    /// Number of CPUs
    #[arg(long)]
    pub(crate) limit_cpu: Option<String>,
    /// Memory limit
    #[arg(long)]
    pub(crate) limit_memory: Option<String>,
    /// Limit of processes
    #[arg(long)]
    pub(crate) limit_pids: Option<i64>,
    /// CPUs to reserve
    #[arg(long)]
    pub(crate) reserve_cpu: Option<String>,
    /// Memory to reserve
    #[arg(long)]
    pub(crate) reserve_memory: Option<String>,
    /// Tasks on one node at most
    #[arg(long)]
    pub(crate) replicas_max_per_node: Option<u64>,
    /// When a task that ended is replaced
    #[arg(long, value_parser = one_of(&["none", "on-failure", "any"]))]
    pub(crate) restart_condition: Option<String>,
    /// Time before a task is replaced
    #[arg(long)]
    pub(crate) restart_delay: Option<String>,
    /// Replacements at most (0: no limit)
    #[arg(long)]
    pub(crate) restart_max_attempts: Option<u64>,
    /// Time in which replacements are counted
    #[arg(long)]
    pub(crate) restart_window: Option<String>,
    /// Tasks updated at a time (0: all)
    #[arg(long)]
    pub(crate) update_parallelism: Option<u64>,
    /// Time between updates
    #[arg(long)]
    pub(crate) update_delay: Option<String>,
    /// Action when tasks of an update fail
    #[arg(long, value_parser = one_of(&["pause", "continue", "rollback"]))]
    pub(crate) update_failure_action: Option<String>,
    /// Time a task is watched after its update
    #[arg(long)]
    pub(crate) update_monitor: Option<String>,
    /// Share of failures that is tolerated
    #[arg(long)]
    pub(crate) update_max_failure_ratio: Option<f32>,
    /// Whether the old task stops before the new one starts
    #[arg(long, value_parser = one_of(&["stop-first", "start-first"]))]
    pub(crate) update_order: Option<String>,
    /// Tasks rolled back at a time (0: all)
    #[arg(long)]
    pub(crate) rollback_parallelism: Option<u64>,
    /// Time between rollbacks
    #[arg(long)]
    pub(crate) rollback_delay: Option<String>,
    /// Action when tasks of a rollback fail
    #[arg(long, value_parser = one_of(&["pause", "continue"]))]
    pub(crate) rollback_failure_action: Option<String>,
    /// Time a task is watched after its rollback
    #[arg(long)]
    pub(crate) rollback_monitor: Option<String>,
    /// Share of failures that is tolerated
    #[arg(long)]
    pub(crate) rollback_max_failure_ratio: Option<f32>,
    /// Whether the newer task stops before the older one starts
    #[arg(long, value_parser = one_of(&["stop-first", "start-first"]))]
    pub(crate) rollback_order: Option<String>,
    /// Log driver
    #[arg(long)]
    pub(crate) log_driver: Option<String>,
    /// Log driver option
    #[arg(long)]
    pub(crate) log_opt: Vec<String>,
    /// How readily it is killed when memory runs out
    #[arg(long)]
    pub(crate) oom_score_adj: Option<i32>,
    #[command(flatten)]
    pub(crate) health: HealthFlags,
    #[command(flatten)]
    pub(crate) own: super::service_own::OwnSettings,
}
