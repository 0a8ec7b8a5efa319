//! Non-streaming handlers for `/containers`. The streaming handlers are in `container_streams`.

use crate::backend::ApiBackend;
use crate::error::{ApiError, HandlerResult, json_reply, no_content_response, ok_json};
use crate::extractors::{JsonBody, NameParam, QueryParams};
use crate::filters::Filters;
use crate::json::container::{
    ContainerCreateBody, ContainerInspect, ContainerUpdateBody, Created, apply_defaults_of_version,
};
use crate::json::container_list::{
    ContainerListRequest, FILTERS, Summary, filter_containers, list_link_names, summarise_health,
};
use crate::node_forwarding::is_task_container;
use crate::version::ApiVersion;
use axum::Extension;
use axum::extract::{Path, State};
use axum::response::IntoResponse;
use http::StatusCode;
use serde_json::json;
use skep_engine::container::RemoveOptions;
use skep_image::matches_platform;
use skep_model::container::{ContainerInfo, ContainerStatus};
use skep_model::{Error, Result, Timestamp};
use skep_os::now;
use skep_units::duration;
use std::collections::HashMap;

const PRUNE_FILTERS: [&str; 3] = ["until", "label", "label!"];

pub(crate) async fn list(
    State(backend): State<ApiBackend>,
    query: QueryParams,
    Extension(version): Extension<ApiVersion>,
) -> HandlerResult {
    let limit = query.get_integer("limit")?.and_then(|limit| usize::try_from(limit).ok()).filter(|limit| *limit > 0);
    let request = ContainerListRequest { all: query.get_bool("all"), limit, filters: query.parse_filters(&FILTERS)? };
    let images = backend.engine.images();
    let containers = backend.engine.list_containers();
    let chosen = filter_containers(&containers, &request, |name| images.resolve(name).ok())?;
    let link_names = list_link_names(&containers);
    // Many containers have the same image.
    let mut image_ids = HashMap::new();
    let mut summaries = Vec::with_capacity(chosen.len());
    for info in &chosen {
        // A container that was removed in the meantime is listed without a size.
        let size = if query.get_bool("size") {
            backend.engine.container_disk_usage(info.id.as_str()).await.ok()
        } else {
            None
        };
        let mut summary = Summary::from_model(info, size, now());
        summary.names.extend(link_names.get(&info.name).into_iter().flatten().cloned());
        let name = &info.config.image;
        let named = image_ids.entry(name).or_insert_with(|| images.resolve(name).map(|image| image.id).ok());
        // A task may run an exact image that has no such name on this node.
        if named.as_ref() != Some(&info.image_id) && !info.image_id.is_empty() && !is_task_container(info) {
            summary.image.clone_from(&info.image_id);
        }
        summary.health = version.is_at_least(52).then(|| summarise_health(info));
        summaries.push(summary);
    }
    ok_json(&summaries)
}

pub(crate) async fn create(
    State(backend): State<ApiBackend>,
    query: QueryParams,
    Extension(version): Extension<ApiVersion>,
    JsonBody(body): JsonBody<ContainerCreateBody>,
) -> HandlerResult {
    let (mut spec, mut warnings) = body.into_spec(query.get("name"))?;
    apply_defaults_of_version(&mut spec, version);
    if let Some(platform) = query.get_nonempty("platform") {
        let name = &spec.config.image;
        if backend.engine.images().resolve(name).is_ok_and(|image| !matches_platform(&image, platform)) {
            // "Not found" makes clients pull the image.
            let why = "was found but does not provide the specified platform";
            return Err(Error::not_found(format!("image with reference {name} {why} ({platform})")).into());
        }
        require_runnable_platform(platform)?;
    }
    let _attachments = crate::swarm_network_attachment::reserve_swarm_network_addresses(&backend, &mut spec).await?;
    let (id, more) = backend.engine.create_container(spec).await?;
    warnings.extend(more);
    Ok(json_reply(StatusCode::CREATED, &Created { id: id.to_string(), warnings }))
}

/// Checks that this host can run `platform`, natively or through a registered emulator.
pub(crate) fn require_runnable_platform(platform: &str) -> Result<()> {
    let mut parts = platform.split('/');
    let os = parts.next().unwrap_or_default();
    let architecture = parts.next().unwrap_or_default();
    if os == "linux"
        && (architecture == std::env::consts::ARCH || skep_image::binfmt_emulators::can_run_architecture(architecture))
    {
        return Ok(());
    }
    let hint = if os == "linux" { ": no emulator for it is registered (qemu-user-static)" } else { "" };
    Err(Error::invalid(format!("platform {platform:?} cannot run on this machine{hint}")))
}

