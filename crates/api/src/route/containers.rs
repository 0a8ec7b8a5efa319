//! Non-streaming handlers for `/containers`. The streaming handlers are in `streams`.

use crate::backend::Backend;
use crate::error::{ApiError, Reply, json_reply, no_content, ok};
use crate::filters::Filters;
use crate::json::container::{CreateBody, Created, Inspect, UpdateBody};
use crate::json::container_list::{FILTERS, ListRequest, Summary, filter_containers};
use crate::request::{Json, Name, Query};
use crate::version::ApiVersion;
use axum::Extension;
use axum::extract::{Path, State};
use axum::response::IntoResponse;
use http::StatusCode;
use serde_json::json;
use skep_engine::container::RemoveOptions;
use skep_engine::image::matches_platform;
use skep_model::container::{ContainerInfo, ContainerStatus};
use skep_model::{Error, Result, Timestamp};
use skep_os::now;
use skep_units::duration;

const PRUNE_FILTERS: [&str; 3] = ["until", "label", "label!"];

pub(crate) async fn list(State(backend): State<Backend>, query: Query) -> Reply {
    let limit = query.integer("limit")?.and_then(|limit| usize::try_from(limit).ok()).filter(|limit| *limit > 0);
    let request = ListRequest { all: query.flag("all"), limit, filters: query.filters(&FILTERS)? };
    let images = backend.engine.images();
    let chosen = filter_containers(&backend.engine.list(), &request, |name| images.resolve(name).ok())?;
    let mut summaries = Vec::with_capacity(chosen.len());
    for info in &chosen {
        // A container that was removed in the meantime is listed without a size.
        let size = if query.flag("size") { backend.engine.size(info.id.as_str()).await.ok() } else { None };
        summaries.push(Summary::of(info, size, now()));
    }
    ok(&summaries)
}

pub(crate) async fn create(State(backend): State<Backend>, query: Query, Json(body): Json<CreateBody>) -> Reply {
    let (mut spec, mut warnings) = body.into_spec(query.get("name"))?;
    if let Some(platform) = query.nonempty("platform") {
        let name = &spec.config.image;
        if backend.engine.images().resolve(name).is_ok_and(|image| !matches_platform(&image, platform)) {
            // "Not found" makes clients pull the image.
            let why = "was found but does not provide the specified platform";
            return Err(Error::not_found(format!("image with reference {name} {why} ({platform})")).into());
        }
        check_platform(platform)?;
    }
    let _attachments = crate::attachment::acquire_for_new_container(&backend, &mut spec).await?;
    let (id, more) = backend.engine.create(spec).await?;
    warnings.extend(more);
    Ok(json_reply(StatusCode::CREATED, &Created { id: id.to_string(), warnings }))
}

/// Checks that this host can run `platform`, natively or through a registered emulator.
pub(crate) fn check_platform(platform: &str) -> Result<()> {
    let mut parts = platform.split('/');
    let os = parts.next().unwrap_or_default();
    let architecture = parts.next().unwrap_or_default();
    if os == "linux" && (architecture == std::env::consts::ARCH || skep_engine::emulators::can_run(architecture)) {
        return Ok(());
    }
    let hint = if os == "linux" { ": no emulator for it is registered (qemu-user-static)" } else { "" };
    Err(Error::invalid(format!("platform {platform:?} cannot run on this machine{hint}")))
}

pub(crate) async fn inspect(
    State(backend): State<Backend>,
    Name(name): Name,
    query: Query,
    Extension(version): Extension<ApiVersion>,
) -> Reply {
    let info = backend.engine.inspect(&name)?;
    let size = if query.flag("size") { Some(backend.engine.size(&name).await?) } else { None };
    let mut inspect = Inspect::of(&info, size, version);
    backend.engine.apparmor_profile(&info).clone_into(&mut inspect.app_armor_profile);
    ok(&inspect)
}

pub(crate) async fn start(State(backend): State<Backend>, Name(name): Name, query: Query) -> Reply {
    crate::detach::DetachKeys::parse(query.get("detachKeys"))?;
    if query.nonempty("checkpoint").is_some() {
        return Err(Error::not_implemented("checkpoints are not supported").into());
    }
    backend.engine.start(&name).await?;
    no_content()
}

pub(crate) async fn stop(State(backend): State<Backend>, Name(name): Name, query: Query) -> Reply {
    backend.engine.stop(&name, query.integer("t")?, query.nonempty("signal")).await?;
    no_content()
}

pub(crate) async fn restart(State(backend): State<Backend>, Name(name): Name, query: Query) -> Reply {
    backend.engine.restart(&name, query.integer("t")?, query.nonempty("signal")).await?;
    no_content()
}

pub(crate) async fn kill(State(backend): State<Backend>, Name(name): Name, query: Query) -> Reply {
    backend.engine.kill(&name, query.nonempty("signal").unwrap_or("KILL")).await?;
    no_content()
}

pub(crate) async fn pause(State(backend): State<Backend>, Name(name): Name) -> Reply {
    backend.engine.pause(&name).await?;
    no_content()
}

pub(crate) async fn unpause(State(backend): State<Backend>, Name(name): Name) -> Reply {
    backend.engine.unpause(&name).await?;
    no_content()
}

