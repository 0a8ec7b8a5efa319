//! Completes a stack's service specs with the IDs and digests that only the daemon knows.

use super::list_objects::DeployedService;
use crate::client::encode_path_segment;
use crate::cmd::{pull_push, service};
use crate::flags::stack::DeployFlags;
use crate::table_cell::format_cell;
use crate::{Client, CommandError, CommandResult};
use anyhow::anyhow;
use serde_json::Value;
use skep_api_types::access::CallerInfo;
use skep_api_types::network::Network;
use skep_api_types::secret::SecretOrConfig;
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
) -> CommandResult<Value> {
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
) -> CommandResult<Value> {
    let mut spec = wanted.spec.clone();
    resolve_secret_or_config_ids(client, &mut spec, "Secrets", "Secret", to_come).await?;
    resolve_secret_or_config_ids(client, &mut spec, "Configs", "Config", to_come).await?;
    if let Some(old) = old {
        spec["TaskTemplate"]["ForceUpdate"] = old.spec.task_template.force_update.into();
        // The daemon keeps the count, so another one in the file is no change.
        if service::is_autoscaled(&spec) && service::is_autoscaled(old.spec_json()) {
            spec["Mode"] = old.spec_json()["Mode"].clone();
        }
        keep_administrators_backups(client, old, &mut spec).await?;
    }
    Ok(spec)
}

/// The daemon keeps a service's backup settings when a limited identity leaves them out, so that is no change.
async fn keep_administrators_backups(client: &Client, old: &DeployedService, spec: &mut Value) -> CommandResult {
    let is_missing = |key: &str| key.starts_with(skep_settings::BACKUP) && spec["Labels"][key].is_null();
    let missing: Vec<_> = old.spec.labels.iter().filter(|(key, _)| is_missing(key)).collect();
    if !missing.is_empty() && client.get_decoded::<CallerInfo>("/info").await?.skep_limited_role.is_some() {
        for (key, value) in missing {
            spec["Labels"][key] = value.as_str().into();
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
    spec: &mut Value,
) -> CommandResult {
    let unchanged = old.filter(|old| old.spec.labels.get(IMAGE_LABEL) == Some(&wanted.image));
    match (flags.resolve_image.as_str(), unchanged) {
        ("changed" | "never", Some(old)) => {
            keep_deployed_image(old, spec);
            Ok(())
        }
        ("never", None) => {
            spec["TaskTemplate"]["ContainerSpec"]["Image"] = pull_push::with_default_tag(&wanted.image).into();
            Ok(())
        }
        _ => service::pin_image_digest(client, spec).await,
    }
}

/// Gives `spec` the image of the deployed service `old`, with its digest and platforms.
pub(super) fn keep_deployed_image(old: &DeployedService, spec: &mut Value) {
    spec["TaskTemplate"]["ContainerSpec"]["Image"] = old.spec.task_template.image().into();
    let platforms = &old.spec_json()["TaskTemplate"]["Placement"]["Platforms"];
    if platforms.is_array() {
        spec["TaskTemplate"]["Placement"]["Platforms"] = platforms.clone();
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
    spec: &Value,
) -> CommandResult<Option<String>> {
    if flags.resolve_image == "always" { find_newer_build(client, old, spec).await } else { Ok(None) }
}

/// Like [`find_newer_build_of_service_image`], regardless of `--resolve-image`.
pub(super) async fn find_newer_build(
    client: &Client,
    old: &DeployedService,
    spec: &Value,
) -> CommandResult<Option<String>> {
    let image = format_cell(&spec["TaskTemplate"]["ContainerSpec"]["Image"]);
    if image.contains('@') {
        return Ok(None);
    }
    let present = old.pinned_image_id();
    let built = service::find_swarm_built_image(client, &image, &old.id).await?;
    let is_new = built.image_id.as_deref() != present
        && (present.is_some() || built.worker.is_some() || built.is_newer_than_tasks);
    Ok(built.image_id.filter(|_| is_new))
}

/// Sets the IDs in a spec's secret or config references, by looking up their names.
async fn resolve_secret_or_config_ids(
    client: &Client,
    spec: &mut Value,
    field: &str,
    kind: &str,
    to_come: &[&SecretOrConfigSpec],
) -> CommandResult {
    let name_field = format!("{kind}Name");
    let id_field = format!("{kind}ID");
    let word = kind.to_lowercase();
    let references = spec["TaskTemplate"]["ContainerSpec"][field].as_array_mut();
    for reference in references.into_iter().flatten() {
        let name = format_cell(&reference[&name_field]);
        let found = client.get_decoded::<SecretOrConfig>(&format!("/{word}s/{}", encode_path_segment(&name))).await;
        match found {
            Ok(found) if found.spec.name == name => reference[&id_field] = found.id.into(),
            Ok(_) | Err(CommandError::Api(_)) if to_come.iter().any(|object| object.name == name) => {}
            Ok(_) => return Err(anyhow!("{word} not found: {name}").into()),
            Err(CommandError::Api(error)) if error.status == 404 => {
                return Err(anyhow!("{word} not found: {name}").into());
            }
            Err(failure) => return Err(failure),
        }
    }
    Ok(())
}

pub(super) async fn fetch_network_ids(client: &Client) -> CommandResult<BTreeMap<String, String>> {
    let networks: Vec<Network> = client.get_decoded("/networks").await?;
    let swarm = networks.into_iter().filter(|network| network.scope == "swarm");
    Ok(swarm.map(|network| (network.name, network.id)).collect())
}
