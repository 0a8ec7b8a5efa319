//! The settings that give containers the host's devices, namespaces and privileges.

use crate::setting::{Access, Flag, Level, Setting, ValueType};

pub const PRIVILEGED: &str = "skep.privileged";
pub const DEVICES: &str = "skep.devices";
pub const GPUS: &str = "skep.gpus";
pub const SHM_SIZE: &str = "skep.shm-size";
pub const IPC: &str = "skep.ipc";
pub const PID: &str = "skep.pid";
pub const SECURITY_OPT: &str = "skep.security-opt";

pub const HOST_ACCESS_SETTINGS: &[Setting] = &[
    Setting {
        label: PRIVILEGED,
        value_type: ValueType::Switch,
        help: "Give the containers all capabilities and devices, on nodes that allow it",
        level: Level::WhenSet(0, 3),
        describes_container: true,
        ..Setting::BASE
    },
    Setting {
        label: DEVICES,
        value_type: ValueType::List,
        help: "Add a host device by path or CDI name (repeatable; replaces the list)",
        flag: Flag::Named("device"),
        level: Level::WhenSet(0, 3),
        describes_container: true,
        ..Setting::BASE
    },
    Setting {
        label: GPUS,
        value_type: ValueType::Number,
        help: "GPUs for each task, or \"all\"",
        level: Level::WhenSet(0, 3),
        describes_container: true,
        ..Setting::BASE
    },
    Setting {
        label: SHM_SIZE,
        value_type: ValueType::Size,
        help: "Size of /dev/shm",
        level: Level::WhenSet(0, 3),
        access: Access::Deploy,
        describes_container: true,
        ..Setting::BASE
    },
    Setting {
        label: IPC,
        value_type: ValueType::Choice,
        help: "IPC namespace (host, private, shareable, none)",
        level: Level::WhenSet(0, 3),
        describes_container: true,
        ..Setting::BASE
    },
    Setting {
        label: PID,
        value_type: ValueType::Choice,
        help: "PID namespace (host)",
        level: Level::WhenSet(0, 3),
        describes_container: true,
        ..Setting::BASE
    },
    Setting {
        label: SECURITY_OPT,
        value_type: ValueType::List,
        help: "Security option (repeatable; replaces the list)",
        level: Level::WhenSet(0, 3),
        // Its values are checked with the task's other privileges.
        access: Access::Deploy,
        describes_container: true,
        ..Setting::BASE
    },
];