pub(crate) async fn rename(State(backend): State<Backend>, Name(name): Name, query: Query) -> Reply {
    let new_name = query.get("name").trim_start_matches('/');
    if new_name.is_empty() {
        return Err(Error::invalid("Neither old nor new names may be empty").into());
    }
    backend.engine.rename(&name, new_name).await?;
    no_content()
}

pub(crate) async fn resize(State(backend): State<Backend>, Name(name): Name, query: Query) -> Reply {
    let (height, width) = query.terminal_size()?;
    backend.engine.resize(&name, height, width).await?;
    Ok(StatusCode::OK.into_response())
}

pub(crate) async fn top(State(backend): State<Backend>, Name(name): Name, query: Query) -> Reply {
    let ps_args = query.nonempty("ps_args").unwrap_or("-ef");
    let (titles, processes) = backend.engine.top(&name, ps_args).await?;
    ok(&json!({ "Processes": processes, "Titles": titles }))
}

pub(crate) async fn update(State(backend): State<Backend>, Name(name): Name, Json(body): Json<UpdateBody>) -> Reply {
    let (resources, restart) = body.into_model()?;
    let warnings = backend.engine.update(&name, resources, restart).await?;
    ok(&json!({ "Warnings": crate::json::list_or_null(warnings) }))
}

/// `DELETE /containers/NAME/ALIAS?link=1`: removes the link, not the linked container.
pub(crate) async fn unlink(
    State(backend): State<Backend>,
    Path((name, alias)): Path<(String, String)>,
    query: Query,
) -> Reply {
    if !query.flag("link") {
        return Err(Error::not_found(format!("No such container: {name}/{alias}")).into());
    }
    backend.engine.unlink(&name, &alias).await?;
    no_content()
}

pub(crate) async fn remove(State(backend): State<Backend>, Name(name): Name, query: Query) -> Reply {
    if query.flag("link") {
        return Err(Error::invalid(format!("{name} names no link: give CONTAINER/ALIAS")).into());
    }
    let options = RemoveOptions { force: query.flag("force"), volumes: query.flag("v") };
    backend.engine.remove(&name, options).await?;
    no_content()
}

pub(crate) async fn prune(State(backend): State<Backend>, query: Query) -> Reply {
    let filters = query.filters(&PRUNE_FILTERS)?;
    let until = parse_until_filter(&filters)?;
    let mut deleted = Vec::new();
    let mut reclaimed = 0;
    for info in backend.engine.list() {
        if !may_prune(&info, until, &filters) {
            continue;
        }
        let bytes = backend.engine.size(info.id.as_str()).await.map_or(0, |(writable, _)| writable);
        // Removal fails if the container was started or removed since the listing. Skip it then.
        if backend.engine.remove(info.id.as_str(), RemoveOptions::default()).await.is_ok() {
            deleted.push(info.id.to_string());
            reclaimed += bytes;
        }
    }
    ok(&json!({ "ContainersDeleted": crate::json::list_or_null(deleted), "SpaceReclaimed": reclaimed }))
}

fn may_prune(info: &ContainerInfo, until: Option<Timestamp>, filters: &Filters) -> bool {
    let ended = matches!(info.state.status, ContainerStatus::Created | ContainerStatus::Exited | ContainerStatus::Dead);
    // A job's container holds the run's output. The agent removes it together with its task.
    let is_job_run = crate::reach::is_task(info) && info.config.labels.contains_key(skep_model::task::JOB_RUN_LABEL);
    ended
        && !is_job_run
        && until.is_none_or(|until| info.created < until)
        && filters.matches_label_filters(&info.config.labels)
}

/// Parses the `until` filter of the prune endpoints: a timestamp, or a duration before now.
pub(crate) fn parse_until_filter(filters: &Filters) -> Result<Option<Timestamp>> {
    let point = |text: &str| {
        let at = crate::request::parse_time(text).or_else(|| {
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
pub(crate) async fn unsupported() -> ApiError {
    Error::not_implemented("this operation is not supported yet").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_this_platform_runs() {
        assert!(check_platform("linux").is_ok());
        assert!(check_platform(&format!("linux/{}", skep_model::image::host_architecture())).is_ok());
        assert!(check_platform("windows/amd64").is_err() && check_platform("linux/s390x").is_err());
    }

    #[test]
    fn prune_takes_what_has_ended() {
        let mut info = ContainerInfo { created: Timestamp(5), ..ContainerInfo::default() };
        let none = Filters::default();
        assert!(may_prune(&info, None, &none) && may_prune(&info, Some(Timestamp(6)), &none));
        assert!(!may_prune(&info, Some(Timestamp(5)), &none));
        info.state.status = ContainerStatus::Running;
        assert!(!may_prune(&info, None, &none));
    }

    #[test]
    fn prune_keeps_the_runs_of_jobs_and_no_other_tasks() {
        let mut info = ContainerInfo::default();
        let task = [(crate::reach::TASK_LABEL, ""), (crate::reach::TASK_ID_LABEL, "t")];
        info.config.labels.extend(task.map(|(key, value)| (key.to_owned(), value.to_owned())));
        assert!(may_prune(&info, None, &Filters::default()));
        info.config.labels.insert(skep_model::task::JOB_RUN_LABEL.into(), "1".into());
        assert!(!may_prune(&info, None, &Filters::default()));
    }
}
