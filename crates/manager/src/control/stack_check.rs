//! Checks that come before a release or a restore.

use super::ControlApi;
use crate::random_ids::RandomIdSource;
pub use skep_cluster::edit::StackDraft;
use skep_cluster::edit::{self, StackProblems};
use skep_cluster::plan::{require_nodes_for_release, require_room_after_restore};
use skep_model::id::NodeId;
use skep_model::service::ServiceSpec;
use skep_model::{Result, Timestamp};

impl ControlApi {
    /// See [`edit::check_stack`].
    pub fn check_stack(&self, draft: StackDraft, now: Timestamp) -> StackProblems {
        edit::check_stack(&self.store_snapshot(), self.limits.as_deref(), draft, now, &mut RandomIdSource)
    }

    /// See [`require_nodes_for_release`].
    pub fn require_nodes_for_release(
        &self,
        stack: &str,
        specs: &[ServiceSpec],
        competing: &[ServiceSpec],
        vacating: &[String],
    ) -> Result<()> {
        require_nodes_for_release(&self.store_snapshot(), stack, specs, competing, vacating)
    }

    /// See [`require_room_after_restore`].
    pub fn require_room_after_restore(&self, service: &str, replica: &str, target: &NodeId) -> Result<()> {
        require_room_after_restore(&self.store_snapshot(), &*self.service(service)?, replica, target)
    }
}
