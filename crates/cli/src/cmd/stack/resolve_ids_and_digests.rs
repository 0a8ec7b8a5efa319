//! Completes a stack's service specs with the IDs and digests that only the daemon knows.

use super::list_objects::DeployedService;
use crate::client::{ApiError, encode_path_segment};
use crate::cmd::{pull_push, service};
use crate::flags::stack::DeployFlags;
use crate::{Client, CommandError, CommandResult};
use anyhow::anyhow;
use skep_api_types::Lossless;
use skep_api_types::access::CallerInfo;
use skep_api_types::network::Network;
use skep_api_types::secret::SecretOrConfig;
use skep_api_types::service::ServiceSpec;
use skep_compose::{IMAGE_LABEL, SecretOrConfigSpec, StackService};
use std::collections::BTreeMap;

/// Returns a service's spec with the IDs of its secrets and configs and the image digest filled in. `to_come` lists
/// secrets and configs that the deployment has yet to create, so their absence is not an error.
pub(super) async fn resolve_spec(
    client: &Client,
    flags: &DeployFlags,
    wanted: &StackService,
    old: Option<&DeployedService>,
    to_come: &[&SecretOrConfigSpec],
) -> CommandResult<Lossless<ServiceSpec>> {
    let mut spec = resolve_references(client, wanted, old, to_come).await?;
    resolve_image(client, flags, wanted, old, &mut spec).await?;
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
    resolve_secret_and_config_ids(client, &mut spec, to_come).await?;
    if let Some(old) = old {
        spec.task_template.force_update = old.spec.task_template.force_update;
        // The daemon keeps the count, so another one in the file is no change.
        if service::is_autoscaled(&spec) && service::is_autoscaled(&old.spec) {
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
async fn resolve_image(
    client: &Client,
    flags: &DeployFlags,
    wanted: &StackService,
    old: Option<&DeployedService>,
    spec: &mut ServiceSpec,
) -> CommandResult {
    let unchanged = old.filter(|old| old.spec.labels.get(IMAGE_LABEL) == Some(&wanted.image));
    match (flags.resolve_image.as_str(), unchanged) {
        ("changed" | "never", Some(old)) => {
            keep_deployed_image(old, spec);
            Ok(())
        }
        ("never", None) => {
            spec.container_mut().image = pull_push::with_default_tag(&wanted.image);
            Ok(())
        }
        _ => service::pin_image_digest(client, spec).await,
    }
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

/// Sets the IDs in a spec's secret and config references, by looking up their names.
async fn resolve_secret_and_config_ids(
    client: &Client,
    spec: &mut Lossless<ServiceSpec>,
    to_come: &[&SecretOrConfigSpec],
) -> CommandResult {
    let Some(mut container) = spec.task_template.container_spec.clone() else { return Ok(()) };
    for secret in &mut container.secrets {
        secret.secret_id = fetch_id(client, "secret", &secret.secret_name, to_come).await?;
    }
    for config in &mut container.configs {
        config.config_id = fetch_id(client, "config", &config.config_name, to_come).await?;
    }
    spec.edit_entries(|spec| *spec.container_mut() = container);
    Ok(())
}

/// Returns the ID of the secret or config `name`, or an empty one if it is still to come.
async fn fetch_id(client: &Client, kind: &str, name: &str, to_come: &[&SecretOrConfigSpec]) -> CommandResult<String> {
    match client.get_decoded::<SecretOrConfig>(&format!("/{kind}s/{}", encode_path_segment(name))).await {
        Ok(found) if found.spec.name == name => Ok(found.id),
        Ok(_) | Err(CommandError::Api(_)) if to_come.iter().any(|object| object.name == name) => Ok(String::new()),
        Ok(_) | Err(CommandError::Api(ApiError { status: 404, .. })) => Err(anyhow!("{kind} not found: {name}").into()),
        Err(failure) => Err(failure),
    }
}

pub(super) async fn fetch_network_ids(client: &Client) -> CommandResult<BTreeMap<String, String>> {
    let networks: Vec<Network> = client.get_decoded("/networks").await?;
    let swarm = networks.into_iter().filter(|network| network.scope == "swarm");
    Ok(swarm.map(|network| (network.name, network.id)).collect())
}
