//! The flags of `swarm update` that set the swarm's own backup plan.

use clap::Args;

#[derive(Args, Debug)]
pub(crate) struct SwarmBackupPlanFlags {
    /// Back up the swarm's state and built images on this schedule
    #[arg(long)]
    backup: Option<String>,
    /// Backup destination: a directory on the managers, or https://HOST/BUCKET[/DIRECTORY]
    #[arg(long)]
    backup_to: Option<String>,
    /// Secret with the access keys of the backup bucket
    #[arg(long)]
    backup_secret: Option<String>,
    /// Secret with the password of the swarm's repository
    #[arg(long)]
    backup_password_secret: Option<String>,
    /// Number of newest backups to keep (default 7)
    #[arg(long)]
    backup_keep: Option<String>,
    /// Number of days whose last backup is kept
    #[arg(long)]
    backup_keep_daily: Option<String>,
    /// Number of weeks whose last backup is kept
    #[arg(long)]
    backup_keep_weekly: Option<String>,
    /// Number of months whose last backup is kept
    #[arg(long)]
    backup_keep_monthly: Option<String>,
    /// Schedule after which the next backup reads the repository back, or off (default @weekly)
    #[arg(long)]
    backup_check: Option<String>,
}

impl SwarmBackupPlanFlags {
    /// Returns each label of the swarm with the value of its flag, if that was given.
    pub(crate) fn to_labels(&self) -> [(&'static str, Option<String>); 9] {
        [
            ("skep.backup", self.backup.clone()),
            ("skep.backup-to", self.backup_to.clone()),
            ("skep.backup-secret", self.backup_secret.clone()),
            ("skep.backup-password-secret", self.backup_password_secret.clone()),
            ("skep.backup-keep", self.backup_keep.clone()),
            ("skep.backup-keep-daily", self.backup_keep_daily.clone()),
            ("skep.backup-keep-weekly", self.backup_keep_weekly.clone()),
            ("skep.backup-keep-monthly", self.backup_keep_monthly.clone()),
            ("skep.backup-check", self.backup_check.clone()),
        ]
    }
}
