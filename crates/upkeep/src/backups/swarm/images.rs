//! Collects the images that services are pinned to, which are those that no registry has.

use super::{TAGS_FILE, image_file_name};
use crate::job_context::{JobContext, path_with_query};
use crate::node_requests;
use skep_engine::StagedFiles;
use skep_engine::image::ImageOfferedByPeer;
use skep_model::id::NodeId;
use skep_model::node_images_and_volumes::{ImageOnNode, ImagesByNode, PinnedImageRef};
use skep_model::service::Service;
use skep_model::{Error, Result};
use skep_operations::backup::NODE_IMAGE_PATH;
use skep_operations::node_client::open_upgraded_connection;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Cursor};
use std::sync::Arc;

/// How many nodes are asked for one image.
const SOURCES_MAX: usize = 3;

/// Adds an archive of each image to `files`. Returns a warning for each image that no node could send.
pub(super) async fn stage_images(context: &JobContext, files: &StagedFiles) -> Result<Vec<String>> {
    let inventories = context.control.images_by_node("").await?;
    let mut done = BTreeSet::new();
    let mut warnings = Vec::new();
    let mut tags = BTreeMap::new();
    let services = context.control.services();
    for service in &services {
        let container = &service.spec.task.container;
        let Some(pin) = container.image_pin.as_ref().filter(|pin| done.insert(pin.content.clone())) else { continue };
        let own = find_own_copy(context, pin);
        let id = match &own {
            Some(id) => id.clone(),
            None => match fetch(context, &inventories, &container.image, pin).await {
                Ok(id) => id,
                Err(error) => {
                    let name = &service.spec.name;
                    warnings
                        .push(format!("it lacks the image of service {name}, so no old backup is removed: {error}"));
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
        tags.extend(names_of_build(&services, pin).map(|name| (name, id.clone())));
    }
    files.add(TAGS_FILE, Cursor::new(serde_json::to_vec(&tags).map_err(io::Error::other)?)).await?;
    Ok(warnings)
}

/// Lists the image names that mean this build in every service that uses them.
fn names_of_build<'a>(services: &'a [Arc<Service>], build: &'a PinnedImageRef) -> impl Iterator<Item = &'a String> {
    let pins = || {
        let containers = services.iter().map(|service| &service.spec.task.container);
        containers
            .filter_map(|container| Some((&container.image, container.image_pin.as_ref()?.content == build.content)))
    };
    pins().map(|(name, _)| name).filter(move |name| pins().all(|(other, is_build)| other != *name || is_build))
}

fn is_pinned(image: &ImageOnNode, pin: &PinnedImageRef) -> bool {
    image.matches_task_image("", Some(pin))
}

fn find_own_copy(context: &JobContext, pin: &PinnedImageRef) -> Option<String> {
    context.engine.images().image_inventory().into_iter().find(|image| is_pinned(image, pin)).map(|image| image.id)
}

/// Copies an image to this node, and returns its ID. A worker cannot send another one, because the engine verifies it.
async fn fetch(context: &JobContext, inventories: &ImagesByNode, name: &str, pin: &PinnedImageRef) -> Result<String> {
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
            Err(error) => failure = node_requests::prefix_error_with_node(&context.control, node, error),
        }
    }
    Err(failure)
}

async fn receive(context: &JobContext, node: &NodeId, offered: ImageOfferedByPeer) -> Result<()> {
    let path = path_with_query(NODE_IMAGE_PATH, &[("id", &offered.id)]);
    let connection = Box::pin(open_upgraded_connection(&context.control, node, &path)).await?;
    context.engine.images().receive_from_peer(offered, Box::new(connection)).await
}
