//! Keeps an update aside until one node has its images, so that a failing registry or a mistyped tag changes nothing
//! that runs. The other nodes can then take the images from that one. A job of the leader runs the download.

mod advance_downloads;
mod download_nodes;
#[cfg(test)]
mod tests;

pub use advance_downloads::{AdvanceDownload, AdvanceRequest, AskedManager, plan_advance_download};
pub use download_nodes::{DownloadNode, choose_download_node, choose_second_node};

use crate::store::Store;
use crate::store_command::{Object, Write};
use crate::{access, edit, request_watch};
use skep_model::access::Grant;
use skep_model::id::ServiceId;
use skep_model::service::{FailureAction, PendingUpdate, Service, ServiceMode, ServiceSpec, UpdateState};
use skep_model::{Error, Result, Timestamp};
use std::borrow::Cow;
use std::sync::Arc;

/// An update of a service, as a user asks for it.
#[derive(Clone, Default)]
pub struct UpdateRequest {
    /// Ignored in a rollback.
    pub spec: ServiceSpec,
    pub is_rollback: bool,
    /// Whether the update fails if its new tasks fail more requests than the old ones.
    pub watches_requests: bool,
    /// `None` for an administrator.
    pub author: Option<Grant>,
}

/// Returns the authorised writes that carry out an update, or that keep it aside until a node has its images.
///
/// # Errors
/// As for [`edit::update_service`]; also if the author may not make the change.
pub fn request_update(
    store: &Store,
    id: &ServiceId,
    version: u64,
    request: &UpdateRequest,
    now: Timestamp,
) -> Result<Vec<Write>> {
    let stored = edit::find_service_to_update(store, id, version)?;
    if request.is_rollback && is_undone_already(stored) {
        let service = Service { pending_update: None, ..Service::clone(stored) };
        return authorize(store, request, vec![Write::put(Object::Service(Arc::new(service)))]);
    }
    let cancels = request.is_rollback && stored.waiting_update().is_some();
    let present = if cancels { stored.as_requested() } else { Cow::Borrowed(&**stored) };
    let mut writes = carry_out(store, &present, request, now)?;
    let Some(updated) = written_service(&mut writes, id).filter(|_| !cancels) else { return Ok(writes) };
    let mut pending = PendingUpdate {
        spec: updated.spec.clone(),
        is_rollback: request.is_rollback,
        watches_requests: request.watches_requests,
        author: request.author.clone().map(without_credentials),
        requested_at: now,
        ..PendingUpdate::default()
    };
    // Scaling continues a download, even at a moment when no task runs.
    if let Some(waiting) =
        stored.waiting_update().filter(|it| it.spec.task.eq_including_credentials(&pending.spec.task))
    {
        pending.requested_at = waiting.requested_at;
        pending.obstacle.clone_from(&waiting.obstacle);
        pending.watches_requests |= waiting.watches_requests;
        let spec = copy_replicas_and_labels(&waiting.spec, &pending.spec, &stored.spec);
        return keep_aside(store, stored, pending, UpdateRequest { spec, ..request.clone() }, now);
    }
    if !download_nodes::needs_download(store, stored, updated) {
        return Ok(writes);
    }
    if download_nodes::lacks_platform(store, &pending.spec) {
        let image = &pending.spec.task.container.image;
        pending.failure = format!("the image {image} is for a platform that no node has");
    } else if choose_download_node(store, &pending.spec) == DownloadNode::None {
        return Ok(writes);
    }
    updated.clone_from(stored);
    updated.set_pending_update(pending);
    Ok(writes)
}

/// Whether a rollback has nothing to undo, because the last update has failed before it changed anything. Users answer
/// a paused update with a rollback, and do not expect the version before the one that runs.
pub fn is_undone_already(service: &Service) -> bool {
    let is_paused = service.update_status.as_ref().is_some_and(|status| status.state == UpdateState::Paused);
    service.abandoned_update().is_some_and(|abandoned| !abandoned.is_rollback) && !is_paused
}

/// Ends the download of the update that was requested at `requested_at`, and begins that update unless `failure` stops
/// it. A failed download counts like one failed task.
pub fn end_download(
    store: &Store,
    id: &ServiceId,
    requested_at: Timestamp,
    failure: Option<&str>,
    now: Timestamp,
) -> Vec<Write> {
    let Some(stored) = store.service(id.as_str()).filter(|service| !service.pending_delete) else { return Vec::new() };
    let Some(waiting) = stored.waiting_update().filter(|it| it.requested_at == requested_at) else { return Vec::new() };
    let failure = match failure.filter(|_| !tolerates_one_failure(store, stored, waiting)) {
        Some(failure) => failure.to_owned(),
        None => match begin_update(store, stored, waiting, now) {
            Ok(writes) => return writes,
            Err(refusal) => format!("it is no longer possible: {}", refusal.message),
        },
    };
    let mut service = Service::clone(stored);
    service.set_pending_update(PendingUpdate { failure, ..waiting.clone() });
    // The image itself has not failed, so a followed tag tries it again.
    service.followed.clear();
    vec![Write::put(Object::Service(Arc::new(service)))]
}

