//! Completes a stack's service specs with the IDs and digests that only the daemon knows.

use super::list_objects::DeployedService;
use crate::cmd::{pull_push, service};
use crate::flags::stack::DeployFlags;
use crate::{Client, CommandResult};
use skep_api_types::Lossless;
use skep_api_types::access::CallerInfo;
use skep_api_types::service::ServiceSpec;
use skep_compose::{IMAGE_LABEL, SecretOrConfigSpec, StackService};
use skep_rollout::requests::resolve_file_ids;
use skep_rollout::specs::stopping::is_autoscaled;
use std::collections::BTreeMap;

/// Returns a service's spec with the IDs of its secrets and configs and the image digest filled in. `to_come` lists
/// secrets and configs that the deployment has yet to create, so their absence is not an error.
pub(super) async fn resolve_spec(
    client: &Client,
    flags: &DeployFlags,
    wanted: &StackService,
    deployed: &BTreeMap<String, DeployedService>,
    to_come: &[&SecretOrConfigSpec],
) -> CommandResult<Lossless<ServiceSpec>> {
    let mut spec = resolve_references(client, wanted, deployed.get(&wanted.name), to_come).await?;
    resolve_image(client, flags, wanted, deployed, &mut spec).await?;
    Ok(spec)
}

/// Like [`resolve_spec`], but leaves the image as it is.
pub(super) async fn resolve_references(
    client: &Client,
    wanted: &StackService,
    old: Option<&DeployedService>,
    to_come: &[&SecretOrConfigSpec],
) -> CommandResult<Lossless<ServiceSpec>> {
    let mut spec = wanted.spec.clone();
    let to_come: Vec<&str> = to_come.iter().map(|object| object.name.as_str()).collect();
    resolve_file_ids(client, &mut spec, &to_come).await?;
    if let Some(old) = old {
        spec.task_template.force_update = old.spec.task_template.force_update;
        // The daemon keeps the count, so another one in the file is no change.
        if is_autoscaled(&spec) && is_autoscaled(&old.spec) {
            spec.mode = old.spec.mode.clone();
        }
        keep_administrators_backups(client, old, &mut spec).await?;
    }
    Ok(spec)
}

/// The daemon keeps a service's backup settings when a limited identity leaves them out, so that is no change.
async fn keep_administrators_backups(client: &Client, old: &DeployedService, spec: &mut ServiceSpec) -> CommandResult {
    let is_missing = |key: &str| key.starts_with(skep_settings::BACKUP) && !spec.labels.contains_key(key);
    let missing: Vec<_> = old.spec.labels.iter().filter(|(key, _)| is_missing(key)).collect();
    if !missing.is_empty() && client.get_decoded::<CallerInfo>("/info").await?.skep_limited_role.is_some() {
        for (key, value) in missing {
            spec.labels.insert(key.clone(), value.clone());
        }
    }
    Ok(())
}

/// Pins the image to its registry digest, or keeps the digest from an earlier deployment, according to
/// `--resolve-image`.
pub(super) async fn resolve_image(
    client: &Client,
    flags: &DeployFlags,
    wanted: &StackService,
    deployed: &BTreeMap<String, DeployedService>,
    spec: &mut ServiceSpec,
) -> CommandResult {
    let unchanged = deployed.get(&wanted.name).filter(|old| old.spec.labels.get(IMAGE_LABEL) == Some(&wanted.image));
    match (flags.resolve_image.as_str(), unchanged) {
        ("changed" | "never", Some(old)) => {
            keep_deployed_image(old, spec);
            Ok(())
        }
        ("never", None) => {
            spec.container_mut().image = pull_push::with_default_tag(&wanted.image);
            Ok(())
        }
        _ => service::pin_image_digest(client, spec, find_spec_with_digest(wanted, deployed)).await,
    }
}

/// Finds the deployed spec whose digest `wanted` gets if its registry fails: its own, or that of another service of the
/// stack with the same image.
pub(super) fn find_spec_with_digest<'a>(
    wanted: &StackService,
    deployed: &'a BTreeMap<String, DeployedService>,
) -> Option<&'a ServiceSpec> {
    let prefix = format!("{}@", pull_push::with_default_tag(&wanted.image));
    let has_digest = |old: &&DeployedService| old.spec.task_template.image().starts_with(&prefix);
    let own = deployed.get(&wanted.name);
    // A digest would restart a service that runs this image without one.
    let is_unchanged = own.is_some_and(|own| prefix.strip_suffix('@') == Some(own.spec.task_template.image()));
    let others = deployed.values().filter(|_| !is_unchanged);
    own.into_iter().chain(others).find(has_digest).map(|old| &old.spec)
}

/// Gives `spec` the image of the deployed service `old`, with its digest and platforms.
pub(super) fn keep_deployed_image(old: &DeployedService, spec: &mut ServiceSpec) {
    spec.container_mut().image = old.spec.task_template.image().into();
    let platforms = old.spec.task_template.platforms();
    if !platforms.is_empty() {
        spec.placement_mut().platforms = platforms.to_vec();
    }
}

/// Checks whether a service's image tag has been rebuilt on a swarm node since the last deployment, and returns the new
/// image's ID if so.
///
/// If the deployed service `old` is not yet pinned to an image ID, a build is new if one of the service's tasks started
/// before it, or if a worker node built it. Tasks can fetch a manager's image by name, but need the ID for a worker's.
pub(super) async fn find_newer_build_of_service_image(
    client: &Client,
    flags: &DeployFlags,
    old: &DeployedService,
    spec: &ServiceSpec,
) -> CommandResult<Option<String>> {
    if flags.resolve_image == "always" { find_newer_build(client, old, spec).await } else { Ok(None) }
}

/// Like [`find_newer_build_of_service_image`], regardless of `--resolve-image`.
pub(super) async fn find_newer_build(
    client: &Client,
    old: &DeployedService,
    spec: &ServiceSpec,
) -> CommandResult<Option<String>> {
    let image = spec.task_template.image();
    if image.contains('@') {
        return Ok(None);
    }
    let present = old.pinned_image_id();
    let built = service::find_swarm_built_image(client, image, &old.id).await?;
    let is_new = built.image_id.as_deref() != present
        && (present.is_some() || built.worker.is_some() || built.is_newer_than_tasks);
    Ok(built.image_id.filter(|_| is_new))
}
