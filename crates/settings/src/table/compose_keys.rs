//! The settings for keys of compose files that Docker's services have no field for.

use crate::setting::{Access, Flag, Level, Setting, ValueType};

pub const ADDRESSES: &str = "skep.addresses";
pub const CPU_SHARES: &str = "skep.cpu-shares";
pub const CPUSET: &str = "skep.cpuset";
pub const DOMAINNAME: &str = "skep.domainname";
pub const NETWORK_MODE: &str = "skep.network-mode";

pub const COMPOSE_KEY_SETTINGS: &[Setting] = &[
    Setting {
        label: ADDRESSES,
        value_type: ValueType::List,
        help: "The service's virtual addresses, each in the subnet of one of its networks",
        flag: Flag::None,
        level: Level::WhenSet(0, 5),
        ..Setting::BASE
    },
    Setting {
        label: CPU_SHARES,
        value_type: ValueType::Number,
        help: "Relative weight of each task when CPUs are busy",
        flag: Flag::None,
        level: Level::WhenSet(0, 5),
        access: Access::Deploy,
        describes_container: true,
        ..Setting::BASE
    },
    Setting {
        label: CPUSET,
        value_type: ValueType::Text,
        help: "CPUs on which the tasks may run, such as 0-3",
        flag: Flag::None,
        level: Level::WhenSet(0, 5),
        access: Access::Deploy,
        describes_container: true,
        ..Setting::BASE
    },
    Setting {
        label: DOMAINNAME,
        value_type: ValueType::Text,
        help: "Domain name of the containers",
        flag: Flag::None,
        level: Level::WhenSet(0, 5),
        access: Access::Deploy,
        describes_container: true,
        ..Setting::BASE
    },
    Setting {
        label: NETWORK_MODE,
        value_type: ValueType::Choice,
        help: "Give the containers only a loopback interface (none)",
        flag: Flag::None,
        level: Level::WhenSet(0, 5),
        access: Access::Deploy,
        describes_container: true,
        ..Setting::BASE
    },
];
