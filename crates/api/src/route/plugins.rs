//! Handlers for `/plugins`. Plugin names contain slashes, so the action is parsed from the end of the path.

use crate::backend::Backend;
use crate::error::{ApiError, Reply, no_content, ok};
use crate::json::plugin::{FILTERS, matches_filters, plugin_json};
use crate::request::{JsonList, Name, Query, registry_auth};
use crate::stream::with_progress;
use crate::upload::body_reader;
use axum::body::Body;
use axum::extract::{FromRequest, Request, State};
use axum::response::IntoResponse;
use http::{HeaderMap, HeaderValue, StatusCode};
use skep_engine::plugin::Privilege;
use skep_model::Error;
use skep_model::image::Reference;

/// Response header with the local name of an installed plugin.
const NAME_HEADER: &str = "Docker-Plugin-Name";

pub(crate) async fn list(State(backend): State<Backend>, query: Query) -> Reply {
    let filters = query.filters(&FILTERS)?;
    let mut shown = Vec::new();
    for one in backend.engine.plugin_list() {
        if matches_filters(&one, &filters)? {
            shown.push(plugin_json(&one));
        }
    }
    ok(&shown)
}

/// `GET /plugins/privileges` and `GET /plugins/NAME/json`.
pub(crate) async fn get(State(backend): State<Backend>, Name(path): Name, query: Query, headers: HeaderMap) -> Reply {
    if path == "privileges" {
        let auth = registry_auth(&headers);
        return ok(&backend.engine.plugin_privileges(remote_parameter(&query)?, auth).await?);
    }
    match path.strip_suffix("/json") {
        Some(name) => ok(&plugin_json(&backend.engine.plugin_inspect(name)?)),
        None => Ok(crate::version::page_not_found().await),
    }
}

/// `POST /plugins/{pull,create}` and `POST /plugins/NAME/{enable,disable,set,push,upgrade}`.
pub(crate) async fn post(
    State(backend): State<Backend>,
    Name(path): Name,
    query: Query,
    headers: HeaderMap,
    request: Request,
) -> Reply {
    let engine = &backend.engine;
    match path.rsplit_once('/') {
        None if path == "pull" => {
            let JsonList(granted) = JsonList::from_request(request, &()).await?;
            pull(backend, &query, &headers, granted).await
        }
        None if path == "create" => create(&backend, &query, request.into_body()).await,
        Some((name, "enable")) => {
            let timeout_s = u64::try_from(query.integer("timeout")?.unwrap_or_default());
            let timeout_s = timeout_s.map_err(|_| Error::invalid("negative timeout on enable is not allowed"))?;
            engine.plugin_enable(name, timeout_s).await?;
            Ok(StatusCode::OK.into_response())
        }
        Some((name, "disable")) => {
            engine.plugin_disable(name, query.flag("force")).await?;
            Ok(StatusCode::OK.into_response())
        }
        Some((name, "set")) => {
            let JsonList(settings) = JsonList::from_request(request, &()).await?;
            engine.plugin_set(name, settings).await?;
            no_content()
        }
        Some((name, "push")) => {
            let name = name.to_owned();
            let auth = registry_auth(&headers);
            let work = move |progress| async move { backend.engine.plugin_push(&name, auth, progress).await };
            with_progress(work, false, |()| vec![]).await
        }
        Some((name, "upgrade")) => {
            let JsonList(granted) = JsonList::from_request(request, &()).await?;
            let name = name.to_owned();
            let remote = remote_parameter(&query)?.to_owned();
            let auth = registry_auth(&headers);
            let work = move |progress| async move {
                backend.engine.plugin_upgrade(&name, &remote, granted, auth, progress).await
            };
            with_progress(work, false, |()| vec![]).await
        }
        _ => Ok(crate::version::page_not_found().await),
    }
}

fn remote_parameter(query: &Query) -> Result<&str, ApiError> {
    query.nonempty("remote").ok_or_else(|| Error::invalid("the name of a plugin is needed (remote)").into())
}

async fn pull(backend: Backend, query: &Query, headers: &HeaderMap, granted: Vec<Privilege>) -> Reply {
    let remote = remote_parameter(query)?.to_owned();
    let alias = query.get("name").to_owned();
    let name = Reference::parse(if alias.is_empty() { &remote } else { &alias })?.with_default_tag().familiar();
    let auth = registry_auth(headers);
    let work =
        move |progress| async move { backend.engine.plugin_install(&remote, &alias, granted, auth, progress).await };
    let mut response = with_progress(work, false, |_| vec![]).await?;
    if let Ok(name) = HeaderValue::from_str(&name) {
        response.headers_mut().insert(NAME_HEADER, name);
    }
    Ok(response)
}

async fn create(backend: &Backend, query: &Query, body: Body) -> Reply {
    let name = query.nonempty("name").ok_or_else(|| Error::invalid("the name of the plugin is needed (name)"))?;
    backend.engine.plugin_create(name, body_reader(body)).await?;
    no_content()
}

pub(crate) async fn remove(State(backend): State<Backend>, Name(name): Name, query: Query) -> Reply {
    ok(&plugin_json(&backend.engine.plugin_remove(&name, query.flag("force")).await?))
}
