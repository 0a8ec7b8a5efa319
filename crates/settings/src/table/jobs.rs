//! The settings of scheduled jobs.

use crate::setting::{Access, Level, Setting, ValueType};

pub const SCHEDULE: &str = "skep.schedule";
pub const SCHEDULE_ZONE: &str = "skep.schedule-zone";
pub const SCHEDULE_MISSED: &str = "skep.schedule-missed";
pub const SCHEDULE_OVERLAP: &str = "skep.schedule-overlap";

pub const JOB_SETTINGS: &[Setting] = &[
    Setting {
        label: SCHEDULE,
        value_type: ValueType::Schedule,
        help: "Run a job at these times (cron's five fields, @daily, @every 2h)",
        level: Level::WhenSet(0, 3),
        access: Access::Deploy,
        ..Setting::BASE
    },
    Setting {
        label: SCHEDULE_ZONE,
        value_type: ValueType::Text,
        help: "Time zone for job and backup schedules (default UTC)",
        access: Access::Deploy,
        ..Setting::BASE
    },
    Setting {
        label: SCHEDULE_MISSED,
        value_type: ValueType::Choice,
        default: Some("run"),
        help: "What to do if a scheduled run was missed while the swarm had no leader: run once (default), or skip",
        needs: Some(SCHEDULE),
        access: Access::Deploy,
        ..Setting::BASE
    },
    Setting {
        label: SCHEDULE_OVERLAP,
        value_type: ValueType::Choice,
        default: Some("skip"),
        help: "What to do if a run is due while another is active: skip (default), queue or replace",
        needs: Some(SCHEDULE),
        access: Access::Deploy,
        ..Setting::BASE
    },
];
