//! The leader's side of releases: it carries out the submitted rollouts, and restores in the same way. Their steps are
//! in `skep_rollout`, and what is stored is in `skep_cluster::releases`.

mod operation_job;
mod supervisor;

use async_trait::async_trait;
use skep_manager::ControlApi;
use skep_model::Result;
use skep_model::operation::Submitter;
use skep_model::secret::{Secret, SecretSpec};
pub use supervisor::run_operations;

/// What the operations need of the daemon.
pub trait LeaderApi: Send + Sync {
    /// Returns `None` unless this node is the leader. The handle's writes fail once it no longer is.
    fn control_as_leader(&self) -> Option<ControlApi>;

    fn acting_as(&self, submitter: &Submitter) -> Box<dyn SubmitterApi>;
}

/// The HTTP API, with the rights that the submitter has at the time of each request.
#[async_trait]
pub trait SubmitterApi: Send + Sync {
    /// See [`skep_rollout::Session::request`].
    async fn request(&self, request: skep_rollout::Request<'_>) -> skep_rollout::Result<Vec<u8>>;
}

/// Whether the secret `name` has the content and the template driver of `wanted`.
///
/// # Errors
/// There is no such secret.
pub fn has_secret_content(control: &ControlApi, name: &str, wanted: &SecretSpec) -> Result<bool> {
    let secret = control.unredacted_secret(&control.secret(name)?.spec.name, None);
    Ok(secret
        .is_some_and(|Secret { spec, .. }| spec.data == wanted.data && spec.template_driver == wanted.template_driver))
}
