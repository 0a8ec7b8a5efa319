//! skep-specific service flags. Each sets the label `skep.FLAG`, and an empty value removes the label.

use super::service_route_settings::RouteSettingFlags;
use clap::Args;

#[derive(Args, Debug, Default)]
pub(crate) struct SkepLabelFlags {
    /// Run a job at these times (cron's five fields, @daily, @every 2h)
    #[arg(long)]
    schedule: Option<String>,
    /// Time zone for job and backup schedules (default UTC)
    #[arg(long)]
    schedule_zone: Option<String>,
    /// What to do if a scheduled run was missed while the swarm had no leader: run once (default), or skip
    #[arg(long)]
    schedule_missed: Option<String>,
    /// What to do if a run is due while another is active: skip (default), queue or replace
    #[arg(long)]
    schedule_overlap: Option<String>,
    #[command(flatten)]
    routes: RouteSettingFlags,
    /// Fewest replicas under autoscaling (default 1); with 0, an idle service stops until its next HTTPS request
    #[arg(long)]
    autoscale_min: Option<String>,
    /// Most replicas under autoscaling
    #[arg(long)]
    autoscale_max: Option<String>,
    /// Add replicas above this CPU usage per replica, such as 70%
    #[arg(long)]
    autoscale_cpu: Option<String>,
    /// Add replicas above this number of concurrent HTTPS requests per replica
    #[arg(long)]
    autoscale_requests: Option<String>,
    /// Time for which the load must stay low before replicas are removed (default 5m)
    #[arg(long)]
    autoscale_delay: Option<String>,
    /// GPUs for each task, or "all"
    #[arg(long)]
    gpus: Option<String>,
    /// Size of /dev/shm
    #[arg(long)]
    shm_size: Option<String>,
    /// IPC namespace (host, private, shareable, none)
    #[arg(long)]
    ipc: Option<String>,
    /// PID namespace (host)
    #[arg(long)]
    pid: Option<String>,
    /// Check the image's tag at this interval, and roll out a new image if it changed
    #[arg(long)]
    follow_tag: Option<String>,
    /// Worker nodes whose locally built images --follow-tag may deploy (comma-separated hostnames or IDs)
    #[arg(long)]
    follow_tag_nodes: Option<String>,
    /// Keep tasks with their named volumes (stay, the default) or not (anywhere); allow two writers during
    /// start-first updates (shared) or not (exclusive, the default)
    #[arg(long)]
    volumes: Option<String>,
    /// Keep tasks on the node of their bind mounts (stay), or not (anywhere)
    #[arg(long)]
    bind_mounts: Option<String>,
    /// Keep a standby copy of the service's volumes on another node (1), or none (0)
    #[arg(long)]
    standby: Option<String>,
    /// Time between updates of the standby (default 10s)
    #[arg(long)]
    standby_interval: Option<String>,
    /// Switch to the standby when the node is lost (auto), or wait for "skep volume failover" (manual, the default)
    #[arg(long)]
    failover: Option<String>,
    /// Do not fail over automatically to a standby that is older than this (default 5m)
    #[arg(long)]
    failover_max_age: Option<String>,
    /// Back up the service's volumes on this schedule
    #[arg(long)]
    backup: Option<String>,
    /// Backup destination: a directory on the volumes' node, or https://HOST/BUCKET[/DIRECTORY]
    #[arg(long)]
    backup_to: Option<String>,
    /// Number of backups to keep of each volume, or in a repository of each replica (default 7)
    #[arg(long)]
    backup_keep: Option<String>,
    /// Command to run in the container before a backup, instead of pausing it
    #[arg(long)]
    backup_command: Option<String>,
    /// If no snapshot can be made, fail the backup (short, the default), or pause the tasks until it is written (long)
    #[arg(long)]
    backup_pause: Option<String>,
    /// Secret with the access keys of the backup bucket
    #[arg(long)]
    backup_secret: Option<String>,
    /// Secret with a password; backups then go to an encrypted restic repository instead of tars
    #[arg(long)]
    backup_password_secret: Option<String>,
    /// Number of days whose last backup stays in the repository
    #[arg(long)]
    backup_keep_daily: Option<String>,
    /// Number of weeks whose last backup stays in the repository
    #[arg(long)]
    backup_keep_weekly: Option<String>,
    /// Number of months whose last backup stays in the repository
    #[arg(long)]
    backup_keep_monthly: Option<String>,
    /// Schedule on which the repository is read back and verified, or off (default @weekly)
    #[arg(long)]
    backup_check: Option<String>,
    /// Give the containers all capabilities and devices, on nodes that allow it
    #[arg(long)]
    privileged: Option<bool>,
    /// Add a host device by path or CDI name (repeatable; replaces the list)
    #[arg(long)]
    device: Vec<String>,
    /// Security option (repeatable; replaces the list)
    #[arg(long)]
    security_opt: Vec<String>,
}

impl SkepLabelFlags {
    /// Converts the flags that were given to service labels, as `(skep.FLAG, value)` pairs.
    pub(crate) fn to_labels(&self) -> impl Iterator<Item = (String, String)> {
        let list = |given: &[String]| (!given.is_empty()).then(|| given.join(","));
        let all = [
            ("schedule", self.schedule.clone()),
            ("schedule-zone", self.schedule_zone.clone()),
            ("schedule-missed", self.schedule_missed.clone()),
            ("schedule-overlap", self.schedule_overlap.clone()),
            ("autoscale-min", self.autoscale_min.clone()),
            ("autoscale-max", self.autoscale_max.clone()),
            ("autoscale-cpu", self.autoscale_cpu.clone()),
            ("autoscale-requests", self.autoscale_requests.clone()),
            ("autoscale-delay", self.autoscale_delay.clone()),
            ("gpus", self.gpus.clone()),
            ("shm-size", self.shm_size.clone()),
            ("ipc", self.ipc.clone()),
            ("pid", self.pid.clone()),
            ("follow-tag", self.follow_tag.clone()),
            ("follow-tag-nodes", self.follow_tag_nodes.clone()),
            ("volumes", self.volumes.clone()),
            ("bind-mounts", self.bind_mounts.clone()),
            ("standby", self.standby.clone()),
            ("standby-interval", self.standby_interval.clone()),
            ("failover", self.failover.clone()),
            ("failover-max-age", self.failover_max_age.clone()),
            ("backup", self.backup.clone()),
            ("backup-to", self.backup_to.clone()),
            ("backup-keep", self.backup_keep.clone()),
            ("backup-command", self.backup_command.clone()),
            ("backup-pause", self.backup_pause.clone()),
            ("backup-secret", self.backup_secret.clone()),
            ("backup-password-secret", self.backup_password_secret.clone()),
            ("backup-keep-daily", self.backup_keep_daily.clone()),
            ("backup-keep-weekly", self.backup_keep_weekly.clone()),
            ("backup-keep-monthly", self.backup_keep_monthly.clone()),
            ("backup-check", self.backup_check.clone()),
            ("privileged", self.privileged.map(|is_on| if is_on { "true" } else { "" }.to_owned())),
            ("devices", list(&self.device)),
            ("security-opt", list(&self.security_opt)),
        ];
        all.into_iter()
            .filter_map(|(name, value)| Some((format!("skep.{name}"), value?)))
            .chain(self.routes.to_labels())
    }
}
