//! Jobs, which run to completion once or on a schedule.

pub(super) mod runs;
pub(super) mod scheduled;

#[cfg(test)]
mod runs_tests;
#[cfg(test)]
mod scheduled_tests;
