//! Requests about images and job runs, and writes by the leader's maintenance jobs.

use super::ControlApi;
use skep_cluster::{edit, labels, plan};
use skep_model::id::{NodeId, ServiceId};
use skep_model::node_images_and_volumes::ImagesByNode;
use skep_model::secret::{Secret, SecretSpec};
use skep_model::service::{Placement, PullCredentials, Service, ServiceSpec};
use skep_model::task::Task;
use skep_model::{Error, Result};
use std::collections::BTreeMap;
use std::sync::Arc;

impl ControlApi {
    pub fn is_leader(&self) -> bool {
        self.replicator.is_leader()
    }

    /// Lists the images on each node that is up. If `image` is not empty, lists only images of that name, and also
    /// includes the last known ones on manager nodes that are down.
    pub async fn images_by_node(&self, image: &str) -> Result<ImagesByNode> {
        self.inventories.images_by_node(image).await
    }

    /// Converts the node names in the `--follow-tag` setting of `spec` to node ids. Images built on these nodes are
    /// deployed automatically; see [`ServiceSpec::followed_nodes`]. `before` is the spec being replaced, if any.
    pub fn resolve_follow_tag_node_ids(
        &self,
        spec: &ServiceSpec,
        before: Option<&ServiceSpec>,
    ) -> Result<BTreeMap<String, NodeId>> {
        labels::service::resolve_follow_tag_node_ids(&self.store_snapshot(), &spec.labels, before)
            .map_err(Error::invalid)
    }

    /// Returns warnings about ignored swarm-cronjob labels; see [`edit::cronjob_warnings`].
    pub fn cronjob_warnings(&self, spec: &ServiceSpec, present: Option<&Service>) -> Vec<String> {
        edit::cronjob_warnings(&self.store_snapshot(), spec, present)
    }

    /// Whether a placement has constraints that at most one node satisfies; see [`plan::is_constrained_to_one_node`].
    pub fn is_constrained_to_one_node(&self, placement: &Placement) -> bool {
        plan::is_constrained_to_one_node(&self.store_snapshot(), placement)
    }

    pub fn meets_constraints(&self, placement: &Placement, node: &NodeId) -> bool {
        self.store_snapshot().node(node.as_str()).is_some_and(|node| plan::meets_constraints(placement, node))
    }

    /// Lists the nodes likely to hold a service's volumes; see
    /// [`skep_cluster::backups::volume_plan::candidate_nodes_for_volumes`].
    pub fn candidate_nodes_for_backup(&self, spec: &ServiceSpec) -> Vec<NodeId> {
        skep_cluster::backups::volume_plan::candidate_nodes_for_volumes(&self.store_snapshot(), spec)
    }

    /// Fails unless the swarm has a leader that can commit a write.
    pub async fn verify_leader_can_commit(&self) -> Result<()> {
        self.replicator.propose(Vec::new(), false).await?;
        Ok(())
    }

    /// Runs a job now.
    pub async fn run_job_now(&self, name: &str) -> Result<()> {
        self.commit_user_request(|store, now, _| {
            Ok(((), edit::run_job_now(store, &self.seen_service(store, name)?.id, now)?))
        })
        .await
    }

    pub fn tasks_of_node(&self, node: &NodeId) -> Vec<Arc<Task>> {
        self.store_snapshot().tasks_of_node(node.as_str()).cloned().collect()
    }

    pub fn tasks_of_service(&self, service: &ServiceId) -> Vec<Arc<Task>> {
        self.store_snapshot().tasks_of_service(service.as_str()).cloned().collect()
    }

    /// Stores `login` in all services that already pull from `registry` with the same user name, and returns the names
    /// of those services.
    pub async fn update_registry_credentials(&self, registry: &str, login: &PullCredentials) -> Result<Vec<String>> {
        // Do not make a login wait for a leader if there is nothing to write.
        if edit::update_registry_credentials(&self.store_snapshot(), registry, login).1.is_empty() {
            return Ok(Vec::new());
        }
        self.commit_user_request(|store, _, _| Ok(edit::update_registry_credentials(store, registry, login))).await
    }

    /// Changes a service's status by calling the closure `note`. After a version conflict, the closure is called again
    /// with the newer service.
    pub async fn update_service_status(&self, id: &ServiceId, note: &(dyn Fn(&mut Service) + Sync)) -> Result<()> {
        if edit::update_service_status(&self.store_snapshot(), id, note).is_empty() {
            return Ok(());
        }
        self.commit_user_request(|store, _, _| Ok(((), edit::update_service_status(store, id, note)))).await
    }

    /// Returns a secret with its content. This is for the leader's maintenance jobs, and the result must never reach a
    /// client. `name` is either one of the managers' internal secrets, or a secret that is named in a label of the
    /// service given as `of`.
    pub fn unredacted_secret(&self, name: &str, of: Option<&Service>) -> Option<Secret> {
        let store = self.store_snapshot();
        match of {
            Some(service) => labels::references::find_referenced_secret(&store, service, name).cloned(),
            None => labels::references::find_swarm_secret(&store, name).cloned(),
        }
    }

    /// Creates or replaces an internal secret, which is for the managers' own use rather than for a service.
    pub async fn put_internal_secret(&self, spec: SecretSpec) -> Result<()> {
        self.commit_user_request(|store, _, ids| Ok(((), edit::put_internal_secret(store, spec.clone(), ids)))).await
    }
}
