//! The settings that update a service when its image's tag changes.

use crate::setting::{Access, Level, Setting, ValueType};

pub const FOLLOW_TAG: &str = "skep.follow-tag";
pub const FOLLOW_TAG_NODES: &str = "skep.follow-tag-nodes";

pub const IMAGE_TAG_SETTINGS: &[Setting] = &[
    Setting {
        label: FOLLOW_TAG,
        value_type: ValueType::Duration,
        help: "Check the image's tag at this interval, and roll out a new image if it changed",
        level: Level::WhenSet(0, 3),
        access: Access::Deploy,
        ..Setting::BASE
    },
    Setting {
        label: FOLLOW_TAG_NODES,
        value_type: ValueType::Text,
        help: "Worker nodes whose locally built images --follow-tag may deploy (comma-separated hostnames or IDs)",
        needs: Some(FOLLOW_TAG),
        ..Setting::BASE
    },
];
