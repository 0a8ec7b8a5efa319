//! What all kinds of service share: slots, the creation of tasks, and restarts.

mod port_checks;
pub(super) mod recent_failures;
pub(super) mod restart;
pub(super) mod slots;
pub(super) mod waiting;

#[cfg(test)]
mod attempt_tests;
