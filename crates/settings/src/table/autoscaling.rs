//! The settings of autoscaling.

use crate::setting::{Access, Level, Setting, ValueType};

pub const AUTOSCALE_MIN: &str = "skep.autoscale-min";
pub const AUTOSCALE_MAX: &str = "skep.autoscale-max";
pub const AUTOSCALE_CPU: &str = "skep.autoscale-cpu";
pub const AUTOSCALE_REQUESTS: &str = "skep.autoscale-requests";
pub const AUTOSCALE_DELAY: &str = "skep.autoscale-delay";

pub const AUTOSCALING_SETTINGS: &[Setting] = &[
    Setting {
        label: AUTOSCALE_MIN,
        value_type: ValueType::Number,
        default: Some("1"),
        help: "Fewest replicas under autoscaling (default 1); with 0, an idle service stops until its next HTTPS \
               request",
        level: Level::WhenOn(0, 4),
        access: Access::Deploy,
        ..Setting::BASE
    },
    Setting {
        label: AUTOSCALE_MAX,
        value_type: ValueType::Number,
        help: "Most replicas under autoscaling",
        level: Level::WhenOn(0, 4),
        access: Access::Deploy,
        ..Setting::BASE
    },
    Setting {
        label: AUTOSCALE_CPU,
        value_type: ValueType::Number,
        help: "Add replicas above this CPU usage per replica, such as 70%",
        level: Level::WhenOn(0, 4),
        access: Access::Deploy,
        ..Setting::BASE
    },
    Setting {
        label: AUTOSCALE_REQUESTS,
        value_type: ValueType::Number,
        help: "Add replicas above this number of concurrent HTTPS requests per replica",
        level: Level::WhenOn(0, 4),
        access: Access::Deploy,
        ..Setting::BASE
    },
    Setting {
        label: AUTOSCALE_DELAY,
        value_type: ValueType::Duration,
        default: Some("5m"),
        help: "Time for which the load must stay low before replicas are removed (default 5m)",
        level: Level::WhenOn(0, 4),
        access: Access::Deploy,
        ..Setting::BASE
    },
];
