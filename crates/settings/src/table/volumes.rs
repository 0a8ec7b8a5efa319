//! The settings that keep tasks with their data.

use crate::setting::{Access, Setting, ValueType};

pub const VOLUMES: &str = "skep.volumes";
pub const BIND_MOUNTS: &str = "skep.bind-mounts";

pub const VOLUME_SETTINGS: &[Setting] = &[Setting {
    label: VOLUMES,
    value_type: ValueType::Choice,
    help: "Keep tasks with their named volumes (stay, the default) or not (anywhere); allow two writers during \
           start-first updates (shared) or not (exclusive, the default)",
    access: Access::Deploy,
    ..Setting::BASE
}];

pub const BIND_MOUNT_SETTINGS: &[Setting] = &[Setting {
    label: BIND_MOUNTS,
    value_type: ValueType::Choice,
    help: "Keep tasks on the node of their bind mounts (stay), or not (anywhere)",
    access: Access::Deploy,
    ..Setting::BASE
}];
