//! Confines the builds of a limited identity to its own image names and caches.

use crate::backend::ApiBackend;
use crate::extractors::QueryParams;
use skep_build::{BuildConfinement, ImagePolicy};
use skep_manager::ControlApi;
use skep_manager::control::is_image_id;
use skep_model::access::Grant;
use skep_model::image::ImageReference;
use skep_model::service::ServiceSpec;
use skep_model::task::Task;
use skep_model::{Error, Result};
use skep_node_client::NodeClient;
use skep_swarm_images::node_built::{ImageLookupReason, NodeBuiltImageLookupResult, resolve_node_built_image};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The parameters of `POST /build` that may have any value.
const ALLOWED_PARAMETERS: [&str; 23] = [
    "buildargs",
    "cachefrom",
    "contextcache",
    "cpuperiod",
    "cpuquota",
    "cpusetcpus",
    "cpusetmems",
    "cpushares",
    "dockerfile",
    "extrahosts",
    "forcerm",
    "labels",
    "memory",
    "memswap",
    "nocache",
    "platform",
    "pull",
    "q",
    "rm",
    "rules",
    "shmsize",
    "steps",
    "target",
];
/// What clients send for an option that is not used.
const UNSET: [&str; 6] = ["", "0", "null", "[]", "{}", "default"];

pub(crate) async fn check_build_request(backend: &ApiBackend, grant: &Grant, query: &QueryParams) -> Result<()> {
    let is_local = |context: &String| context.starts_with("folder:") || context.starts_with("docker-image://");
    for (key, value) in query.pairs() {
        let is_allowed = match key {
            _ if UNSET.contains(&value) || ALLOWED_PARAMETERS.contains(&key) => true,
            "t" => true,
            "version" => value == "1",
            "networkmode" => matches!(value, "bridge" | "none"),
            "contexts" => {
                serde_json::from_str::<BTreeMap<String, String>>(value).is_ok_and(|all| all.values().all(is_local))
            }
            _ => false,
        };
        if !is_allowed {
            let advice =
                if key == "version" { "set DOCKER_BUILDKIT=0" } else { "leave it out, or ask an administrator" };
            return Err(Error::forbidden(format!("{} may not use the build option {key}: {advice}", grant.id)));
        }
    }
    for tag in query.get_all("t").iter().filter(|tag| !tag.is_empty()) {
        claim_image_name(backend, grant, tag, query).await?;
    }
    Ok(())
}

/// Checks that the identity may give an image this name, and records the name's owner if it is new.
pub(crate) async fn claim_image_name(
    backend: &ApiBackend,
    grant: &Grant,
    image: &str,
    query: &QueryParams,
) -> Result<()> {
    let control = backend.swarm.manager_handle()?;
    let repository = ImageReference::parse(image)?.familiar_name();
    let mut exists = false;
    if control.image_owner(image).is_empty() {
        let mut by_node = Box::pin(control.images_by_node("")).await?;
        by_node.insert(control.node_id().clone(), backend.engine.images().image_inventory());
        let mut names = by_node.values().flatten().flat_map(|image| &image.names);
        exists = names.any(|name| ImageReference::parse(name).is_ok_and(|name| name.familiar_name() == repository));
    }
    control.claim_image_name(grant, image, exists, &deployed_stack(&control, query).unwrap_or_default()).await
}

/// Gives the name of an image that an administrator's deploy builds to its stack, before the build could replace the
/// image of another one. Further names stay shared.
pub(crate) async fn claim_administrators_build(backend: &ApiBackend, query: &QueryParams) -> Result<()> {
    let Some(control) = backend.swarm.manager_handle().ok().filter(|_| backend.limits.is_none()) else { return Ok(()) };
    match (deployed_stack(&control, query), query.get_all("t").first()) {
        (Some(stack), Some(image)) => control.claim_built_image(&stack, image).await,
        _ => Ok(()),
    }
}

