//! Builds the images of a project for `skep deploy`.

use crate::cmd::build::hash_directory_context;
use crate::cmd::compose::build::{BuildInputs, build_service_image, resolve_build_order};
use crate::cmd::service::find_swarm_built_image;
use crate::cmd::stack::image_tags;
use crate::cmd::stack::release::ServiceImage;
use crate::flags::compose::ComposeBuildFlags;
use crate::flags::stack::ProjectDeployFlags;
use crate::{Client, CommandResult};
use anyhow::Context;
use sha2::{Digest, Sha256};
use skep_api_types::release::{BuildOrigin, Release, ReleasedService, SUCCEEDED};
use skep_compose::{BuildSpec, LocalService, Project};
use std::collections::BTreeMap;

/// Builds the services that have a `build` section, and returns their images by service key.
pub(super) async fn build_images(
    client: &Client,
    project: &Project,
    history: &[Release],
    flags: &ProjectDeployFlags,
) -> CommandResult<BTreeMap<String, ServiceImage>> {
    let services = project.services_to_build().map_err(anyhow::Error::from)?;
    let flags = ComposeBuildFlags {
        build_arg: flags.build_arg.clone(),
        no_cache: flags.no_cache,
        pull: flags.pull,
        ..ComposeBuildFlags::default()
    };
    let inputs = BuildInputs { client, services: &services, variables: project.environment(), flags: &flags };
    let node_id = client.fetch_system_info().await?.swarm.node_id;
    let mut images = BTreeMap::new();
    let mut finished = Vec::new();
    for requested in &services {
        for service in resolve_build_order(&services, &requested.key, &mut Vec::new())? {
            let Some(spec) = service.build.as_ref().filter(|_| !images.contains_key(&service.key)) else { continue };
            let origin = BuildOrigin { node_id: node_id.clone(), inputs_digest: hash_inputs(spec, &flags).await? };
            let image = match find_build_of_other_manager(&inputs, history, service, &origin).await? {
                Some(released) => {
                    let key = &service.key;
                    println!(
                        "Service {key} keeps its image, because its files are unchanged; --no-cache builds it again"
                    );
                    ServiceImage::Released(released.clone())
                }
                None => {
                    ServiceImage::Built { id: build(&inputs, project, service, spec, &mut finished).await?, origin }
                }
            };
            images.insert(service.key.clone(), image);
        }
    }
    Ok(images)
}

/// Builds one service, and returns its image ID. `finished` has the builds so far, with their image IDs.
async fn build(
    inputs: &BuildInputs<'_>,
    project: &Project,
    service: &LocalService,
    spec: &BuildSpec,
    finished: &mut Vec<(BuildSpec, String)>,
) -> CommandResult<String> {
    // An app and its migration usually have the same build, and must then get the same image.
    let untagged = BuildSpec { tags: Vec::new(), ..spec.clone() };
    if let Some((_, id)) = finished.iter().find(|(other, _)| *other == untagged) {
        for tag in &spec.tags {
            image_tags::add_tag(inputs.client, id, tag).await?;
        }
        return Ok(id.clone());
    }
    // The tag would not do: another client's build may move it.
    let id_file = tempfile::NamedTempFile::new().context("a temporary file for the image ID")?;
    let cache = format!("--context-cache={}_{}", project.name(), service.key);
    build_service_image(inputs, service, &[cache, format!("--iidfile={}", id_file.path().display())]).await?;
    let id = crate::response::require_non_empty_id(std::fs::read_to_string(id_file.path())?, "image")?;
    finished.push((untagged, id.clone()));
    Ok(id)
}

/// Finds the service in the last successful release, if another manager built its image from the same inputs.
///
/// Each manager has its own build cache. A build on this one would give the image a new ID, and so restart a database
/// that has not changed.
async fn find_build_of_other_manager<'a>(
    inputs: &BuildInputs<'_>,
    history: &'a [Release],
    service: &LocalService,
    origin: &BuildOrigin,
) -> CommandResult<Option<&'a ReleasedService>> {
    let mut builds = inputs.services.iter().filter_map(|other| other.build.as_ref());
    let is_base = builds.any(|build| build.from_services.iter().any(|(_, key)| *key == service.key));
    if is_base || origin.inputs_digest.is_empty() || inputs.flags.no_cache || inputs.flags.pull {
        return Ok(None);
    }
    let is_same = |released: &&ReleasedService| {
        let before = &released.built;
        released.key == service.key && before.inputs_digest == origin.inputs_digest && before.node_id != origin.node_id
    };
    let last = history.iter().rfind(|release| release.status == SUCCEEDED);
    let Some(released) = last.and_then(|release| release.services.iter().find(is_same)) else { return Ok(None) };
    let found = find_swarm_built_image(inputs.client, released.image(), "").await?;
    Ok(found.image_id.is_some().then_some(released))
}

/// Hashes a build's files and settings. Returns an empty text if the build also depends on something else.
async fn hash_inputs(spec: &BuildSpec, flags: &ComposeBuildFlags) -> CommandResult<String> {
    let has_other_sources = spec.is_remote || !spec.named_contexts.is_empty() || !spec.from_services.is_empty();
    let is_uncached = spec.no_cache || spec.pull || !spec.no_cache_filter.is_empty();
    if has_other_sources || is_uncached || spec.inline.is_some() {
        return Ok(String::new());
    }
    // The build itself reports a context that cannot be read.
    let Ok(files) = hash_directory_context(&spec.context, &spec.dockerfile).await else { return Ok(String::new()) };
    // An argument without a value takes it from the environment.
    let with_value = |argument| (argument, std::env::var(argument).ok());
    let arguments: Vec<_> = spec.arguments.iter().chain(&flags.build_arg).map(with_value).collect();
    let settings = (arguments, &spec.labels, &spec.target, &spec.platform);
    Ok(hex::encode(Sha256::digest(serde_json::to_vec(&(files, settings))?)))
}