pub(crate) async fn inspect(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
    Extension(version): Extension<ApiVersion>,
) -> HandlerResult {
    let name = match name.trim_start_matches('/').split_once('/') {
        Some((name, alias)) => backend.engine.find_linked_container(name, alias)?.0,
        None => name,
    };
    let info = backend.engine.inspect_container(&name)?;
    let size = if query.get_bool("size") { Some(backend.engine.container_disk_usage(&name).await?) } else { None };
    let mut inspect = ContainerInspect::from_model(&info, size, version);
    backend.engine.apparmor_profile(&info).clone_into(&mut inspect.app_armor_profile);
    ok_json(&inspect)
}

/// `GET /containers/NAME/ALIAS/json`: inspects a linked container.
pub(crate) async fn inspect_linked(
    backend: State<ApiBackend>,
    Path((name, alias)): Path<(String, String)>,
    query: QueryParams,
    version: Extension<ApiVersion>,
) -> HandlerResult {
    inspect(backend, NameParam(format!("{name}/{alias}")), query, version).await
}

pub(crate) async fn start(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
) -> HandlerResult {
    crate::detach_keys::DetachKeyDetector::parse(query.get("detachKeys"))?;
    if query.get_nonempty("checkpoint").is_some() {
        return Err(Error::not_implemented("checkpoints are not supported").into());
    }
    backend.engine.start_container(&name).await?;
    no_content_response()
}

pub(crate) async fn stop(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
) -> HandlerResult {
    backend.engine.stop_container(&name, query.get_integer("t")?, query.get_nonempty("signal")).await?;
    no_content_response()
}

pub(crate) async fn restart(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
) -> HandlerResult {
    backend.engine.restart_container(&name, query.get_integer("t")?, query.get_nonempty("signal")).await?;
    no_content_response()
}

pub(crate) async fn kill(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
) -> HandlerResult {
    backend.engine.kill_container(&name, query.get_nonempty("signal").unwrap_or("KILL")).await?;
    no_content_response()
}

pub(crate) async fn pause(State(backend): State<ApiBackend>, NameParam(name): NameParam) -> HandlerResult {
    backend.engine.pause_container(&name).await?;
    no_content_response()
}

pub(crate) async fn unpause(State(backend): State<ApiBackend>, NameParam(name): NameParam) -> HandlerResult {
    backend.engine.unpause_container(&name).await?;
    no_content_response()
}

pub(crate) async fn rename(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
) -> HandlerResult {
    let new_name = query.get("name").trim_start_matches('/');
    if new_name.is_empty() {
        return Err(Error::invalid("Neither old nor new names may be empty").into());
    }
    backend.engine.rename_container(&name, new_name).await?;
    no_content_response()
}

pub(crate) async fn resize_tty(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
) -> HandlerResult {
    let (height, width) = query.terminal_size()?;
    backend.engine.resize_container_tty(&name, height, width).await?;
    Ok(StatusCode::OK.into_response())
}

pub(crate) async fn list_processes(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
) -> HandlerResult {
    let ps_args = query.get_nonempty("ps_args").unwrap_or("-ef");
    let (titles, processes) = backend.engine.list_container_processes(&name, ps_args).await?;
    ok_json(&json!({ "Processes": processes, "Titles": titles }))
}

pub(crate) async fn update(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    Extension(version): Extension<ApiVersion>,
    JsonBody(body): JsonBody<ContainerUpdateBody>,
) -> HandlerResult {
    let (resources, restart) = body.into_model(version)?;
    let warnings = backend.engine.update_container(&name, resources, restart).await?;
    ok_json(&json!({ "Warnings": crate::json::none_if_empty_list(warnings) }))
}

/// `DELETE /containers/NAME/ALIAS?link=1`: removes the link, not the linked container.
pub(crate) async fn remove_legacy_link(
    State(backend): State<ApiBackend>,
    Path((name, alias)): Path<(String, String)>,
    query: QueryParams,
) -> HandlerResult {
    if !query.get_bool("link") {
        return Err(Error::not_found(format!("No such container: {name}/{alias}")).into());
    }
    backend.engine.remove_link_alias(&name, &alias).await?;
    no_content_response()
}