/// Checks the update once more, because what it refers to may have changed during the download.
fn begin_update(store: &Store, stored: &Service, waiting: &PendingUpdate, now: Timestamp) -> Result<Vec<Write>> {
    let PendingUpdate { spec, is_rollback, watches_requests, author, .. } = waiting.clone();
    let is_removed = |author: &&Grant| store.grant(&author.id).is_none_or(|grant| grant.serial != author.serial);
    if let Some(author) = author.as_ref().filter(is_removed) {
        return Err(Error::forbidden(format!("the identity {} has been removed", author.id)));
    }
    let mut present = stored.clone();
    if is_rollback {
        present.previous_spec = Some(Box::new(spec.clone()));
    }
    carry_out(store, &present, &UpdateRequest { spec, is_rollback, watches_requests, author }, now)
}

fn without_credentials(grant: Grant) -> Grant {
    Grant { certificate_digest: String::new(), password_digest: String::new(), ..grant }
}

fn carry_out(store: &Store, present: &Service, request: &UpdateRequest, now: Timestamp) -> Result<Vec<Write>> {
    let mut writes = edit::change_service(store, present, request.spec.clone(), request.is_rollback, now)?;
    if request.watches_requests {
        request_watch::add_watch(store, &mut writes);
    }
    authorize(store, request, writes)
}

fn authorize(store: &Store, request: &UpdateRequest, mut writes: Vec<Write>) -> Result<Vec<Write>> {
    access::authorize(store, request.author.as_ref(), &mut writes)?;
    Ok(writes)
}

/// Stores `pending` in place of the update that waits, and applies at once what `in_force` changes.
fn keep_aside(
    store: &Store,
    stored: &Service,
    pending: PendingUpdate,
    in_force: UpdateRequest,
    now: Timestamp,
) -> Result<Vec<Write>> {
    let mut writes = match in_force.spec == stored.spec {
        true => vec![Write::put(Object::Service(Arc::new(stored.clone())))],
        false => {
            let request = UpdateRequest { is_rollback: false, watches_requests: false, ..in_force };
            carry_out(store, stored, &request, now).map_err(|refusal| {
                let name = &stored.spec.name;
                refusal.context(format!("service {name} runs its previous version until a node has the new image"))
            })?
        }
    };
    if let Some(service) = written_service(&mut writes, &stored.id) {
        service.set_pending_update(pending);
    }
    Ok(writes)
}

/// Returns `in_force` with the changes of replicas and labels that lead from `before` to `after`.
fn copy_replicas_and_labels(before: &ServiceSpec, after: &ServiceSpec, in_force: &ServiceSpec) -> ServiceSpec {
    let mut spec = in_force.clone();
    if after.mode != before.mode {
        spec.mode = after.mode;
    }
    spec.labels.retain(|key, _| after.labels.contains_key(key) || !before.labels.contains_key(key));
    let changed = after.labels.iter().filter(|(key, value)| before.labels.get(*key) != Some(value));
    spec.labels.extend(changed.map(|(key, value)| (key.clone(), value.clone())));
    spec
}

fn tolerates_one_failure(store: &Store, service: &Service, waiting: &PendingUpdate) -> bool {
    let spec = &waiting.spec;
    let Some(config) = (if waiting.is_rollback { &spec.rollback } else { &spec.update }) else { return false };
    let replicas = match spec.mode {
        ServiceMode::Replicated { replicas } => replicas,
        _ => store.tasks_of_service(service.id.as_str()).filter(|task| task.is_active()).count() as u64,
    };
    config.failure_action == FailureAction::Continue || 1.0 / replicas.max(1) as f32 <= config.max_failure_ratio
}

/// Finds the service `id` among `writes`.
pub fn written_service<'a>(writes: &'a mut [Write], id: &ServiceId) -> Option<&'a mut Service> {
    writes.iter_mut().find_map(|write| match write {
        Write::Put { object: Object::Service(service), .. } if service.id == *id => Some(Arc::make_mut(service)),
        _ => None,
    })
}
