//! Warnings about data that would be lost when a service's task is replaced.

use crate::backend::ApiBackend;
use crate::error::{HandlerResult, ok_json};
use crate::extractors::{QueryParams, parse_registry_auth_header};
use axum::extract::State;
use http::HeaderMap;
use skep_manager::ControlApi;
use skep_model::bind_mounts::{BIND_MOUNTS_LABEL, directory_of_bind_volume};
use skep_model::container::{Mount, MountKind};
use skep_model::node_images_and_volumes::{ImagesByNode, has_registry_host};
use skep_model::project_paths::labelled_paths;
use skep_model::service::{ServiceSpec, TaskContainerSpec};
use skep_swarm_images::node_built::pull_credentials_to_registry_auth;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

/// Timeout for image lookups. It is short because a warning should not delay the response.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns warnings about data that a service would lose when its tasks are replaced.
///
/// The image in `spec` must already be resolved. `before` is the previous spec in the case of an update; an update that
/// only scales the service gets no warnings. `listed` saves a lookup if the caller has already asked the leader which
/// images of that name each node has.
pub(super) async fn collect_data_loss_warnings(
    backend: &ApiBackend,
    control: &ControlApi,
    spec: &ServiceSpec,
    before: Option<&ServiceSpec>,
    listed: Option<ImagesByNode>,
) -> Vec<String> {
    if before.is_some_and(|before| before.task == spec.task && before.mode != spec.mode) {
        return Vec::new();
    }
    let container = &spec.task.container;
    // Registries count each manifest request against their pull rate limit.
    let may_ask_registry = before
        .map(|before| &before.task.container)
        .is_none_or(|before| before.image != container.image || before.mounts != container.mounts);
    let volumes = find_image_volume_paths(backend, control, container, listed, may_ask_registry).await;
    let mut warnings = unmounted_volume_warnings(spec, &volumes.unwrap_or_default());
    if !spec.mode.is_one_task_per_node() && !control.is_constrained_to_one_node(&spec.task.placement) {
        // The scheduler sees only the options in the spec, and not those of a volume that exists on a node.
        let is_decided =
            |mount: &Mount| spec.labels.contains_key(BIND_MOUNTS_LABEL) && !mount.volume_options.is_empty();
        let bound = container.mounts.iter().filter(|it| !is_decided(it) && is_host_directory_volume(backend, it));
        warnings.extend(bound.map(|mount| host_directory_warning(&spec.name, &mount.source)));
    }
    warnings
}

/// Returns a warning for each `VOLUME` path of a service's image whose data would be lost when a task is replaced.
/// Returns no warnings if the image cannot be found.
pub(super) async fn image_volume_warnings(
    backend: &ApiBackend,
    control: &ControlApi,
    spec: &ServiceSpec,
    may_ask_registry: bool,
) -> Vec<String> {
    let volumes = find_image_volume_paths(backend, control, &spec.task.container, None, may_ask_registry).await;
    unmounted_volume_warnings(spec, &volumes.unwrap_or_default())
}

/// `GET /skep/images/volumes`: lists the `VOLUME` paths of `image`, which a node or its registry has.
pub(crate) async fn list_image_volumes(
    State(backend): State<ApiBackend>,
    query: QueryParams,
    headers: HeaderMap,
) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    let image = query.get("image");
    let container = TaskContainerSpec { image: image.into(), ..TaskContainerSpec::default() };
    match find_image_volume_paths(&backend, &control, &container, None, false).await {
        Some(paths) => ok_json(&paths),
        None => {
            let auth = parse_registry_auth_header(&headers);
            ok_json(&backend.engine.images().fetch_image_volume_paths(image, auth).await?)
        }
    }
}

