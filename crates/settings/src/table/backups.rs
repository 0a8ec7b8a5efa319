//! The settings of scheduled backups. They are for administrators, because they name directories on the nodes and
//! addresses that the leader connects to. Every label must begin with [`BACKUP`], by which rollbacks and the updates of
//! limited identities find the labels to keep.

use crate::setting::{Level, Setting, ValueType};

pub const BACKUP: &str = "skep.backup";
pub const BACKUP_TO: &str = "skep.backup-to";
pub const BACKUP_KEEP: &str = "skep.backup-keep";
pub const BACKUP_COMMAND: &str = "skep.backup-command";
pub const BACKUP_PAUSE: &str = "skep.backup-pause";
pub const BACKUP_SECRET: &str = "skep.backup-secret";
pub const BACKUP_PASSWORD_SECRET: &str = "skep.backup-password-secret";
pub const BACKUP_KEEP_DAILY: &str = "skep.backup-keep-daily";
pub const BACKUP_KEEP_WEEKLY: &str = "skep.backup-keep-weekly";
pub const BACKUP_KEEP_MONTHLY: &str = "skep.backup-keep-monthly";
pub const BACKUP_CHECK: &str = "skep.backup-check";

pub const BACKUP_SETTINGS: &[Setting] = &[
    Setting {
        label: BACKUP,
        value_type: ValueType::Schedule,
        help: "Back up the service's volumes on this schedule",
        level: Level::WhenSet(0, 3),
        ..Setting::BASE
    },
    Setting {
        label: BACKUP_TO,
        value_type: ValueType::Text,
        help: "Backup destination: a directory on the volumes' node, or https://HOST/BUCKET[/DIRECTORY]",
        needs: Some(BACKUP),
        ..Setting::BASE
    },
    Setting {
        label: BACKUP_KEEP,
        value_type: ValueType::Number,
        default: Some("7"),
        help: "Number of backups to keep of each volume, or in a repository of each replica (default 7)",
        needs: Some(BACKUP),
        ..Setting::BASE
    },
    Setting {
        label: BACKUP_COMMAND,
        value_type: ValueType::Text,
        help: "Command to run in the container before a backup, instead of pausing it",
        needs: Some(BACKUP),
        ..Setting::BASE
    },
    Setting {
        label: BACKUP_PAUSE,
        value_type: ValueType::Choice,
        default: Some("short"),
        help: "If no snapshot can be made, fail the backup (short, the default), or pause the tasks until it is \
               written (long)",
        needs: Some(BACKUP),
        ..Setting::BASE
    },
    Setting {
        label: BACKUP_SECRET,
        value_type: ValueType::Secret,
        help: "Secret with the access keys of the backup bucket",
        needs: Some(BACKUP),
        ..Setting::BASE
    },
];

pub const REPOSITORY_SETTINGS: &[Setting] = &[
    Setting {
        label: BACKUP_PASSWORD_SECRET,
        value_type: ValueType::Secret,
        help: "Secret with a password; backups then go to an encrypted restic repository instead of tars",
        needs: Some(BACKUP),
        // Version 0.3 would write tars in the clear.
        level: Level::WhenSet(0, 4),
        ..Setting::BASE
    },
    Setting {
        label: BACKUP_KEEP_DAILY,
        value_type: ValueType::Number,
        help: "Number of days whose last backup stays in the repository",
        needs: Some(BACKUP_PASSWORD_SECRET),
        ..Setting::BASE
    },
    Setting {
        label: BACKUP_KEEP_WEEKLY,
        value_type: ValueType::Number,
        help: "Number of weeks whose last backup stays in the repository",
        needs: Some(BACKUP_PASSWORD_SECRET),
        ..Setting::BASE
    },
    Setting {
        label: BACKUP_KEEP_MONTHLY,
        value_type: ValueType::Number,
        help: "Number of months whose last backup stays in the repository",
        needs: Some(BACKUP_PASSWORD_SECRET),
        ..Setting::BASE
    },
    Setting {
        label: BACKUP_CHECK,
        value_type: ValueType::Schedule,
        default: Some("@weekly"),
        help: "Schedule on which the repository is read back and verified, or off (default @weekly)",
        needs: Some(BACKUP_PASSWORD_SECRET),
        ..Setting::BASE
    },
];

/// The labels that also apply to the swarm's own backups, each with the help of its flag in `swarm update`.
pub const SWARM_BACKUP_FLAGS: &[(&str, &str)] = &[
    (BACKUP, "Back up the swarm's state and built images on this schedule"),
    (BACKUP_TO, "Backup destination: a directory on the managers, or https://HOST/BUCKET[/DIRECTORY]"),
    (BACKUP_SECRET, "Secret with the access keys of the backup bucket"),
    (BACKUP_PASSWORD_SECRET, "Secret with the password of the swarm's repository"),
    (BACKUP_KEEP, "Number of newest backups to keep (default 7)"),
    (BACKUP_KEEP_DAILY, "Number of days whose last backup is kept"),
    (BACKUP_KEEP_WEEKLY, "Number of weeks whose last backup is kept"),
    (BACKUP_KEEP_MONTHLY, "Number of months whose last backup is kept"),
    (BACKUP_CHECK, "Schedule after which the next backup reads the repository back, or off (default @weekly)"),
];
