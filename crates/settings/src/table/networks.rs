//! The settings of load balancing.

use crate::setting::{Access, Flag, Setting, ValueType};

pub const SESSION_AFFINITY: &str = "skep.session-affinity";

pub const NETWORK_SETTINGS: &[Setting] = &[Setting {
    label: SESSION_AFFINITY,
    value_type: ValueType::Choice,
    help: "Send all connections of a client to the same task (client-address)",
    flag: Flag::None,
    access: Access::Deploy,
    ..Setting::BASE
}];
