//! Handlers for `/volumes`.

use crate::backend::Backend;
use crate::error::{ApiError, Reply, json_reply, no_content, ok};
use crate::json::volume::{CreateBody, FILTERS, List, PRUNE_FILTERS, Volume, matches_filters};
use crate::request::{Json, Name, Query};
use crate::route::disk::directory_size;
use axum::extract::State;
use http::StatusCode;
use serde_json::json;
use skep_model::{Error, Timestamp};
use std::path::PathBuf;

pub(crate) async fn list(State(backend): State<Backend>, query: Query) -> Reply {
    let filters = query.filters(&FILTERS)?;
    let in_use = volumes_in_use(&backend);
    let mut volumes = Vec::new();
    let (all, warnings) = backend.engine.volume_list_everywhere().await;
    for volume in all {
        if matches_filters(&volume, in_use.contains(&volume.name), &filters)? {
            volumes.push(Volume::of(&volume));
        }
    }
    ok(&List { volumes, warnings: (!warnings.is_empty()).then_some(warnings) })
}

fn volumes_in_use(backend: &Backend) -> Vec<String> {
    let containers = backend.engine.list();
    let names = containers.iter().flat_map(|info| info.mounts.iter().map(|mount| mount.name.clone()));
    names.filter(|name| !name.is_empty()).collect()
}

pub(crate) async fn create(State(backend): State<Backend>, Json(body): Json<CreateBody>) -> Reply {
    body.check()?;
    let driver = if body.driver.is_empty() { "local" } else { &body.driver };
    let volume = backend.engine.volume_create(&body.name, driver, body.driver_opts, body.labels).await?;
    Ok(json_reply(StatusCode::CREATED, &Volume::of(&volume)))
}

pub(crate) async fn inspect(State(backend): State<Backend>, Name(name): Name) -> Reply {
    ok(&Volume::of(&backend.engine.volume_inspect(&name).await?))
}

pub(crate) async fn update() -> ApiError {
    Error::not_implemented("cluster volumes are not supported").into()
}

pub(crate) async fn remove(State(backend): State<Backend>, Name(name): Name, query: Query) -> Reply {
    backend.engine.volume_remove(&name, query.flag("force")).await?;
    no_content()
}

/// Sets or clears the flag that marks a volume on this node as outdated because services use the volume of the same
/// name on another node. Only the leader calls this.
pub(crate) async fn mark_stale(State(backend): State<Backend>, Name(name): Name, query: Query) -> Reply {
    let time = |key: &str| {
        query
            .get(key)
            .parse()
            .map(Timestamp)
            .map_err(|_| Error::invalid(format!("{key} must be a time in nanoseconds")))
    };
    backend.engine.volume_mark_stale(&name, time("created")?, time("since")?).await?;
    no_content()
}

/// Removes unused volumes. Since API 1.42, named volumes are only removed with the `all` filter.
pub(crate) async fn prune(
    State(backend): State<Backend>,
    axum::Extension(version): axum::Extension<crate::version::ApiVersion>,
    query: Query,
) -> Reply {
    let filters = query.filters(&PRUNE_FILTERS)?;
    let named_too = filters.boolean("all")?.unwrap_or_else(|| !version.at_least(42));
    let in_use = volumes_in_use(&backend);
    let mut deleted = Vec::new();
    let mut reclaimed = 0;
    for volume in backend.engine.volume_list() {
        let spared = in_use.contains(&volume.name)
            || !(volume.anonymous || named_too)
            || !filters.matches_label_filters(&volume.labels);
        if spared {
            continue;
        }
        let path = PathBuf::from(&volume.mountpoint);
        let size = match volume.is_on_this_disk() {
            true => tokio::task::spawn_blocking(move || directory_size(&path)).await.ok().flatten(),
            false => None,
        };
        // Removal fails if the volume has come into use in the meantime. Skip it then.
        if backend.engine.volume_remove(&volume.name, false).await.is_ok() {
            deleted.push(volume.name);
            reclaimed += size.unwrap_or_default();
        }
    }
    ok(&json!({ "VolumesDeleted": crate::json::list_or_null(deleted), "SpaceReclaimed": reclaimed }))
}
