//! What the planners keep up to date for backups. [`crate::backups`] validates their settings.

pub(super) mod destinations;