/// Returns the `VOLUME` paths of a task's image. The image is looked up on this node, on other nodes and, if
/// `may_ask_registry` is set, in its registry.
async fn find_image_volume_paths(
    backend: &ApiBackend,
    control: &ControlApi,
    container: &TaskContainerSpec,
    listed: Option<ImagesByNode>,
    may_ask_registry: bool,
) -> Option<BTreeSet<String>> {
    let image = container.image.as_str();
    let pin = container.image_pin.as_ref();
    if image.is_empty() {
        return None;
    }
    let images = backend.engine.images();
    if let Ok(local) = images.resolve(pin.map_or(image, |pin| &pin.id)) {
        return Some(local.config.volumes);
    }
    let unknown = |error: &skep_model::Error| tracing::debug!(%error, image, "the volumes of an image are not known");
    let reported = match listed {
        Some(listed) => Ok(listed),
        None => tokio::time::timeout(LOOKUP_TIMEOUT, control.images_by_node(image)).await.ok()?,
    };
    let images_by_node = reported.inspect_err(unknown).unwrap_or_default();
    let copies = images_by_node
        .into_values()
        .flatten()
        .filter(|held| held.volumes.is_some() && held.matches_task_image(image, pin));
    if let Some(newest) = copies.max_by_key(|held| held.named_at) {
        return newest.volumes;
    }
    // A short name without a digest is usually in no registry, and a node may have no route to the default one.
    let is_in_registry = pin.is_none() && (image.contains('@') || has_registry_host(image));
    if !is_in_registry || !may_ask_registry {
        return None;
    }
    let asked = images.fetch_image_volume_paths(image, pull_credentials_to_registry_auth(&container.pull_auth));
    tokio::time::timeout(LOOKUP_TIMEOUT, asked).await.ok()?.inspect_err(unknown).ok()
}

/// Returns a warning for each of the image's `VOLUME` paths (`volumes`) at which the service mounts nothing. Each task
/// gets a new anonymous volume at such a path, even if a parent directory is mounted.
fn unmounted_volume_warnings(spec: &ServiceSpec, volumes: &BTreeSet<String>) -> Vec<String> {
    let container = &spec.task.container;
    let image = container.image.split_once('@').map_or(container.image.as_str(), |(name, _)| name);
    let mut warnings = Vec::new();
    for volume in volumes {
        let path = Path::new(volume);
        if labelled_paths(&container.labels).any(|(target, _)| Path::new(target) == path) {
            continue;
        }
        let targets = container.mounts.iter().map(|mount| Path::new(&mount.target));
        let advice = match targets.filter(|target| path.starts_with(target)).max() {
            Some(target) if target == path => continue,
            Some(target) => format!("The mount at {} does not cover it: mount a volume at {volume}", target.display()),
            None => format!("To keep its data, mount a volume at {volume}"),
        };
        warnings.push(format!(
            "service {}: image {image} has VOLUME {volume}, which each new task starts empty. {advice}.",
            spec.name
        ));
    }
    warnings
}

/// Whether a mount uses a `local` volume that binds a host directory (`o=bind`). Both the mount's own driver options
/// and those of this node's existing volume of that name are checked.
fn is_host_directory_volume(backend: &ApiBackend, mount: &Mount) -> bool {
    if mount.kind != MountKind::Volume || mount.source.is_empty() {
        return false;
    }
    if !mount.volume_options.is_empty() {
        return is_bind_volume(&mount.volume_driver, &mount.volume_options);
    }
    let existing = backend.engine.volume_list();
    existing.iter().any(|volume| volume.name == mount.source && is_bind_volume(&volume.driver, &volume.options))
}

fn is_bind_volume(driver: &str, options: &BTreeMap<String, String>) -> bool {
    directory_of_bind_volume(driver, options).is_some()
}

fn host_directory_warning(service: &str, volume: &str) -> String {
    format!(
        "service {service}: volume {volume} is a directory of the host (o=bind), and does not keep a task on its \
         node. Unless all nodes share that directory, add the constraint node.hostname==NAME, or use a volume without \
         options."
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn warnings(kind: MountKind, target: &str) -> Vec<String> {
        let mut spec = ServiceSpec::default();
        spec.task.container.mounts.push(Mount { kind, target: target.into(), ..Mount::default() });
        unmounted_volume_warnings(&spec, &["/var/lib/db/data".to_owned()].into())
    }

    #[test]
    fn only_a_mount_at_the_same_path_covers_a_volume_of_the_image() {
        for kind in [MountKind::Volume, MountKind::Bind, MountKind::Tmpfs] {
            assert_eq!(warnings(kind, "/var/lib//db/data/"), [""; 0]);
        }
        assert!(warnings(MountKind::Volume, "/var/lib/db")[0].contains("The mount at /var/lib/db does not cover it"));
        for target in ["/var/lib/db/data/base", "/var/lib/db/dat", "/other"] {
            assert!(warnings(MountKind::Volume, target)[0].contains("To keep its data"), "{target}");
        }
    }

    #[test]
    fn only_the_bind_option_of_the_local_driver_is_a_host_directory() {
        let is = |driver, flags: &str| {
            is_bind_volume(driver, &[("o".into(), flags.into()), ("device".into(), "/srv".into())].into())
        };
        assert!(is("", "bind") && is("local", "ro,rbind"));
        assert!(!is("local", "addr=bind.example") && !is("plugin", "bind"));
    }
}
