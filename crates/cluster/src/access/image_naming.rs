//! Decides which names an identity may give to the images that it builds.

use super::allowed_specs::require_allowed_task;
use super::collisions::require_free_repository;
use super::generated_names::{is_image_used_outside, repository_of};
use super::names::{NewClaims, granted_stack_for_name, image_claim_id, image_owner, is_granted, stack_of_image};
use crate::store::Store;
use crate::store_command::Write;
use skep_model::access::Grant;
use skep_model::container::MountKind;
use skep_model::service::Service;
use skep_model::{Error, Result};
use std::sync::Arc;

/// Checks that an identity may give an image the name `image`, and returns the claim if the name is new. `exists` says
/// whether some node has an image in that repository. `deployed` is the stack that it is built for, or empty.
///
/// # Errors
/// The name is not for one of its stacks, or a service that it may not change would run the image.
pub fn claim_image_name(store: &Store, grant: &Grant, image: &str, exists: bool, deployed: &str) -> Result<Vec<Write>> {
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
    let stack = match grant.has_stack(deployed) && is_named_after(&repository, deployed) {
        true => Some(deployed.to_owned()),
        false => granted_stack_for_name(store, grant, &repository, &['_'])
            .or_else(|| granted_stack_for_name(store, grant, &repository, &['-'])),
    };
    // Even if its stack owns such a name, an administrator may later take it for a registry's image.
    let Some(stack) = stack.filter(|_| !repository.contains('/')) else {
        let first = grant.stacks.first().map(|stack| stack.to_lowercase()).unwrap_or_default();
        let advice = format!("begin the name with {first}_ or {first}-, or leave it out of the compose file");
        return Err(refusal(&advice));
    };
    if !grant.has_stack(owner) {
        if let Some(other) = stack_of_image(store, &repository) {
            return Err(refusal(&format!("the name belongs to stack {other}; choose another one")));
        }
        if exists || store.claim(&image_claim_id(&repository)).is_some() {
            return Err(refusal(&format!(
                "an image of that name is not the stack's (access give image {repository} {stack})"
            )));
        }
        let others = store.services().filter(|other| !other.pending_delete && !grant.has_stack(&other.meta.owner));
        let mut other_specs = others.flat_map(|other| other.specs().skip(1));
        if other_specs.any(|spec| repository_of(&spec.task.container.image) == repository) {
            return Err(refusal("a rollback of another stack's service would run it; choose another name"));
        }
        claims.add_image(&repository, &stack);
    }
    if store.services().filter(runs_it).any(is_out_of_reach) {
        return Err(refusal("a service that only administrators may change runs it"));
    }
    let mut writes = Vec::new();
    claims.append_to(store, &mut writes);
    Ok(writes)
}

/// Checks the name of an image that an administrator's deploy of `stack` builds, and returns the claim for it.
///
/// # Errors
/// The name is generated, and another stack has it.
pub fn claim_built_image(store: &Store, stack: &str, image: &str) -> Result<Vec<Write>> {
    let repository = repository_of(image);
    if is_named_after(&repository, stack) && image.trim_end_matches(":latest") == repository {
        require_free_repository(store, stack, &repository)?;
    }
    let mut writes = Vec::new();
    if is_granted(store, stack) && !repository.is_empty() && !is_image_used_outside(store, &repository, stack) {
        let mut claims = NewClaims::default();
        claims.add_image(&repository, stack);
        claims.append_to(store, &mut writes);
    }
    Ok(writes)
}

fn is_named_after(repository: &str, stack: &str) -> bool {
    repository.strip_prefix(&stack.to_lowercase()).is_some_and(|rest| rest.starts_with(['_', '-']))
}
