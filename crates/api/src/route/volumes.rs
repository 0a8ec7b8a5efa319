//! Handlers for `/volumes`.

use crate::backend::ApiBackend;
use crate::caller_limits::cleanup;
use crate::error::{ApiError, HandlerResult, json_reply, no_content_response, ok_json};
use crate::extractors::{JsonBody, NameParam, QueryParams};
use crate::json::volume::{CreateBody, FILTERS, PRUNE_FILTERS, Volume, VolumeListResponse, matches_filters};
use crate::route::disk_usage::directory_size;
use axum::extract::State;
use http::StatusCode;
use serde_json::json;
use skep_model::{Error, Timestamp};
use std::path::PathBuf;

pub(crate) async fn list(State(backend): State<ApiBackend>, query: QueryParams) -> HandlerResult {
    let filters = query.parse_filters(&FILTERS)?;
    let in_use = volumes_in_use(&backend);
    let mut volumes = Vec::new();
    let (all, warnings) = backend.engine.list_local_and_plugin_volumes().await;
    for volume in all {
        if matches_filters(&volume, in_use.contains(&volume.name), &filters)? {
            volumes.push(Volume::from_model(&volume));
        }
    }
    ok_json(&VolumeListResponse { volumes, warnings: (!warnings.is_empty()).then_some(warnings) })
}

fn volumes_in_use(backend: &ApiBackend) -> Vec<String> {
    let containers = backend.engine.list_containers();
    let names = containers.iter().flat_map(|info| info.mounts.iter().map(|mount| mount.name.clone()));
    names.filter(|name| !name.is_empty()).collect()
}

pub(crate) async fn create(State(backend): State<ApiBackend>, JsonBody(body): JsonBody<CreateBody>) -> HandlerResult {
    body.validate()?;
    let driver = if body.driver.is_empty() { "local" } else { &body.driver };
    let volume =
        backend.engine.volume_create(&body.name, driver, body.driver_opts.clone(), body.labels.clone()).await?;
    if let Ok(control) = backend.swarm.manager_handle()
        && volume.labels == body.labels
    {
        let given = control.give_labelled_volume(&volume.name, &volume.labels).await;
        given.map_err(|error| error.context(format!("volume {} exists, but is not its stack's yet", volume.name)))?;
    }
    Ok(json_reply(StatusCode::CREATED, &Volume::from_model(&volume)))
}

pub(crate) async fn inspect(State(backend): State<ApiBackend>, NameParam(name): NameParam) -> HandlerResult {
    if backend.limits.is_some() {
        return ok_json(&Volume::from_model(&cleanup::find_volume(&backend, &name).await?));
    }
    ok_json(&Volume::from_model(&backend.engine.volume_inspect(&name).await?))
}

pub(crate) async fn reject_volume_update() -> ApiError {
    Error::not_implemented("cluster volumes are not supported").into()
}

pub(crate) async fn remove(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
) -> HandlerResult {
    if let Some(grant) = &backend.limits {
        return Box::pin(cleanup::remove_volume(&backend, grant, &name)).await;
    }
    backend.engine.remove_unneeded_volume(&name, query.get_bool("force")).await?;
    no_content_response()
}

/// Sets or clears the "stale" flag of a volume on this node. A volume is stale if services now use the volume of the
/// same name on another node. Only the swarm's leader calls this endpoint.
pub(crate) async fn mark_volume_copy_stale(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
) -> HandlerResult {
    let time = |key: &str| {
        query
            .get(key)
            .parse()
            .map(Timestamp)
            .map_err(|_| Error::invalid(format!("{key} must be a time in nanoseconds")))
    };
    backend.engine.mark_volume_copy_stale(&name, time("created")?, time("since")?).await?;
    no_content_response()
}

/// Removes unused volumes. Since API 1.42, named volumes are only removed with the `all` filter.
pub(crate) async fn prune(
    State(backend): State<ApiBackend>,
    axum::Extension(version): axum::Extension<crate::version::ApiVersion>,
    query: QueryParams,
) -> HandlerResult {
    let filters = query.parse_filters(&PRUNE_FILTERS)?;
    let named_too = filters.parse_bool("all")?.unwrap_or_else(|| !version.is_at_least(42));
    let mut volumes = backend.engine.volume_list();
    volumes.retain(|volume| volume.anonymous || named_too);
    let mut in_use = backend.engine.volumes_to_keep(&volumes).await;
    in_use.extend(volumes_in_use(&backend));
    let mut deleted = Vec::new();
    let mut reclaimed = 0;
    for volume in volumes {
        let spared = in_use.contains(&volume.name)
            // A sleeping fork has no containers. Its volumes go at its expiry.
            || volume.labels.contains_key(skep_model::fork::FORK_VOLUME_LABEL)
            // The options of a local volume name a disk or a share, which a prune must not forget.
            || (matches!(volume.driver.as_str(), "" | "local") && !volume.options.is_empty())
            || !filters.matches_label_filters(&volume.labels);
        if spared {
            continue;
        }
        let path = PathBuf::from(&volume.mountpoint);
        let size = match volume.is_stored_in_data_root() {
            true => tokio::task::spawn_blocking(move || directory_size(&path)).await.ok().flatten(),
            false => None,
        };
        // Removal fails if the volume has come into use in the meantime. Skip it then.
        if backend.engine.volume_remove(&volume.name, false).await.is_ok() {
            deleted.push(volume.name);
            reclaimed += size.unwrap_or_default();
        }
    }
    backend.engine.emit_prune_event("volume", reclaimed);
    ok_json(&json!({ "VolumesDeleted": deleted, "SpaceReclaimed": reclaimed }))
}
