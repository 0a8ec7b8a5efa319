//! The labels in which commands of the CLI keep their state.

use crate::setting::{Access, Flag, Setting, ValueType};

pub const STOPPED_REPLICAS: &str = "skep.stopped-replicas";
pub const UNFINISHED_RESTORE: &str = "skep.unfinished-restore";
pub const FORK_ORDER: &str = "skep.fork-order";
pub const FORK_PORTS: &str = "skep.fork-ports";
pub const IMPORT: &str = "skep.import";

pub const STATE_SETTINGS: &[Setting] = &[
    Setting {
        label: STOPPED_REPLICAS,
        value_type: ValueType::Number,
        help: "Replicas that the service had before \"service stop\"",
        flag: Flag::None,
        is_in_x_skep: false,
        access: Access::Deploy,
        ..Setting::BASE
    },
    Setting {
        label: UNFINISHED_RESTORE,
        value_type: ValueType::Text,
        help: "ID of the backup from which \"service restore\" is replacing the volumes",
        flag: Flag::None,
        is_in_x_skep: false,
        ..Setting::BASE
    },
    Setting {
        label: FORK_ORDER,
        value_type: ValueType::Number,
        help: "The service's turn when its fork wakes; lower numbers start first",
        flag: Flag::None,
        is_in_x_skep: false,
        access: Access::Deploy,
        ..Setting::BASE
    },
    Setting {
        label: FORK_PORTS,
        value_type: ValueType::Text,
        help: "The container's TCP ports that the service would publish outside its fork",
        flag: Flag::None,
        is_in_x_skep: false,
        access: Access::Deploy,
        ..Setting::BASE
    },
    Setting {
        label: IMPORT,
        value_type: ValueType::Text,
        help: "Marks the temporary service with which \"import\" reads secrets",
        flag: Flag::None,
        is_in_x_skep: false,
        ..Setting::BASE
    },
];
