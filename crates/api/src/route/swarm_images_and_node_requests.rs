//! Manager endpoints that Docker does not have, such as listing the images on all nodes and forwarding a request to a
//! given node.

use super::services::pull_auth_from_headers;
use crate::backend::ApiBackend;
use crate::error::{HandlerResult, no_content_response, ok_json};
use crate::extractors::{JsonBody, NameParam, QueryParams};
use crate::node_forwarding::forward_request_to_node;
use axum::extract::{Path, Request, State};
use http::HeaderMap;
use serde_json::json;
use skep_api_types::image::BuiltImage;
use skep_manager::ControlApi;
use skep_manager::control::AdvanceRequest;
use skep_model::Error;
use skep_model::feature_level::FeatureLevel;
use skep_model::id::NodeId;
use skep_model::image::ImageReference;
use skep_model::service::{ServiceSpec, TaskContainerSpec};
use skep_swarm_images::download_in_advance;
use skep_swarm_images::node_built::{
    ImageLookupReason, NodeBuiltImageLookupResult, is_build_newer_than_tasks, resolve_node_built_image,
};

pub(super) fn node_hostname(control: &ControlApi, node: &NodeId) -> String {
    control.node(node.as_str()).map_or_else(|_| node.to_string(), |node| node.description.hostname.clone())
}

/// Lists every image on every node, with the services whose current or previous spec uses it.
pub(crate) async fn list_images_on_all_nodes(State(backend): State<ApiBackend>) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    let services = control.services();
    let mut copies = Vec::new();
    for (node, images) in Box::pin(control.images_by_node("")).await? {
        for held in images {
            let means =
                |container: &TaskContainerSpec| held.matches_task_image(&container.image, container.image_pin.as_ref());
            let users = services.iter().filter_map(|service| match &service.previous_spec {
                _ if means(&service.spec.task.container) => Some(service.spec.name.clone()),
                Some(previous) if means(&previous.task.container) => Some(format!("{} (previous)", service.spec.name)),
                _ => None,
            });
            let users: Vec<String> = users.collect();
            copies.push(json!({"Id": held.id, "Names": held.names, "Size": held.size, "NodeID": node, "Node": node_hostname(&control, &node), "Services": users}));
        }
    }
    ok_json(&copies)
}

/// Reports which locally built image, if any, a service would run for the image name in `?image=`. The response has the
/// image's ID and the swarm worker node that built it. With `?service=`, the answer applies to an update of that
/// existing service.
pub(crate) async fn preview_service_image_id(State(backend): State<ApiBackend>, query: QueryParams) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    let before = query.get_nonempty("service").and_then(|name| control.service(name).ok());
    let followed_nodes = before.as_ref().map(|service| service.spec.followed_nodes.clone()).unwrap_or_default();
    let mut spec = ServiceSpec { followed_nodes, ..ServiceSpec::default() };
    query.get("image").clone_into(&mut spec.task.container.image);
    let pinned =
        resolve_node_built_image(&backend.engine, &control, &spec, before.as_deref(), ImageLookupReason::Request).await;
    // Responding with the current pin would make a deploy report the service as up to date.
    if let NodeBuiltImageLookupResult::Unknown { reason } = pinned {
        return Err(Error::unavailable(reason).into());
    }
    let is_newer_than_tasks = match (&pinned, &before) {
        (NodeBuiltImageLookupResult::To { pin, .. }, Some(service))
            if service.spec.task.container.image_pin.is_none() =>
        {
            is_build_newer_than_tasks(pin, &control.tasks_of_service(&service.id))
        }
        _ => false,
    };
    let before = before.as_ref().and_then(|service| service.spec.task.container.image_pin.as_ref());
    let worker = pinned.hostname_of_worker_that_built_image().map(str::to_owned);
    ok_json(&BuiltImage {
        image_id: pinned.into_pinned_image_ref(before).map(|pin| pin.id),
        worker,
        is_newer_than_tasks,
    })
}

/// Brings the images of the service in the body to a node, before a deploy changes anything. With `hasImages`, only
/// its platform is checked.
pub(crate) async fn download_service_images(
    State(backend): State<ApiBackend>,
    query: QueryParams,
    headers: HeaderMap,
    JsonBody(body): JsonBody<crate::json::service::ServiceSpec>,
) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    let mut spec = body.into_model()?;
    let present = control.service(&spec.name).ok().filter(|present| present.spec.name == spec.name);
    let registry = |spec: &ServiceSpec| ImageReference::parse(&spec.task.container.image).ok().map(|it| it.registry);
    // An identity must not send a stored login to a registry of its own.
    let stored = present.as_ref().filter(|it| backend.limits.is_none() || registry(&it.spec) == registry(&spec));
    let stored = stored.map(|present| present.spec.task.container.pull_auth.clone());
    spec.task.container.pull_auth = pull_auth_from_headers(&headers).or(stored).unwrap_or_default();
    let has_images = query.get_bool("hasImages");
    if !has_images {
        let built = resolve_node_built_image(&backend.engine, &control, &spec, None, ImageLookupReason::Request).await;
        spec.task.container.image_pin = built.into_pinned_image_ref(None);
    }
    let request = AdvanceRequest { spec, has_images };
    // Clients repeat a request that has failed as unavailable, and a registry counts each attempt.
    Box::pin(download_in_advance(&control, &request)).await.map_err(Error::conflict)?;
    no_content_response()
}

pub(crate) async fn run_job_service_now(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
) -> HandlerResult {
    backend.swarm.manager_handle()?.run_job_now(&name).await?;
    no_content_response()
}

/// Forwards a request to the node named in its URL, using the remainder of the URL as the path. That node accepts only
/// the restricted routes of `RestrictedNodeApi`.
pub(crate) async fn forward_to_node(
    State(backend): State<ApiBackend>,
    Path((node, _)): Path<(String, String)>,
    mut request: Request,
) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    let node = control.node(&node)?;
    if node.feature_level() < Some(FeatureLevel::INVENTORIES) {
        let name = &node.description.hostname;
        return Err(Error::not_implemented(format!(
            "node {name} needs skep {} for this: upgrade it",
            FeatureLevel::INVENTORIES
        ))
        .into());
    }
    let path = request.uri().path_and_query().map_or("", |path| path.as_str());
    let rest = format!("/{}", path.splitn(5, '/').last().unwrap_or_default());
    *request.uri_mut() = rest.parse().map_err(|_| Error::invalid("malformed request path"))?;
    forward_request_to_node(&control, &node.id, request).await
}