pub(crate) async fn remove(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
) -> HandlerResult {
    if query.get_bool("link") {
        return Err(Error::invalid(format!("{name} names no link: give CONTAINER/ALIAS")).into());
    }
    let options = RemoveOptions { force: query.get_bool("force"), volumes: query.get_bool("v") };
    backend.engine.remove_container(&name, options).await?;
    no_content_response()
}

pub(crate) async fn prune(State(backend): State<ApiBackend>, query: QueryParams) -> HandlerResult {
    let filters = query.parse_filters(&PRUNE_FILTERS)?;
    let until = parse_until_filter(&filters)?;
    let mut deleted = Vec::new();
    let mut reclaimed = 0;
    for info in backend.engine.list_containers() {
        if !is_prunable(&info, until, &filters) {
            continue;
        }
        let bytes = backend.engine.container_disk_usage(info.id.as_str()).await.map_or(0, |(writable, _)| writable);
        // Removal fails if the container was started or removed since the listing. Skip it then.
        if backend.engine.remove_container(info.id.as_str(), RemoveOptions::default()).await.is_ok() {
            deleted.push(info.id.to_string());
            reclaimed += bytes;
        }
    }
    backend.engine.emit_prune_event("container", reclaimed);
    ok_json(&json!({ "ContainersDeleted": crate::json::none_if_empty_list(deleted), "SpaceReclaimed": reclaimed }))
}

fn is_prunable(info: &ContainerInfo, until: Option<Timestamp>, filters: &Filters) -> bool {
    let ended = matches!(info.state.status, ContainerStatus::Created | ContainerStatus::Exited | ContainerStatus::Dead);
    // A job's container holds the run's output. The agent removes it together with its task.
    let is_job_run = is_task_container(info) && info.config.labels.contains_key(skep_model::task::JOB_RUN_LABEL);
    ended
        && !is_job_run
        && until.is_none_or(|until| info.created < until)
        && filters.matches_label_filters(&info.config.labels)
}

/// Parses the `until` filter of the prune endpoints: a timestamp, or a duration before now.
pub(crate) fn parse_until_filter(filters: &Filters) -> Result<Option<Timestamp>> {
    let point = |text: &str| {
        let at = crate::extractors::parse_time(text).or_else(|| {
            let before = duration::parse_ns(text)?;
            Some(Timestamp(now().0.saturating_sub(before)))
        });
        at.ok_or_else(|| Error::invalid(format!("invalid filter 'until={text}'")))
    };
    // All values must match, so the earliest applies.
    let points: Vec<Timestamp> = filters.values("until").map(point).collect::<Result<_>>()?;
    Ok(points.into_iter().min_by_key(|point| point.0))
}

/// Handler for known endpoints that the engine does not implement. Responds with 501.
pub(crate) async fn respond_not_implemented() -> ApiError {
    Error::not_implemented("this operation is not supported yet").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_this_platform_runs() {
        assert!(require_runnable_platform("linux").is_ok());
        assert!(require_runnable_platform(&format!("linux/{}", skep_model::image::host_architecture())).is_ok());
        assert!(
            require_runnable_platform("windows/amd64").is_err() && require_runnable_platform("linux/s390x").is_err()
        );
    }

    #[test]
    fn prune_takes_what_has_ended() {
        let mut info = ContainerInfo { created: Timestamp(5), ..ContainerInfo::default() };
        let none = Filters::default();
        assert!(is_prunable(&info, None, &none) && is_prunable(&info, Some(Timestamp(6)), &none));
        assert!(!is_prunable(&info, Some(Timestamp(5)), &none));
        info.state.status = ContainerStatus::Running;
        assert!(!is_prunable(&info, None, &none));
    }

    #[test]
    fn prune_keeps_the_runs_of_jobs_and_no_other_tasks() {
        let mut info = ContainerInfo::default();
        let task = [(crate::node_forwarding::TASK_LABEL, ""), (crate::node_forwarding::TASK_ID_LABEL, "t")];
        info.config.labels.extend(task.map(|(key, value)| (key.to_owned(), value.to_owned())));
        assert!(is_prunable(&info, None, &Filters::default()));
        info.config.labels.insert(skep_model::task::JOB_RUN_LABEL.into(), "1".into());
        assert!(!is_prunable(&info, None, &Filters::default()));
    }
}
