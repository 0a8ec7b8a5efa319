//! Lets a limited identity find and remove its volumes and images. It cannot connect to the node that has them, so
//! these requests cover the whole swarm.

use crate::backend::ApiBackend;
use crate::error::{HandlerResult, no_content_response, ok_json};
use axum::body::{Body, to_bytes};
use http::{Request, StatusCode};
use serde_json::{Value, json};
use skep_manager::ControlApi;
use skep_manager::control::is_image_id;
use skep_model::access::Grant;
use skep_model::id::NodeId;
use skep_model::node_images_and_volumes::normalise_image_name;
use skep_model::volume::VolumeInfo;
use skep_model::{Error, ErrorKind, Result};
use skep_node_client::NodeClient;
use std::collections::BTreeSet;

const ERROR_BYTES_MAX: usize = 64 << 10;

/// Of a volume on another node, only the name and the driver are known.
pub(crate) async fn find_volume(backend: &ApiBackend, name: &str) -> Result<VolumeInfo> {
    let control = backend.swarm.manager_handle()?;
    match backend.engine.volume_inspect(name).await {
        Err(error) if error.kind == ErrorKind::NotFound && !other_nodes_with_volume(&control, name).is_empty() => {
            Ok(VolumeInfo { name: name.to_owned(), driver: "local".into(), ..VolumeInfo::default() })
        }
        found => found,
    }
}

fn other_nodes_with_volume(control: &ControlApi, name: &str) -> BTreeSet<NodeId> {
    let nodes = control.nodes();
    let holders = nodes.iter().filter(|node| node.id != *control.node_id() && node.volumes.contains(name));
    holders.map(|node| node.id.clone()).collect()
}

pub(crate) async fn remove_volume(backend: &ApiBackend, grant: &Grant, name: &str) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    control.require_removable_volume(grant, name)?;
    let others = other_nodes_with_volume(&control, name);
    if let Some(down) = others.iter().find(|node| control.is_node_down(node)) {
        let error =
            Error::unavailable(format!("it is down, and has a copy of volume {name}: try again when it is back"));
        return Err(NodeClient::new(&control, down).name_in_error(error).into());
    }
    match backend.engine.remove_unneeded_volume(name, false).await {
        Err(error) if error.kind == ErrorKind::NotFound && !others.is_empty() => {}
        removed => removed?,
    }
    for node in &others {
        remove_from_node(&control, node, "volumes", name).await?;
    }
    no_content_response()
}

/// Removes one name. An image that has other names too, which may be other stacks', stays.
pub(crate) async fn remove_image(backend: &ApiBackend, grant: &Grant, name: &str) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    if is_image_id(name) || name.contains('@') || !grant.has_stack(&control.image_owner(name)) {
        let advice = "give the NAME:TAG of an image that skep images lists";
        return Err(Error::forbidden(format!("{} may not remove the image {name}: {advice}", grant.id)).into());
    }
    let is_it = |other: &String| normalise_image_name(other) == normalise_image_name(name);
    if let Some(user) = control.service_that_runs_image(name) {
        return Err(Error::conflict(format!("image {name} is in use by service {user}: remove that first")).into());
    }
    let mut others = Box::pin(control.images_by_node("")).await?;
    others.retain(|node, images| node != control.node_id() && images.iter().any(|image| image.names.iter().any(is_it)));
    match backend.engine.image_remove(name, false).await {
        Err(error) if error.kind == ErrorKind::NotFound && !others.is_empty() => {}
        removed => drop(removed?),
    }
    for node in others.keys() {
        remove_from_node(&control, node, "images", name).await?;
    }
    ok_json(&json!([{ "Untagged": name }]))
}

async fn remove_from_node(control: &ControlApi, node: &NodeId, kinds: &str, name: &str) -> Result<()> {
    let client = NodeClient::new(control, node);
    let name = percent_encoding::utf8_percent_encode(name, percent_encoding::NON_ALPHANUMERIC);
    let request = Request::delete(format!("/{kinds}/{name}")).header(http::header::HOST, "node").body(Body::empty());
    let response = client.forward(request.map_err(|_| Error::invalid("malformed request path"))?).await?;
    let status = response.status();
    if status.is_success() || status == StatusCode::NOT_FOUND {
        return Ok(());
    }
    let body = to_bytes(response.into_body(), ERROR_BYTES_MAX).await.unwrap_or_default();
    let refusal: Value = serde_json::from_slice(&body).unwrap_or_default();
    let reason = refusal["message"].as_str().map_or_else(|| status.to_string(), str::to_owned);
    Err(client.name_in_error(Error::conflict(reason)))
}
