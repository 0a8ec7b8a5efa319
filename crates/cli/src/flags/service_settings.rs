//! Flags that `service create` and `service update` share.

use super::choice_parser::one_of;
use super::container::HealthFlags;
use clap::Args;
use std::time::Duration;

/// Flags that control whether a command waits for tasks to converge.
#[derive(Args, Debug, Default)]
pub(crate) struct WaitForTasksFlags {
    /// Do not wait for the service to converge
    #[arg(short, long)]
    pub(crate) detach: bool,
    /// Suppress progress output
    #[arg(short, long)]
    pub(crate) quiet: bool,
    #[command(flatten)]
    pub(crate) timeout: ProgressTimeoutFlag,
}

/// The flag that limits a wait for tasks.
#[derive(Args, Debug, Default, Clone, Copy)]
pub(crate) struct ProgressTimeoutFlag {
    /// Fail after this long without progress (0 for no limit). Pulls, running jobs, health check start periods and
    /// configured delays count as progress
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = parse_timeout)]
    pub(crate) progress_timeout: Duration,
}

fn parse_timeout(text: &str) -> Result<Duration, String> {
    skep_units::duration::parse(text).ok_or_else(|| "expected a duration such as 90s or 5m".to_owned())
}

/// Flags with the same meaning in `create` and `update`.
#[derive(Args, Debug, Default)]
pub(crate) struct CommonServiceFlags {
    /// Endpoint mode: one virtual IP for all tasks (vip), or DNS round robin (dnsrr)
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
    /// Allocate a pseudo-TTY
    #[arg(short, long)]
    pub(crate) tty: Option<bool>,
    /// Mount the root filesystem read-only
    #[arg(long)]
    pub(crate) read_only: Option<bool>,
    /// User (name|uid[:group|gid])
    #[arg(short, long)]
    pub(crate) user: Option<String>,
    /// Working directory
    #[arg(short, long)]
    pub(crate) workdir: Option<String>,
    /// Signal that stops the containers
    #[arg(long)]
    pub(crate) stop_signal: Option<String>,
    /// Time between the stop signal and SIGKILL
    #[arg(long)]
    pub(crate) stop_grace_period: Option<String>,
    /// Limit the number of CPUs per task
    #[arg(long)]
    pub(crate) limit_cpu: Option<String>,
    /// Limit the memory per task
    #[arg(long)]
    pub(crate) limit_memory: Option<String>,
    /// Limit the swap per task, on top of its memory; -1 for no limit
    #[arg(long, allow_hyphen_values = true)]
    pub(crate) memory_swap: Option<String>,
    /// How readily a task's memory is swapped out, from 0 to 100; -1 for the host's setting
    #[arg(long, allow_hyphen_values = true)]
    pub(crate) memory_swappiness: Option<i64>,
    /// Limit the number of processes per task
    #[arg(long)]
    pub(crate) limit_pids: Option<i64>,
    /// CPUs to reserve
    #[arg(long)]
    pub(crate) reserve_cpu: Option<String>,
    /// Memory to reserve
    #[arg(long)]
    pub(crate) reserve_memory: Option<String>,
    /// Maximum number of tasks per node
    #[arg(long)]
    pub(crate) replicas_max_per_node: Option<u64>,
    /// Condition under which an exited task is restarted
    #[arg(long, value_parser = one_of(&["none", "on-failure", "any"]))]
    pub(crate) restart_condition: Option<String>,
    /// Delay before a task is restarted
    #[arg(long)]
    pub(crate) restart_delay: Option<String>,
    /// Maximum number of restarts (0: no limit)
    #[arg(long)]
    pub(crate) restart_max_attempts: Option<u64>,
    /// Time window in which restarts are counted
    #[arg(long)]
    pub(crate) restart_window: Option<String>,
    /// Maximum number of tasks updated at once (0: all)
    #[arg(long)]
    pub(crate) update_parallelism: Option<u64>,
    /// Delay between task updates
    #[arg(long)]
    pub(crate) update_delay: Option<String>,
    /// Action when tasks of an update fail
    #[arg(long, value_parser = one_of(&["pause", "continue", "rollback"]))]
    pub(crate) update_failure_action: Option<String>,
    /// How long to monitor a task for failure after its update
    #[arg(long)]
    pub(crate) update_monitor: Option<String>,
    /// Failure ratio tolerated during an update
    #[arg(long)]
    pub(crate) update_max_failure_ratio: Option<f32>,
    /// Whether the old task stops before the new one starts
    #[arg(long, value_parser = one_of(&["stop-first", "start-first"]))]
    pub(crate) update_order: Option<String>,
    /// Maximum number of tasks rolled back at once (0: all)
    #[arg(long)]
    pub(crate) rollback_parallelism: Option<u64>,
    /// Delay between task rollbacks
    #[arg(long)]
    pub(crate) rollback_delay: Option<String>,
    /// Action when tasks of a rollback fail
    #[arg(long, value_parser = one_of(&["pause", "continue"]))]
    pub(crate) rollback_failure_action: Option<String>,
    /// How long to monitor a task for failure after its rollback
    #[arg(long)]
    pub(crate) rollback_monitor: Option<String>,
    /// Failure ratio tolerated during a rollback
    #[arg(long)]
    pub(crate) rollback_max_failure_ratio: Option<f32>,
    /// Whether a rollback stops each task before or after starting its replacement
    #[arg(long, value_parser = one_of(&["stop-first", "start-first"]))]
    pub(crate) rollback_order: Option<String>,
    /// Logging driver for the service
    #[arg(long)]
    pub(crate) log_driver: Option<String>,
    /// Log driver option
    #[arg(long)]
    pub(crate) log_opt: Vec<String>,
    /// Adjust the containers' OOM score
    #[arg(long)]
    pub(crate) oom_score_adj: Option<i32>,
    #[command(flatten)]
    pub(crate) health: HealthFlags,
    #[command(flatten)]
    pub(crate) own: super::service_skep_labels::SkepLabelFlags,
}