/// Returns the stack for which `skep deploy` builds, if that is certain. It calls the context `STACK_KEY`, and the image
/// `STACK-KEY` unless the compose file names it.
fn deployed_stack(control: &ControlApi, query: &QueryParams) -> Option<String> {
    let service = query.get_nonempty("contextcache")?;
    let tags = query.get_all("t");
    let image = tags.first()?.trim_end_matches(":latest");
    let readings: Vec<_> = service.match_indices('_').map(|(at, _)| (&service[..at], &service[at + 1..])).collect();
    for (stack, key) in &readings {
        if readings.len() == 1 || image.eq_ignore_ascii_case(&format!("{stack}-{key}")) {
            return Some((*stack).to_owned());
        }
    }
    control.service(service).ok()?.spec.labels.get(skep_settings::STACK_LABEL).cloned()
}

/// Checks that the identity may read an image of this node. An image that is given by its ID needs a usable name.
pub(crate) fn require_usable_image(backend: &ApiBackend, grant: &Grant, image: &str) -> Result<()> {
    let control = backend.swarm.manager_handle()?;
    if !is_image_id(image) {
        return control.require_usable_image(grant, image);
    }
    let names = backend.engine.images().resolve(image).map(|found| found.repo_tags).unwrap_or_default();
    let is_usable = names.iter().any(|name| control.require_usable_image(grant, name).is_ok());
    if is_usable { Ok(()) } else { Err(Error::not_found(format!("No such image: {image}"))) }
}

/// Returns the limits for a build by this backend's caller, or `None` if it has none.
pub(crate) fn confinement(backend: &ApiBackend) -> Option<BuildConfinement> {
    let grant = backend.limits.clone()?;
    let cache_scope = format!("stack {}", Vec::from_iter(grant.stacks.iter().map(String::as_str)).join(","));
    Some(BuildConfinement { cache_scope, images: Arc::new(GrantedImages { backend: backend.clone(), grant }) })
}

/// Returns the name under which the caller's build context `name` is cached.
pub(crate) fn context_cache_name(backend: &ApiBackend, name: &str) -> String {
    confinement(backend).map_or_else(|| name.to_owned(), |limits| format!("of {}: {name}", limits.cache_scope))
}

struct GrantedImages {
    backend: ApiBackend,
    grant: Arc<Grant>,
}

#[async_trait::async_trait]
impl ImagePolicy for GrantedImages {
    fn require_usable(&self, image: &str) -> Result<()> {
        require_usable_image(&self.backend, &self.grant, image)
    }

    /// An identity does not choose its manager, so it gets the newest build of any of them.
    async fn fetch_shared(&self, image: &str) -> Result<()> {
        let engine = &self.backend.engine;
        let local = engine.images().resolve(image).ok();
        // Only a copy from another node has no time of tagging.
        if is_image_id(image)
            || local.as_ref().is_some_and(|it| it.last_tag_time.is_set() || !it.repo_digests.is_empty())
        {
            return Ok(());
        }
        let control = self.backend.swarm.manager_handle()?;
        let mut spec = ServiceSpec::default();
        image.clone_into(&mut spec.task.container.image);
        let found = resolve_node_built_image(engine, &control, &spec, None, ImageLookupReason::Request).await;
        let NodeBuiltImageLookupResult::To { pin, worker: None } = found else { return Ok(()) };
        if local.is_some_and(|local| local.id == pin.id) {
            return Ok(());
        }
        // The node fetches no pinned image that it has under another name, and so would not get this name.
        let has_content = engine.images().image_inventory().iter().any(|held| held.content == pin.content);
        spec.task.container.image_pin = (!has_content).then_some(pin);
        let task = Task { spec: Arc::new(spec.task), ..Task::default() };
        let fetched = NodeClient::new(&control, control.node_id()).fetch_images(&task).await;
        fetched.map_err(|error| error.context(format!("cannot fetch the image {image} from the manager that has it")))
    }
}

impl std::fmt::Debug for GrantedImages {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "the images of {}", self.grant.id)
    }
}
