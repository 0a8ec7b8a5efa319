//! Flags of services that stock clients lack. Each sets the label `skep.FLAG`; an empty value removes it.

use clap::Args;

#[derive(Args, Debug, Default)]
pub(crate) struct OwnSettings {
    /// Run a job at these times (cron's five fields, @daily, @every 2h)
    #[arg(long)]
    schedule: Option<String>,
    /// Time zone of the schedules of runs and backups (default UTC)
    #[arg(long)]
    schedule_zone: Option<String>,
    /// A time that passed without a leader: run once (default), or skip
    #[arg(long)]
    schedule_missed: Option<String>,
    /// A time that comes during a run: skip (default), queue or replace
    #[arg(long)]
    schedule_overlap: Option<String>,
    /// Secret with the certificate and key for its host names, in place of ACME
    #[arg(long)]
    https_secret: Option<String>,
    /// Largest body of a request by HTTPS
    #[arg(long)]
    https_max_body: Option<String>,
    /// Time that an answer by HTTPS may take to begin (default 60s)
    #[arg(long)]
    https_timeout: Option<String>,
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
    /// Look this often whether the image's tag has moved, and roll that out
    #[arg(long)]
    follow_tag: Option<String>,
    /// Workers whose builds --follow-tag rolls out too (host names or ids, separated by commas)
    #[arg(long)]
    follow_tag_nodes: Option<String>,
    /// Named volumes: stay (default) or anywhere; exclusive (default) or shared in start-first updates
    #[arg(long)]
    volumes: Option<String>,
    /// Back up its volumes at these times
    #[arg(long)]
    backup: Option<String>,
    /// Folder on their node, or https://HOST/BUCKET[/FOLDER]
    #[arg(long)]
    backup_to: Option<String>,
    /// Backups to keep of each volume (default 7)
    #[arg(long)]
    backup_keep: Option<String>,
    /// Command to run inside before a backup, instead of pausing
    #[arg(long)]
    backup_command: Option<String>,
    /// Secret with the bucket's keys
    #[arg(long)]
    backup_secret: Option<String>,
    /// All capabilities and devices, on nodes that allow it
    #[arg(long)]
    privileged: Option<bool>,
    /// Device of the node, by path or CDI name (repeatable; replaces the list)
    #[arg(long)]
    device: Vec<String>,
    /// Security option (repeatable; replaces the list)
    #[arg(long)]
    security_opt: Vec<String>,
}

impl OwnSettings {
    /// Lists the flags that were given, each as its label and value.
    pub(crate) fn labels(&self) -> impl Iterator<Item = (String, String)> {
        let list = |given: &[String]| (!given.is_empty()).then(|| given.join(","));
        let all = [
            ("schedule", self.schedule.clone()),
            ("schedule-zone", self.schedule_zone.clone()),
            ("schedule-missed", self.schedule_missed.clone()),
            ("schedule-overlap", self.schedule_overlap.clone()),
            ("https-secret", self.https_secret.clone()),
            ("https-max-body", self.https_max_body.clone()),
            ("https-timeout", self.https_timeout.clone()),
            ("gpus", self.gpus.clone()),
            ("shm-size", self.shm_size.clone()),
            ("ipc", self.ipc.clone()),
            ("pid", self.pid.clone()),
            ("follow-tag", self.follow_tag.clone()),
            ("follow-tag-nodes", self.follow_tag_nodes.clone()),
            ("volumes", self.volumes.clone()),
            ("backup", self.backup.clone()),
            ("backup-to", self.backup_to.clone()),
            ("backup-keep", self.backup_keep.clone()),
            ("backup-command", self.backup_command.clone()),
            ("backup-secret", self.backup_secret.clone()),
            ("privileged", self.privileged.map(|is_on| if is_on { "true" } else { "" }.to_owned())),
            ("devices", list(&self.device)),
            ("security-opt", list(&self.security_opt)),
        ];
        all.into_iter().filter_map(|(name, value)| Some((format!("skep.{name}"), value?)))
    }
}
