//! The settings that say how a service is forked, and how its backups are proved.

use super::backups::BACKUP_PASSWORD_SECRET;
use crate::setting::{Access, Level, Setting, ValueType};

pub const FORK_SKIP: &str = "skep.fork-skip";
pub const FORK_REPLACE: &str = "skep.fork-replace";
pub const FORK_ALLOW: &str = "skep.fork-allow";
pub const FORK_SCRUB: &str = "skep.fork-scrub";
pub const FORK_SCRUB_NEEDS: &str = "skep.fork-scrub-needs";
pub const BACKUP_DRILL: &str = "skep.backup-drill";
pub const DRILL_COMMAND: &str = "skep.drill-command";

const BASE: Setting = Setting { level: Level::WhenSet(0, 5), access: Access::Deploy, ..Setting::BASE };

pub const FORK_SETTINGS: &[Setting] = &[
    Setting {
        label: FORK_SKIP,
        value_type: ValueType::Switch,
        help: "Leave the service out of forks (true, false)",
        ..BASE
    },
    Setting {
        label: FORK_REPLACE,
        value_type: ValueType::List,
        help: "What replaces a way out in a fork: TARGET=empty, TARGET=read-only, TARGET=none, privileges=none or \
               logging=local (repeatable; replaces the list)",
        ..BASE
    },
    Setting {
        label: FORK_ALLOW,
        value_type: ValueType::List,
        help: "HOST:PORT that all services of a fork may reach over TCP (repeatable; replaces the list)",
        // The node makes the connection, so a name can stand for its loopback address.
        access: Access::Administrator,
        ..BASE
    },
    Setting {
        label: FORK_SCRUB,
        help: "Command that removes personal data from a new fork",
        is_confidential: true,
        ..BASE
    },
    Setting {
        label: FORK_SCRUB_NEEDS,
        value_type: ValueType::List,
        help: "Services that run during that command (default: those in depends_on)",
        needs: Some(FORK_SCRUB),
        ..BASE
    },
];

pub const DRILL_SETTINGS: &[Setting] = &[
    Setting {
        label: BACKUP_DRILL,
        value_type: ValueType::Schedule,
        help: "Start the stack from its latest backups, in a sealed fork, on this schedule",
        needs: Some(BACKUP_PASSWORD_SECRET),
        access: Access::Administrator,
        ..BASE
    },
    Setting {
        label: DRILL_COMMAND,
        help: "Command that checks the restored data in a drill",
        is_confidential: true,
        ..BASE
    },
];
