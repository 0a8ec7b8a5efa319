//! Checks a stack before its release is built.

use super::ControlApi;
use crate::random_ids::RandomIdSource;
pub use skep_cluster::edit::StackDraft;
use skep_cluster::edit::{self, StackProblems};
use skep_model::Timestamp;

impl ControlApi {
    /// See [`edit::check_stack`].
    pub fn check_stack(&self, draft: StackDraft, now: Timestamp) -> StackProblems {
        edit::check_stack(&self.store_snapshot(), self.limits.as_deref(), draft, now, &mut RandomIdSource)
    }
}
