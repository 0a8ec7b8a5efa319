//! Updates a service when its image tag points to a new image, and rolls back if the update fails.

use crate::context::{Context, TICK};
use skep_manager::follow_period;
use skep_model::id::ServiceId;
use skep_model::image::Reference;
use skep_model::service::{Service, TaskContainer, UpdateState};
use skep_model::{Error, Result};
use skep_operations::pin::{PinOutcome, PinTrigger, pin_image, registry_auth};
use std::time::Duration;
use tokio::time::{Instant, timeout};

pub(crate) const TOPIC: &str = "following the tag";
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) async fn follow_image_tag(context: &Context, id: &ServiceId) {
    let mut looked_at = Instant::now();
    while let Ok(service) = context.control.service(id.as_str()) {
        let Ok(Some(period)) = follow_period(&service.spec.labels) else { return };
        match service.update_status.as_ref().map(|status| status.state) {
            Some(UpdateState::Paused)
                if image_version(&service.spec.task.container) == Some(service.followed.clone()) =>
            {
                let back =
                    context.control.update_service(id.as_str(), service.meta.version, Default::default(), true).await;
                back.unwrap_or_else(|error| tracing::debug!(%error, "a followed tag is not rolled back yet"));
            }
            Some(UpdateState::Updating | UpdateState::RollbackStarted) => {}
            _ if looked_at.elapsed() >= period => {
                context.record_outcome(id, TOPIC, &Box::pin(check_tag(context, &service)).await).await;
                looked_at = Instant::now();
            }
            _ => {}
        }
        tokio::time::sleep(TICK).await;
    }
}

/// Returns the digest of the image that a container spec uses. If the spec is pinned to an image built on a swarm node,
/// this is that image's digest. Otherwise it is the `@sha256:` part of the image reference, if any.
fn image_version(container: &TaskContainer) -> Option<String> {
    let pinned = container.image_pin.as_ref().map(|pin| pin.content.clone());
    pinned.or_else(|| Reference::parse(&container.image).ok()?.digest)
}

async fn check_tag(context: &Context, service: &Service) -> Result<()> {
    let present = &service.spec.task.container;
    let reference = Reference::parse(&present.image)?;
    if reference.tag.is_none() && reference.digest.is_some() {
        return Err(Error::invalid("the image is named by a digest alone: give it a tag"));
    }
    let is_in_registry = reference.digest.is_some();
    let tag = Reference { digest: None, ..reference }.with_default_tag().familiar();
    let mut next = TaskContainer { image_pin: None, ..present.clone() };
    let looked_at = skep_os::now();
    let built = match is_in_registry {
        true => PinOutcome::Needless,
        false => {
            pin_image(&context.engine, &context.control, &service.spec, Some(service), PinTrigger::Following).await
        }
    };
    match (built, &present.image_pin) {
        (PinOutcome::To { pin, .. }, Some(own)) if pin.content == own.content => {
            // Updating the pin's timestamp would restart the tasks, so store the timestamp on the service instead.
            if own.named_at.max(service.followed_build_at) < pin.named_at && pin.named_at < looked_at {
                let note = |service: &mut Service| service.followed_build_at = pin.named_at;
                context.control.note_service(&service.id, &note).await?;
            }
            return Ok(());
        }
        (PinOutcome::To { pin, .. }, _) => next.image_pin = Some(pin),
        (PinOutcome::Refused { pin, .. }, Some(own)) if pin.content == own.content => return Ok(()),
        (PinOutcome::Refused { reason, .. }, Some(_)) => return Err(Error::forbidden(reason)),
        // An image built on a worker must not keep the service from following a slow registry.
        (PinOutcome::Refused { reason, .. }, None) => {
            let digest = registry_digest(context, service, &tag).await;
            next.image = format!("{tag}@{}", digest.map_err(|error| error.context(reason))?);
        }
        (PinOutcome::Unknown { reason }, _) => return Err(Error::unavailable(reason)),
        (PinOutcome::Needless | PinOutcome::Nowhere, _) => {
            next.image = format!("{tag}@{}", registry_digest(context, service, &tag).await?);
        }
    }
    let found = image_version(&next).unwrap_or_default();
    tracing::debug!(tag, version = found, "resolved the followed tag");
    if image_version(present).as_ref() == Some(&found) {
        return Ok(());
    }
    if found == service.followed {
        return Err(Error::conflict(format!("the present {tag} was rolled back, and is not tried again")));
    }
    tracing::info!(service = service.spec.name, tag, "rolling out the image that a tag has moved to");
    context.control.follow_tag(service, (&next.image, next.image_pin.as_ref()), &found).await
}

/// Resolves a tag's digest with HEAD, and fetches the manifest only if the digest is new, because registries count each
/// GET against a pull limit.
async fn registry_digest(context: &Context, service: &Service, tag: &str) -> Result<String> {
    let images = context.engine.images();
    let present = &service.spec.task.container;
    let asked = async {
        let stated = images.tag_digest(tag, registry_auth(&present.pull_auth)).await?;
        if image_version(present).as_ref() == Some(&stated) || stated == service.followed {
            return Ok(stated);
        }
        Ok(images.remote_digest(tag, registry_auth(&present.pull_auth)).await?.digest)
    };
    timeout(REGISTRY_TIMEOUT, asked).await.map_err(|_| Error::unavailable("its registry does not answer"))?
}
