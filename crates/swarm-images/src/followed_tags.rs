//! Updates a service when its image tag points to a new image, and rolls back if the update fails.

use crate::node_built::{
    ImageLookupReason, NodeBuiltImageLookupResult, pull_credentials_to_registry_auth, resolve_node_built_image,
};
use skep_engine::Engine;
use skep_image::PullFailure;
use skep_jobs::{TICK, record_job_outcome};
use skep_manager::ControlApi;
use skep_manager::parse_tag_poll_interval;
use skep_model::id::ServiceId;
use skep_model::image::ImageReference;
use skep_model::service::{STOPPED_REPLICAS_LABEL, Service, ServiceMode, TaskContainerSpec, UpdateState};
use skep_model::{Error, Result};
use std::time::Duration;
use tokio::time::{Instant, timeout};

pub const TOPIC: &str = "following the tag";
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(60);
/// Each update ends the nodes' back-off, so a failed download is not repeated at every check of its tag.
const DOWNLOAD_INTERVAL_MIN: Duration = Duration::from_secs(120);

pub async fn follow_image_tag(engine: &Engine, control: &ControlApi, id: &ServiceId) {
    let mut looked_at = Instant::now();
    let mut retry_after = Duration::ZERO;
    let mut spec_version = 0;
    while let Ok(service) = control.service(id.as_str()) {
        let Ok(Some(period)) = parse_tag_poll_interval(&service.spec.labels) else { return };
        // An update may bring another login or registry.
        if std::mem::replace(&mut spec_version, service.spec_version) != service.spec_version {
            retry_after = Duration::ZERO;
        }
        match service.update_status.as_ref().map(|status| status.state) {
            _ if service.waiting_update().is_some() => {}
            Some(UpdateState::Paused)
                if current_image_digest(&service.spec.task.container) == Some(service.followed.clone()) =>
            {
                let back = control.roll_back_paused_update(&service).await;
                back.unwrap_or_else(|error| tracing::debug!(%error, "a followed tag is not rolled back yet"));
            }
            Some(UpdateState::Updating | UpdateState::RollbackStarted) => {}
            // No task would try the image, and the next start would depend on it.
            _ if service.spec.labels.contains_key(STOPPED_REPLICAS_LABEL)
                && service.spec.mode == (ServiceMode::Replicated { replicas: 0 }) => {}
            _ if service.abandoned_update().is_some() && looked_at.elapsed() < DOWNLOAD_INTERVAL_MIN => {}
            _ if looked_at.elapsed() >= period.max(retry_after) => {
                let outcome = Box::pin(update_if_tag_changed(engine, control, &service)).await;
                retry_after = outcome.as_ref().err().map_or(Duration::ZERO, |failure| failure.retry_after);
                record_job_outcome(control, id, TOPIC, &outcome.map_err(|failure| failure.error)).await;
                looked_at = Instant::now();
            }
            _ => {}
        }
        tokio::time::sleep(TICK).await;
    }
}

/// Returns the digest of the image that a container spec uses. For an image built on a swarm node, this is the digest
/// recorded in the spec. For any other image, it is the `@sha256:` part of the image reference, if any.
fn current_image_digest(container: &TaskContainerSpec) -> Option<String> {
    let pinned = container.image_pin.as_ref().map(|pin| pin.content.clone());
    pinned.or_else(|| ImageReference::parse(&container.image).ok()?.digest)
}

async fn update_if_tag_changed(engine: &Engine, control: &ControlApi, service: &Service) -> Result<(), PullFailure> {
    let present = &service.spec.task.container;
    let reference = ImageReference::parse(&present.image)?;
    if reference.tag.is_none() && reference.digest.is_some() {
        return Err(Error::invalid("the image is named by a digest alone: give it a tag").into());
    }
    let is_in_registry = reference.digest.is_some();
    let tag = ImageReference { digest: None, ..reference }.with_default_tag().to_familiar_string();
    let mut next = TaskContainerSpec { image_pin: None, ..present.clone() };
    let looked_at = skep_os::now();
    let built = match is_in_registry {
        true => NodeBuiltImageLookupResult::Needless,
        false => {
            resolve_node_built_image(engine, control, &service.spec, Some(service), ImageLookupReason::Following).await
        }
    };
    match (built, &present.image_pin) {
        (NodeBuiltImageLookupResult::To { pin, .. }, Some(own)) if pin.content == own.content => {
            // Updating the pin's timestamp would restart the tasks, so store the timestamp on the service instead.
            if own.named_at.max(service.followed_build_at) < pin.named_at && pin.named_at < looked_at {
                let note = |service: &mut Service| service.followed_build_at = pin.named_at;
                control.update_service_status(&service.id, &note).await?;
            }
            return Ok(());
        }
        (NodeBuiltImageLookupResult::To { pin, .. }, _) => next.image_pin = Some(pin),
        (NodeBuiltImageLookupResult::Refused { pin, .. }, Some(own)) if pin.content == own.content => return Ok(()),
        (NodeBuiltImageLookupResult::Refused { reason, .. }, Some(_)) => return Err(Error::forbidden(reason).into()),
        // An image built on a worker must not keep the service from following a slow registry.
        (NodeBuiltImageLookupResult::Refused { reason, .. }, None) => {
            let digest = fetch_registry_digest(engine, service, &tag).await;
            let digest = digest.map_err(|failure| PullFailure { error: failure.error.context(reason), ..failure })?;
            next.image = format!("{tag}@{digest}");
        }
        (NodeBuiltImageLookupResult::Unknown { reason }, _) => return Err(Error::unavailable(reason).into()),
        (NodeBuiltImageLookupResult::Needless | NodeBuiltImageLookupResult::Nowhere, _) => {
            next.image = format!("{tag}@{}", fetch_registry_digest(engine, service, &tag).await?);
        }
    }
    let found = current_image_digest(&next).unwrap_or_default();
    tracing::debug!(tag, version = found, "resolved the followed tag");
    if current_image_digest(present).as_ref() == Some(&found) {
        return Ok(());
    }
    if found == service.followed {
        return Err(Error::conflict(format!("the present {tag} was rolled back, and is not tried again")).into());
    }
    tracing::info!(service = service.spec.name, tag, "rolling out the image that a tag has moved to");
    Ok(control.update_service_image(service, (&next.image, next.image_pin.as_ref()), &found).await?)
}

/// Asks the registry which digest `tag` points to. A new image counts only if it can be pulled, since its rollout stops
/// healthy tasks while nobody watches.
async fn fetch_registry_digest(engine: &Engine, service: &Service, tag: &str) -> Result<String, PullFailure> {
    let present = &service.spec.task.container;
    let known = [current_image_digest(present).unwrap_or_default(), service.followed.clone()];
    let asked =
        engine.images().fetch_digest_if_pullable(tag, &known, pull_credentials_to_registry_auth(&present.pull_auth));
    let digest =
        timeout(REGISTRY_TIMEOUT, asked).await.map_err(|_| Error::unavailable("its registry does not answer"))?;
    digest.map_err(|failure| PullFailure { error: failure.error.context(tag), ..failure })
}
