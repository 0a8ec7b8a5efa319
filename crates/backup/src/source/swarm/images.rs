//! Collects the images of services that no registry has.

use super::{TAGS_FILE, image_file_name};
use crate::NODE_IMAGE_PATH;
use crate::context::BackupContext;
use skep_engine::StagedFiles;
use skep_image::ImageOfferedByPeer;
use skep_model::id::NodeId;
use skep_model::node::{NodeState, Role};
use skep_model::node_images_and_volumes::{ImageOnNode, ImagesByNode, PinnedImageRef};
use skep_model::service::Service;
use skep_model::{Error, Result};
use skep_node_client::NodeClient;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Cursor};
use std::sync::Arc;

/// How many nodes are asked for one image.
const SOURCES_MAX: usize = 3;

/// Adds an archive of each image to `files`. Returns a warning for each image that no node could send.
pub(super) async fn stage_images(context: &BackupContext, files: &StagedFiles) -> Result<Vec<String>> {
    let inventories = context.control.images_by_node("").await?;
    let mut done = BTreeSet::new();
    let mut warnings = Vec::new();
    let mut tags = BTreeMap::new();
    let is_manager = |id: &NodeId| context.control.node(id.as_str()).is_ok_and(|node| node.role == Role::Manager);
    let is_complete = context.control.nodes().iter().all(|node| node.status.state != NodeState::Down);
    let mut builds = Vec::new();
    for service in context.control.services() {
        match build_of_service(&service, &inventories, is_complete, is_manager) {
            Ok(build) => builds.extend(build.map(|build| (service, build))),
            Err(error) => warnings.push(missing_image_warning(&service, &error)),
        }
    }
    for (service, pin) in &builds {
        if !done.insert(pin.content.clone()) {
            continue;
        }
        let container = &service.spec.task.container;
        let own = find_own_copy(context, pin);
        let id = match &own {
            Some(id) => id.clone(),
            None => match fetch(context, &inventories, &container.image, pin).await {
                Ok(id) => id,
                Err(error) => {
                    warnings.push(missing_image_warning(service, &error));
                    continue;
                }
            },
        };
        let name = image_file_name(&id);
        let staged = async { files.add(&name, context.engine.images().save(std::slice::from_ref(&id)).await?).await };
        let staged = staged.await;
        // A copy that came only for the backup would fill this manager's disk with every build.
        if own.is_none()
            && let Err(error) = context.engine.image_remove_keep_parents(&id, false).await
        {
            tracing::debug!(%error, image = id, "an image stays after the backup of the swarm");
        }
        staged.map_err(|error| error.context(format!("image {}", container.image)))?;
        tags.extend(names_of_build(&builds, pin).map(|name| (name, id.clone())));
    }
    files.add(TAGS_FILE, Cursor::new(serde_json::to_vec(&tags).map_err(io::Error::other)?)).await?;
    Ok(warnings)
}

fn missing_image_warning(service: &Service, error: &Error) -> String {
    format!("it lacks the image of service {}, so no old backup is removed: {error}", service.spec.name)
}

/// Returns the build that a service runs, unless its image is from a registry. A service has no pin if it names an image
/// by its ID, or if the builder was down when it was created. `is_complete` says whether `inventories` has all nodes.
fn build_of_service(
    service: &Service,
    inventories: &ImagesByNode,
    is_complete: bool,
    is_manager: impl Fn(&NodeId) -> bool,
) -> Result<Option<PinnedImageRef>> {
    let container = &service.spec.task.container;
    let name = &container.image;
    if container.image_pin.is_some() || name.contains('@') {
        return Ok(container.image_pin.clone());
    }
    let mut named = Vec::new();
    for (node, images) in inventories {
        for image in images {
            if image.id == *name {
                return Ok(Some(image.to_pinned_image_ref()));
            }
            if image.matches_task_image(name, None) {
                named.push((node, image));
            }
        }
    }
    if named.is_empty() && !is_complete {
        return Err(Error::not_found(format!("no node that is up has {name}, and one that is down may have built it")));
    }
    if named.is_empty() || named.iter().any(|(_, image)| image.has_digest_in_same_repository(name)) {
        return Ok(None);
    }
    // A restore names the image on a manager, whose builds every node trusts.
    let newest = named.iter().filter(|(node, _)| is_manager(node)).max_by_key(|(_, image)| image.tag_timestamp(name));
    match newest {
        Some((_, image)) => Ok(Some(image.to_pinned_image_ref())),
        None => {
            Err(Error::not_found(format!("only workers have {name}: build or load it on a manager, and deploy again")))
        }
    }
}

