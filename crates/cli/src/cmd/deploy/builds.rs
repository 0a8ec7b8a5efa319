//! Builds the images of a project for `skep deploy`.

use crate::cmd::build::hash_directory_context;
use crate::cmd::compose::build::{BuildInputs, build_service_image, resolve_build_order};
use crate::cmd::service::find_swarm_built_image;
use crate::cmd::stack::image_tags;
use crate::cmd::stack::release::ServiceImage;
use crate::flags::compose::ComposeBuildFlags;
use crate::flags::stack::ProjectDeployFlags;
use crate::{Client, CommandError, CommandResult};
use anyhow::Context;
use serde_json::Value;
use sha2::{Digest, Sha256};
use skep_api_types::fork::BUILD_TAG;
use skep_api_types::release::{BuildOrigin, Release, ReleasedService, SUCCEEDED};
use skep_compose::{BuildSpec, LocalService, Project};
use skep_settings::stack_names::name_in_stack;
use std::collections::BTreeMap;

/// What the stack has been built as so far.
pub(super) struct EarlierBuilds<'a> {
    pub(super) history: &'a [Release],
    /// The images that the services with a single-writer volume run, by service key.
    pub(super) single_writers: BTreeMap<String, String>,
}

impl<'a> EarlierBuilds<'a> {
    /// Returns the service as the last successful release has it.
    fn last_release_of(&self, key: &str) -> Option<&'a ReleasedService> {
        let last = self.history.iter().rfind(|release| release.status == SUCCEEDED)?;
        last.services.iter().find(|released| released.key == key)
    }
}

/// Builds the services that have a `build` section, and returns their images by service key.
pub(super) async fn build_images(
    client: &Client,
    project: &Project,
    earlier: &EarlierBuilds<'_>,
    is_fork: bool,
    flags: &ProjectDeployFlags,
) -> CommandResult<BTreeMap<String, ServiceImage>> {
    let mut services = project.services_to_build().map_err(anyhow::Error::from)?;
    for service in services.iter_mut().filter(|_| is_fork) {
        let Some(build) = &mut service.build else { continue };
        service.image = format!("{}:{BUILD_TAG}", name_in_stack(project.name(), &service.key).to_lowercase());
        build.tags = vec![service.image.clone()];
    }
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
            let image = match find_build_of_other_manager(&inputs, earlier, service, &origin).await? {
                Some(released) => {
                    let key = &service.key;
                    println!(
                        "Service {key} keeps its image, because its files are unchanged; --no-cache builds it again"
                    );
                    ServiceImage::Released(released.clone())
                }
                None => {
                    let previous = earlier.last_release_of(&service.key).map(ReleasedService::image);
                    let id = build(&inputs, project, service, spec, previous, &mut finished).await?;
                    ServiceImage::Built { id, origin }
                }
            };
            images.insert(service.key.clone(), image);
        }
    }
    Ok(images)
}

/// Builds one service, and returns its image ID. `finished` has the builds so far, with their image IDs.
///
/// The `previous` image serves as a cache, and stays if the build has the same content. A build after a prune would
/// otherwise give every image a new ID, and so restart every service.
async fn build(
    inputs: &BuildInputs<'_>,
    project: &Project,
    service: &LocalService,
    spec: &BuildSpec,
    previous: Option<&str>,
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
    let mut options = vec![cache, format!("--iidfile={}", id_file.path().display())];
    let previous = match previous.filter(|_| !inputs.flags.no_cache) {
        Some(name) => fetch_image(inputs.client, name).await?,
        None => None,
    };
    options.extend(previous.iter().map(|image| format!("--cache-from={}", image.id)));
    build_service_image(inputs, service, &options).await?;
    let mut id = crate::response::require_non_empty_id(std::fs::read_to_string(id_file.path())?, "image")?;
    if let Some(previous) = previous
        && fetch_image(inputs.client, &id).await?.is_some_and(|built| built.content == previous.content)
    {
        id = previous.id;
    }
    finished.push((untagged, id.clone()));
    Ok(id)
}

struct LocalImage {
    id: String,
    /// All that affects its containers: the platform, the layers and the configuration.
    content: [Value; 5],
}

/// Returns `None` if the connected manager does not have the image.
async fn fetch_image(client: &Client, name: &str) -> CommandResult<Option<LocalImage>> {
    let mut image: Value = match client.get_decoded(&format!("/images/{name}/json")).await {
        Err(CommandError::Api(error)) if error.status == 404 => return Ok(None),
        other => other?,
    };
    // This is the ID of the build's previous step.
    image["Config"]["Image"] = Value::Null;
    let content = ["Os", "Architecture", "Variant", "RootFS", "Config"].map(|field| image[field].take());
    Ok(Some(LocalImage { id: image["Id"].as_str().unwrap_or_default().to_owned(), content }))
}

/// Finds the service in the last successful release, if another manager built its image from the same inputs.
///
/// Each manager has its own build cache. A build on this one would give the image a new ID, and so restart a database
/// that has not changed.
async fn find_build_of_other_manager<'a>(
    inputs: &BuildInputs<'_>,
    earlier: &EarlierBuilds<'a>,
    service: &LocalService,
    origin: &BuildOrigin,
) -> CommandResult<Option<&'a ReleasedService>> {
    let mut builds = inputs.services.iter().filter_map(|other| other.build.as_ref());
    let is_base = builds.any(|build| build.from_services.iter().any(|(_, key)| *key == service.key));
    if is_base || origin.inputs_digest.is_empty() || inputs.flags.no_cache || inputs.flags.pull {
        return Ok(None);
    }
    let is_same = |released: &&ReleasedService| {
        released.built.inputs_digest == origin.inputs_digest && released.built.node_id != origin.node_id
    };
    let Some(released) = earlier.last_release_of(&service.key).filter(is_same) else { return Ok(None) };
    // Its node has the image, even if the manager that built it is down.
    if earlier.single_writers.get(&service.key).is_some_and(|image| image == released.image()) {
        return Ok(Some(released));
    }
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
