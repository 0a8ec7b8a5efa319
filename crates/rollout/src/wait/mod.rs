//! A service's progress, the waits for it, and the cause of its failure.

pub mod convergence;
pub(crate) mod crash_watch;
pub mod dependencies;
pub mod exit;
pub mod failure_report;
pub mod progress;
pub mod progress_timeout;
pub mod routes;
