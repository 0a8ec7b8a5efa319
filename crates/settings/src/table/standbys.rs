//! The settings of standbys and failover.

use crate::setting::{Access, Level, Setting, ValueType};

pub const STANDBY: &str = "skep.standby";
pub const STANDBY_INTERVAL: &str = "skep.standby-interval";
pub const FAILOVER: &str = "skep.failover";
pub const FAILOVER_MAX_AGE: &str = "skep.failover-max-age";

pub const STANDBY_SETTINGS: &[Setting] = &[
    Setting {
        label: STANDBY,
        value_type: ValueType::Choice,
        help: "Keep a standby copy of the service's volumes on another node (1), or none (0)",
        level: Level::WhenOn(0, 4),
        access: Access::Deploy,
        ..Setting::BASE
    },
    Setting {
        label: STANDBY_INTERVAL,
        value_type: ValueType::Duration,
        default: Some("10s"),
        help: "Time between updates of the standby (default 10s)",
        needs: Some(STANDBY),
        access: Access::Deploy,
        ..Setting::BASE
    },
    Setting {
        label: FAILOVER,
        value_type: ValueType::Choice,
        default: Some("manual"),
        help: "Switch to the standby when the node is lost (auto), or wait for \"skep volume failover\" (manual, the \
               default)",
        level: Level::WhenOn(0, 4),
        access: Access::Deploy,
        ..Setting::BASE
    },
    Setting {
        label: FAILOVER_MAX_AGE,
        value_type: ValueType::Duration,
        default: Some("5m"),
        help: "Do not fail over automatically to a standby that is older than this (default 5m)",
        needs: Some(FAILOVER),
        access: Access::Deploy,
        ..Setting::BASE
    },
];
