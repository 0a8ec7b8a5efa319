//! `/skep/access`: what stacks own and share.

use crate::backend::ApiBackend;
use crate::error::{HandlerResult, ok_json, ok_json_list};
use crate::extractors::QueryParams;
use axum::Router;
use axum::extract::State;
use axum::routing::{get, post};
use skep_api_types::access::{
    GIVE_PATH, OWNERS_PATH, OwnedObject, OwnershipChange, SHARE_PATH, TAKE_PATH, UNSHARE_PATH,
};
use skep_api_types::release::Release;
use skep_manager::ControlApi;
use skep_model::Result;
use skep_model::access::{Grant, includes_stack};
use skep_settings::STACK_IMAGE_LABEL;
use std::collections::BTreeSet;

pub(super) fn routes() -> Router<ApiBackend> {
    Router::new()
        .route(OWNERS_PATH, get(list))
        .route(GIVE_PATH, post(give))
        .route(TAKE_PATH, post(take))
        .route(SHARE_PATH, post(share))
        .route(UNSHARE_PATH, post(unshare))
}

async fn list(State(backend): State<ApiBackend>, query: QueryParams) -> HandlerResult {
    let filters = query.parse_filters(&["kind", "name", "stack"])?;
    let mut objects = backend.swarm.manager_handle()?.owned_objects();
    objects.retain(|object| {
        filters.matches_exactly("kind", &object.kind)
            && filters.matches_prefix("name", &object.name)
            && filters.matches_any("stack", |stack| object.owner == stack || includes_stack(&object.shared_with, stack))
    });
    ok_json_list(objects.into_iter().map(|object| OwnedObject {
        owner: object.owner,
        kind: object.kind,
        name: object.name,
        shared_with: object.shared_with.into_iter().collect(),
    }))
}

async fn give(State(backend): State<ApiBackend>, query: QueryParams) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    let warnings = control.set_owner(query.get("kind"), query.get("name"), Some(query.get("stack"))).await?;
    ok_json(&OwnershipChange { warnings })
}

async fn take(State(backend): State<ApiBackend>, query: QueryParams) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    let warnings = control.set_owner(query.get("kind"), query.get("name"), None).await?;
    ok_json(&OwnershipChange { warnings })
}

async fn share(State(backend): State<ApiBackend>, query: QueryParams) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    let warnings = control.set_network_sharing(query.get("name"), query.get("stack"), true).await?;
    ok_json(&OwnershipChange { warnings })
}

async fn unshare(State(backend): State<ApiBackend>, query: QueryParams) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    let warnings = control.set_network_sharing(query.get("name"), query.get("stack"), false).await?;
    ok_json(&OwnershipChange { warnings })
}

/// Lists the deployed stacks that `grant` would be the first identity of. Only administrators have written to them.
pub(super) fn stacks_without_owner(control: &ControlApi, grant: &Grant) -> BTreeSet<String> {
    let services = control.services();
    let unowned = services.iter().filter(|service| service.meta.owner.is_empty());
    let stacks = unowned.filter_map(|service| service.spec.labels.get(skep_settings::STACK_LABEL));
    stacks.filter(|stack| grant.has_stack(stack)).cloned().collect()
}

/// Gives a stack the names of the images that its releases have built. A service does not show whether the image in its
/// compose file was built or only used.
pub(super) async fn claim_released_builds(control: &ControlApi, stack: &str) -> Result<()> {
    for stored in control.releases_of(stack) {
        let Ok(release) = serde_json::from_str::<Release>(&stored.content.0) else { continue };
        for service in release.services.iter().filter(|service| !service.built.node_id.is_empty()) {
            if let Some(image) = service.spec["Labels"][STACK_IMAGE_LABEL].as_str() {
                control.claim_built_image(stack, image).await?;
            }
        }
    }
    Ok(())
}
