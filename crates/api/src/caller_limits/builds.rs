//! Confines the builds of a limited identity to its own image names and caches.

use crate::backend::ApiBackend;
use crate::extractors::QueryParams;
use skep_build::{BuildConfinement, ImagePolicy};
use skep_manager::control::is_image_id;
use skep_model::access::Grant;
use skep_model::image::ImageReference;
use skep_model::{Error, Result};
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
        claim_image_name(backend, grant, tag).await?;
    }
    Ok(())
}

/// Checks that the identity may give an image this name, and records the name's owner if it is new.
pub(crate) async fn claim_image_name(backend: &ApiBackend, grant: &Grant, image: &str) -> Result<()> {
    let control = backend.swarm.manager_handle()?;
    let repository = ImageReference::parse(image)?.familiar_name();
    let mut exists = false;
    if control.image_owner(image).is_empty() {
        let mut by_node = Box::pin(control.images_by_node("")).await?;
        by_node.insert(control.node_id().clone(), backend.engine.images().image_inventory());
        let mut names = by_node.values().flatten().flat_map(|image| &image.names);
        exists = names.any(|name| ImageReference::parse(name).is_ok_and(|name| name.familiar_name() == repository));
    }
    control.claim_image_name(grant, image, exists).await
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

impl ImagePolicy for GrantedImages {
    fn require_usable(&self, image: &str) -> Result<()> {
        require_usable_image(&self.backend, &self.grant, image)
    }
}

impl std::fmt::Debug for GrantedImages {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "the images of {}", self.grant.id)
    }
}
