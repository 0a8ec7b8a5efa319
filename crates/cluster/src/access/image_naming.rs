//! Decides which names an identity may give to the images that it builds.

use super::allowed_specs::require_allowed_task;
use super::names::{NewClaims, image_owner, repository_of, stack_of_repository};
use crate::store::Store;
use crate::store_command::Write;
use skep_model::access::Grant;
use skep_model::container::MountKind;
use skep_model::service::Service;
use skep_model::{Error, Result};
use std::sync::Arc;

/// Checks that an identity may give an image the name `image`, and returns the claim if the name is new. `exists` says
/// whether some node has an image in that repository.
///
/// # Errors
/// The name is not for one of its stacks, or a service that it may not change would run the image.
pub fn claim_image_name(store: &Store, grant: &Grant, image: &str, exists: bool) -> Result<Vec<Write>> {
    let refusal = |reason: &str| Error::forbidden(format!("{} may not name an image {image}: {reason}", grant.id));
    let repository = repository_of(image);
    let runs_it = |service: &&Arc<Service>| {
        let container = &service.spec.task.container;
        let mounted = container.mounts.iter().filter(|mount| mount.kind == MountKind::Image).map(|mount| &mount.source);
        mounted.chain([&container.image]).any(|used| repository_of(used) == repository)
    };
    let is_out_of_reach =
        |service: &Arc<Service>| require_allowed_task(store, grant, service, &service.spec.task).is_err();
    let mut claims = NewClaims::default();
    let owner = image_owner(store, image);
    // Even if its stack owns such a name, an administrator may later take it for a registry's image.
    let Some(stack) = stack_of_repository(store, &repository) else {
        let first = grant.stacks.first().map(|stack| stack.to_lowercase()).unwrap_or_default();
        let advice = format!("begin the name with {first}_ or {first}-, or leave it out of the compose file");
        return Err(refusal(&advice));
    };
    if !grant.stacks.contains(owner) {
        if !grant.stacks.contains(stack) {
            return Err(refusal("the name is another stack's"));
        }
        if exists || !owner.is_empty() {
            return Err(refusal("an image of that name is not the stack's; an administrator can remove it"));
        }
        claims.add_image(&repository, stack);
    }
    if store.services().filter(runs_it).any(is_out_of_reach) {
        return Err(refusal("a service that only administrators may change runs it"));
    }
    let mut writes = Vec::new();
    claims.append_to(store, &mut writes);
    Ok(writes)
}
