//! Updates of services, and the downloads for which they wait.

use super::ControlApi;
use skep_cluster::edit;
use skep_cluster::pending_updates::{
    self, AdvanceDownload, AdvanceRequest, AskedManager, DownloadNode, UpdateRequest, written_service,
};
use skep_model::id::{NodeId, ServiceId};
use skep_model::node::Node;
use skep_model::node_images_and_volumes::PinnedImageRef;
use skep_model::service::{Service, ServiceSpec};
use skep_model::task::Task;
use skep_model::{Result, Timestamp};
use std::sync::Arc;

impl ControlApi {
    /// Updates a service. With `rollback`, restores the previous spec instead of applying `spec`.
    pub async fn update_service(&self, name: &str, version: u64, spec: ServiceSpec, rollback: bool) -> Result<()> {
        self.request_update(name, version, UpdateRequest { spec, is_rollback: rollback, ..Default::default() }).await
    }

    /// Updates a service, and lets the update fail if its new tasks fail more requests than the old ones.
    pub async fn update_service_and_watch_requests(&self, name: &str, version: u64, spec: ServiceSpec) -> Result<()> {
        self.request_update(name, version, UpdateRequest { spec, watches_requests: true, ..Default::default() }).await
    }

    async fn request_update(&self, name: &str, version: u64, mut request: UpdateRequest) -> Result<()> {
        request.author = self.limits.as_deref().cloned();
        self.commit_authorized(|store, now, _| {
            let id = &self.seen_service(store, name)?.id;
            Ok(((), pending_updates::request_update(store, id, version, &request, now)?))
        })
        .await
    }

    /// Updates a service to the new `image` that its tag now points to. `seen` is the service as the caller last read
    /// it. The same write records `tried` as the last image rolled out, so that a failed rollout is not repeated.
    pub async fn update_service_image(
        &self,
        seen: &Service,
        (image, pin): (&str, Option<&PinnedImageRef>),
        tried: &str,
    ) -> Result<()> {
        let mut request = UpdateRequest { spec: seen.spec.clone(), ..UpdateRequest::default() };
        request.spec.task.container.image = image.to_owned();
        request.spec.task.container.image_pin = pin.cloned();
        self.commit_authorized(|store, now, _| {
            let mut writes = pending_updates::request_update(store, &seen.id, seen.meta.version, &request, now)?;
            if let Some(service) = written_service(&mut writes, &seen.id) {
                tried.clone_into(&mut service.followed);
            }
            Ok(((), writes))
        })
        .await
    }

    /// Rolls back the paused update of `seen`, with the same result as its failure action `rollback` would have had.
    pub async fn roll_back_paused_update(&self, seen: &Service) -> Result<()> {
        self.commit_user_request(|store, now, _| {
            let mut writes = edit::update_service(store, &seen.id, seen.meta.version, Default::default(), true, now)?;
            if let Some(service) = written_service(&mut writes, &seen.id) {
                service.previous_spec = None;
                if let (Some(status), Some(paused)) = (&mut service.update_status, &seen.update_status) {
                    status.message = paused.message.replace("paused", "rolled back");
                }
            }
            Ok(((), writes))
        })
        .await
    }

    /// See [`pending_updates::choose_download_node`].
    pub fn choose_download_node(&self, spec: &ServiceSpec) -> DownloadNode {
        pending_updates::choose_download_node(&self.store_snapshot(), spec)
    }

    /// See [`pending_updates::plan_advance_download`].
    pub fn plan_advance_download(&self, request: &AdvanceRequest, can_wait: bool) -> AdvanceDownload {
        let manager = AskedManager { id: &self.node_id, is_leader: self.is_leader(), can_wait };
        pending_updates::plan_advance_download(&self.store_snapshot(), request, manager)
    }

    /// See [`pending_updates::choose_second_node`].
    pub fn choose_second_download_node(&self, spec: &ServiceSpec, failed: &NodeId) -> Option<Arc<Node>> {
        pending_updates::choose_second_node(&self.store_snapshot(), spec, failed, &self.node_id)
    }

    /// Lets the node of `task`, which is not stored, fetch that task's images while `download` runs.
    pub async fn allow_download<T>(&self, task: &Task, download: impl Future<Output = T>) -> T {
        self.inventories.allow_download(task, download).await
    }

    /// See [`pending_updates::end_download`].
    pub async fn end_download(&self, id: &ServiceId, requested_at: Timestamp, failure: Option<&str>) -> Result<()> {
        self.commit_authorized(|store, now, _| {
            Ok(((), pending_updates::end_download(store, id, requested_at, failure, now)))
        })
        .await
    }
}
