//! Handlers for `/plugins`. Plugin names contain slashes, so the action is parsed from the end of the path.

use crate::backend::ApiBackend;
use crate::error::{ApiError, HandlerResult, no_content_response, ok_json};
use crate::extractors::{JsonArrayBody, NameParam, QueryParams, parse_registry_auth_header};
use crate::json::plugin::{FILTERS, matches_filters, plugin_json};
use crate::streaming_responses::run_and_stream_progress;
use crate::upload_reader::body_reader;
use axum::body::Body;
use axum::extract::{FromRequest, Request, State};
use axum::response::IntoResponse;
use http::{HeaderMap, HeaderValue, StatusCode};
use skep_engine::plugin::Privilege;
use skep_model::Error;
use skep_model::image::ImageReference;

/// Response header with the local name of an installed plugin.
const NAME_HEADER: &str = "Docker-Plugin-Name";

pub(crate) async fn list(State(backend): State<ApiBackend>, query: QueryParams) -> HandlerResult {
    let filters = query.parse_filters(&FILTERS)?;
    let mut shown = Vec::new();
    for one in backend.engine.plugin_list() {
        if matches_filters(&one, &filters)? {
            shown.push(plugin_json(&one));
        }
    }
    ok_json(&shown)
}

/// `GET /plugins/privileges` and `GET /plugins/NAME/json`.
pub(crate) async fn dispatch_get_request(
    State(backend): State<ApiBackend>,
    NameParam(path): NameParam,
    query: QueryParams,
    headers: HeaderMap,
) -> HandlerResult {
    if path == "privileges" {
        let auth = parse_registry_auth_header(&headers);
        return ok_json(&backend.engine.plugin_privileges(require_remote_param(&query)?, auth).await?);
    }
    match path.strip_suffix("/json") {
        Some(name) => ok_json(&plugin_json(&backend.engine.plugin_inspect(name)?)),
        None => Ok(crate::version::page_not_found_response().await),
    }
}

/// `POST /plugins/{pull,create}` and `POST /plugins/NAME/{enable,disable,set,push,upgrade}`.
pub(crate) async fn dispatch_post_request(
    State(backend): State<ApiBackend>,
    NameParam(path): NameParam,
    query: QueryParams,
    headers: HeaderMap,
    request: Request,
) -> HandlerResult {
    let engine = &backend.engine;
    match path.rsplit_once('/') {
        None if path == "pull" => {
            let JsonArrayBody(granted) = JsonArrayBody::from_request(request, &()).await?;
            pull(backend, &query, &headers, granted).await
        }
        None if path == "create" => create(&backend, &query, request.into_body()).await,
        Some((name, "enable")) => {
            let timeout_s = u64::try_from(query.get_integer("timeout")?.unwrap_or_default());
            let timeout_s = timeout_s.map_err(|_| Error::invalid("negative timeout on enable is not allowed"))?;
            engine.plugin_enable(name, timeout_s).await?;
            Ok(StatusCode::OK.into_response())
        }
        Some((name, "disable")) => {
            engine.plugin_disable(name, query.get_bool("force")).await?;
            Ok(StatusCode::OK.into_response())
        }
        Some((name, "set")) => {
            let JsonArrayBody(settings) = JsonArrayBody::from_request(request, &()).await?;
            engine.plugin_configure(name, settings).await?;
            no_content_response()
        }
        Some((name, "push")) => {
            let name = name.to_owned();
            let auth = parse_registry_auth_header(&headers);
            let work = move |progress| async move { backend.engine.plugin_push(&name, auth, progress).await };
            run_and_stream_progress(work, false, |()| vec![]).await
        }
        Some((name, "upgrade")) => {
            let JsonArrayBody(granted) = JsonArrayBody::from_request(request, &()).await?;
            let name = name.to_owned();
            let remote = require_remote_param(&query)?.to_owned();
            let auth = parse_registry_auth_header(&headers);
            let work = move |progress| async move {
                backend.engine.plugin_upgrade(&name, &remote, granted, auth, progress).await
            };
            run_and_stream_progress(work, false, |()| vec![]).await
        }
        _ => Ok(crate::version::page_not_found_response().await),
    }
}

fn require_remote_param(query: &QueryParams) -> Result<&str, ApiError> {
    query.get_nonempty("remote").ok_or_else(|| Error::invalid("the name of a plugin is needed (remote)").into())
}

async fn pull(backend: ApiBackend, query: &QueryParams, headers: &HeaderMap, granted: Vec<Privilege>) -> HandlerResult {
    let remote = require_remote_param(query)?.to_owned();
    let alias = query.get("name").to_owned();
    let name =
        ImageReference::parse(if alias.is_empty() { &remote } else { &alias })?.with_default_tag().to_familiar_string();
    let auth = parse_registry_auth_header(headers);
    let work =
        move |progress| async move { backend.engine.plugin_install(&remote, &alias, granted, auth, progress).await };
    let mut response = run_and_stream_progress(work, false, |_| vec![]).await?;
    if let Ok(name) = HeaderValue::from_str(&name) {
        response.headers_mut().insert(NAME_HEADER, name);
    }
    Ok(response)
}

async fn create(backend: &ApiBackend, query: &QueryParams, body: Body) -> HandlerResult {
    let name = query.get_nonempty("name").ok_or_else(|| Error::invalid("the name of the plugin is needed (name)"))?;
    backend.engine.plugin_create(name, body_reader(body)).await?;
    no_content_response()
}

pub(crate) async fn remove(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
) -> HandlerResult {
    ok_json(&plugin_json(&backend.engine.plugin_remove(&name, query.get_bool("force")).await?))
}
