//! The settings that decide whether a release has succeeded.

use super::routes::HTTPS;
use crate::setting::{Access, Flag, Setting};

pub const REQUEST_WATCH: &str = "skep.request-watch";

pub const RELEASE_SETTINGS: &[Setting] = &[Setting {
    label: REQUEST_WATCH,
    help: "Compare the failed requests of a release's new and old tasks for at least this time (up to 1h), or never (off)",
    flag: Flag::None,
    needs: Some(HTTPS),
    access: Access::Deploy,
    ..Setting::BASE
}];