/// Lists the image names that mean this build in every service that uses them.
fn names_of_build<'a>(
    builds: &'a [(Arc<Service>, PinnedImageRef)],
    build: &'a PinnedImageRef,
) -> impl Iterator<Item = &'a String> {
    let uses =
        || builds.iter().map(|(service, pin)| (&service.spec.task.container.image, pin.content == build.content));
    let names = uses().map(|(name, _)| name).filter(|name| **name != build.id);
    names.filter(move |name| uses().all(|(other, is_build)| other != *name || is_build))
}

fn is_pinned(image: &ImageOnNode, pin: &PinnedImageRef) -> bool {
    image.matches_task_image("", Some(pin))
}

fn find_own_copy(context: &BackupContext, pin: &PinnedImageRef) -> Option<String> {
    context.engine.images().image_inventory().into_iter().find(|image| is_pinned(image, pin)).map(|image| image.id)
}

/// Copies an image to this node, and returns its ID. A worker cannot send another one, because the engine verifies it.
async fn fetch(
    context: &BackupContext,
    inventories: &ImagesByNode,
    name: &str,
    pin: &PinnedImageRef,
) -> Result<String> {
    let mut failure = Error::not_found("no node that is up has it: build and deploy it again");
    let copies =
        inventories.iter().filter_map(|(node, all)| Some((node, all.iter().find(|image| is_pinned(image, pin))?)));
    for (node, image) in copies.take(SOURCES_MAX) {
        let offered = ImageOfferedByPeer { id: image.id.clone(), name: name.to_owned(), is_trusted: false };
        let received = receive(context, node, offered).await;
        match received
            .and_then(|()| find_own_copy(context, pin).ok_or_else(|| Error::conflict("it sent another image")))
        {
            Ok(id) => return Ok(id),
            Err(error) => failure = NodeClient::new(&context.control, node).name_in_error(error),
        }
    }
    Err(failure)
}

async fn receive(context: &BackupContext, node: &NodeId, offered: ImageOfferedByPeer) -> Result<()> {
    let connection = NodeClient::new(&context.control, node).connect(NODE_IMAGE_PATH, &[("id", &offered.id)]).await?;
    context.engine.images().receive_from_peer(offered, Box::new(connection)).await
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build(image: &str) -> Result<Option<String>> {
        let held = |id: &str, names: &[&str]| {
            let names = names.iter().map(|name| (*name).to_owned()).collect();
            ImageOnNode { id: id.into(), names, ..ImageOnNode::default() }
        };
        let pulled = format!("redis@sha256:{}", "0".repeat(64));
        let inventories = [
            ("manager".into(), vec![held("sha256:a", &["app:1"]), held("sha256:b", &["redis:7", &pulled])]),
            ("worker".into(), vec![held("sha256:c", &["app:1", "tool:1"])]),
        ];
        let mut service = Service::default();
        service.spec.task.container.image = image.into();
        let found = build_of_service(&service, &inventories.into(), false, |node| node.as_str() == "manager")?;
        Ok(found.map(|pin| pin.id))
    }

    #[test]
    fn the_image_of_a_service_without_a_pin_is_included_or_missed() {
        assert_eq!(build("app:1"), Ok(Some("sha256:a".into())));
        assert_eq!(build("sha256:c"), Ok(Some("sha256:c".into())));
        assert_eq!(build("redis:7"), Ok(None));
        assert!(build("tool:1").unwrap_err().message.starts_with("only workers have tool:1"));
        assert!(build("lost:1").unwrap_err().message.starts_with("no node that is up has lost:1"));
    }
}
