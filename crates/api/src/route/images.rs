//! Handlers for `/images`, `/commit` and `/distribution`. Image names contain slashes, so the action is parsed from the
//! end of the path.

use crate::backend::ApiBackend;
use crate::error::{ApiError, HandlerResult, json_reply, ok_json};
use crate::extractors::{NameParam, OptionalJsonBody, QueryParams, parse_registry_auth_header};
use crate::json::container_config::Config;
use crate::json::image::{
    FILTERS, History, ImageInspect, Summary, compute_layer_disk_usage, distribution_inspect_json, filter_images,
    image_delete_response_json, layer_sizes,
};
use crate::route::containers::parse_until_filter;
use crate::route::image_platforms::WantedPlatforms;
use crate::streaming_responses::{encode_error_line, encode_json_line, run_and_stream_progress, streaming_response};
use crate::upload_reader::body_reader;
use crate::version::ApiVersion;
use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use http::{HeaderMap, StatusCode, header};
use serde_json::json;
use skep_build::apply_config_changes;
use skep_engine::container::merge_with_image_config;
use skep_image::NewImage;
use skep_image::progress::ProgressSender;
use skep_model::container::ContainerConfig;
use skep_model::image::{ImageInfo, ImageReference};
use skep_model::{Error, Result};
use skep_os::now;
use std::collections::HashMap;
use tokio::io::AsyncRead;
use tokio_util::io::ReaderStream;

const PRUNE_FILTERS: [&str; 4] = ["dangling", "label", "label!", "until"];
/// The query parameter of `GET /images/get` that selects the export format. The value `files` exports an image's
/// filesystem, and `platforms` exports several images as one multi-platform image.
const FORM_PARAMETER: &str = "form";
/// The query parameter for pushing a multi-platform image. It lists the image ID for each platform, separated by
/// commas.
const IMAGES_PARAMETER: &str = "images";
/// Query parameter that sets the image's name in the archive, regardless of its local name.
const AS_PARAMETER: &str = "as";
/// Bytes read from an archive at a time.
const ARCHIVE_CHUNK: usize = 256 << 10;

pub(crate) async fn list(
    State(backend): State<ApiBackend>,
    query: QueryParams,
    Extension(version): Extension<ApiVersion>,
) -> HandlerResult {
    let mut filters = query.parse_filters(&FILTERS)?;
    if let Some(name) = query.get_nonempty("filter").filter(|_| !version.is_at_least(41)) {
        filters.add("reference", name);
    }
    let images = backend.engine.images();
    let chosen =
        filter_images(images.list(), query.get_bool("all"), &filters, parse_until_filter(&filters)?, |name| {
            images.resolve(name)
        })?;
    let containers = backend.engine.list_containers();
    let mut shared_bytes = HashMap::new();
    if query.get_bool("shared-size") {
        let sized = images_with_layer_sizes(&backend);
        let shared = compute_layer_disk_usage(&sized).shared;
        shared_bytes.extend(sized.into_iter().map(|(image, _)| image.id).zip(shared));
    }
    let summarise = |image: &ImageInfo| {
        let mut summary = Summary::from_model(image, version);
        let users = containers.iter().filter(|info| info.image_id == image.id).count();
        summary.containers = i64::try_from(users).unwrap_or(i64::MAX);
        if let Some(bytes) = shared_bytes.get(&image.id) {
            summary.shared_size = i64::try_from(*bytes).unwrap_or(i64::MAX);
        }
        summary
    };
    ok_json(&chosen.iter().map(summarise).collect::<Vec<_>>())
}

/// `GET /images/NAME/{json,history,get}`.
pub(crate) async fn dispatch_get_request(
    State(backend): State<ApiBackend>,
    NameParam(path): NameParam,
    query: QueryParams,
    Extension(version): Extension<ApiVersion>,
) -> HandlerResult {
    let (name, what) = split_name_and_action(&path)?;
    let images = backend.engine.images();
    WantedPlatforms::parse(&query, "platform")?.require_for_name(images, name)?;
    match what {
        "json" => {
            let image = images.resolve(name)?;
            let layers = images.layer_dirs(&image.id)?;
            ok_json(&ImageInspect::from_model(&image, &layers, version))
        }
        "history" => ok_json(&images.history(name)?.iter().map(History::from_model).collect::<Vec<_>>()),
        "get" => save(&backend, &[name.to_owned()]).await,
        _ => Ok(crate::version::page_not_found_response().await),
    }
}

/// `POST /images/NAME/{push,tag}`.
pub(crate) async fn dispatch_post_request(
    State(backend): State<ApiBackend>,
    NameParam(path): NameParam,
    query: QueryParams,
    headers: HeaderMap,
) -> HandlerResult {
    let (name, what) = split_name_and_action(&path)?;
    match what {
        "push" => push(backend.clone(), name, &query, &headers).await,
        "tag" => {
            let target = join_repository_and_tag(query.get("repo"), query.get("tag"))?;
            backend.engine.image_tag(name, &target)?;
            Ok(StatusCode::CREATED.into_response())
        }
        _ => Ok(crate::version::page_not_found_response().await),
    }
}

/// Splits a path into the image name and the last segment.
fn split_name_and_action(path: &str) -> Result<(&str, &str)> {
    path.rsplit_once('/').filter(|(name, _)| !name.is_empty()).ok_or_else(|| Error::not_found("page not found"))
}

/// Builds an image reference from a repository and an optional tag or digest.
fn join_repository_and_tag(repository: &str, tag: &str) -> Result<String> {
    let mut reference = ImageReference::parse(repository.trim_end_matches(':'))?;
    if tag.starts_with("sha256:") {
        reference.digest = Some(tag.to_owned());
    } else if !tag.is_empty() {
        reference.tag = Some(tag.to_owned());
    }
    // Parse again to validate the added tag or digest.
    let text = reference.to_familiar_string();
    ImageReference::parse(&text)?;
    Ok(text)
}

fn with_default_tag(name: &str) -> Result<String> {
    Ok(ImageReference::parse(name)?.with_default_tag().to_familiar_string())
}

/// `POST /images/create`: pulls an image, or imports one from the request body.
pub(crate) async fn pull_or_import(
    State(backend): State<ApiBackend>,
    query: QueryParams,
    headers: HeaderMap,
    body: Body,
) -> HandlerResult {
    match (query.get_nonempty("fromImage"), query.get_nonempty("fromSrc")) {
        (Some(image), _) => pull(backend, image, &query, &headers).await,
        (None, Some("-")) => import(backend, &query, body).await,
        (None, Some(_)) => {
            Err(Error::not_implemented("importing from a URL is not supported: send the archive").into())
        }
        (None, None) => Err(Error::invalid("either fromImage or fromSrc is needed").into()),
    }
}

async fn pull(backend: ApiBackend, image: &str, query: &QueryParams, headers: &HeaderMap) -> HandlerResult {
    let reference = join_repository_and_tag(image, query.get("tag"))?;
    let parsed = ImageReference::parse(&reference)?;
    let wants_all = parsed.tag.is_none() && parsed.digest.is_none();
    let platform = query.get_nonempty("platform").map(str::to_owned);
    let auth = parse_registry_auth_header(headers);
    let work = move |progress: ProgressSender| async move {
        let images = backend.engine.images();
        if !wants_all {
            images.pull(&reference, platform.as_deref(), auth, progress).await?;
            backend.engine.emit_image_event("pull", &reference, &parsed.familiar_name());
            return Ok(());
        }
        for tag in images.list_remote_tags(&reference, auth.clone()).await? {
            let name = ImageReference { tag: Some(tag), ..parsed.clone() }.to_familiar_string();
            images.pull(&name, platform.as_deref(), auth.clone(), progress.clone()).await?;
            backend.engine.emit_image_event("pull", &name, &parsed.familiar_name());
        }
        Ok(())
    };
    run_and_stream_progress(work, false, |()| vec![]).await
}

async fn import(backend: ApiBackend, query: &QueryParams, body: Body) -> HandlerResult {
    let target = query.get_nonempty("repo").map(|repo| join_repository_and_tag(repo, query.get("tag"))).transpose()?;
    let platform = query.get_nonempty("platform").map(str::to_owned);
    let mut config = ContainerConfig::default();
    apply_config_changes(&mut config, &query.get_all("changes"))?;
    let message = query.get_nonempty("message").unwrap_or("Imported from -").to_owned();
    let id = backend
        .engine
        .images()
        .import(body_reader(body), target.as_deref(), &message, config, now(), platform.as_deref())
        .await?;
    if let Some(target) = target {
        backend.engine.emit_image_event("tag", &id, &with_default_tag(&target)?);
    }
    backend.engine.emit_image_event("import", &id, &id);
    let line = encode_json_line(&json!({ "status": id }));
    Ok(([(header::CONTENT_TYPE, "application/json")], line).into_response())
}

async fn push(backend: ApiBackend, name: &str, query: &QueryParams, headers: &HeaderMap) -> HandlerResult {
    let references = references_to_push(&backend, name, query.get("tag"))?;
    let platforms = WantedPlatforms::parse(query, "platform")?;
    references.iter().try_for_each(|name| platforms.require_for_name(backend.engine.images(), name))?;
    let images: Vec<String> =
        query.get_nonempty(IMAGES_PARAMETER).into_iter().flat_map(|ids| ids.split(',')).map(str::to_owned).collect();
    let auth = parse_registry_auth_header(headers);
    let work = move |progress| async move {
        for reference in references {
            let progress = tokio::sync::mpsc::Sender::clone(&progress);
            backend.engine.images().push_images(&reference, &images, auth.clone(), progress).await?;
            backend.engine.emit_image_event("push", &reference, &ImageReference::parse(&reference)?.familiar_name());
        }
        Ok(())
    };
    run_and_stream_progress(work, false, |()| vec![]).await
}

/// Returns the references to push: the given tag, or all local tags of the repository if there is none.
fn references_to_push(backend: &ApiBackend, name: &str, tag: &str) -> Result<Vec<String>> {
    let reference = join_repository_and_tag(name, tag)?;
    let wanted = ImageReference::parse(&reference)?;
    if wanted.tag.is_some() {
        return Ok(vec![reference]);
    }
    let tags = backend.engine.images().list().into_iter().flat_map(|image| image.repo_tags);
    let same = |tag: &String| ImageReference::parse(tag).is_ok_and(|tag| tag.familiar_name() == wanted.familiar_name());
    let references: Vec<String> = tags.filter(same).collect();
    if references.is_empty() {
        let name = wanted.familiar_name();
        return Err(Error::not_found(format!("An image does not exist locally with the tag: {name}")));
    }
    Ok(references)
}

pub(crate) async fn remove(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
) -> HandlerResult {
    if let Some(grant) = &backend.limits {
        return Box::pin(crate::caller_limits::cleanup::remove_image(&backend, grant, &name)).await;
    }
    WantedPlatforms::parse(&query, "platforms")?.require_for_name(backend.engine.images(), &name)?;
    let force = query.get_bool("force");
    ok_json(&image_delete_response_json(&match query.get_bool("noprune") {
        true => backend.engine.image_remove_keep_parents(&name, force).await?,
        false => backend.engine.image_remove(&name, force).await?,
    }))
}

pub(crate) async fn prune(State(backend): State<ApiBackend>, query: QueryParams) -> HandlerResult {
    let filters = query.parse_filters(&PRUNE_FILTERS)?;
    let until = parse_until_filter(&filters)?;
    let only_dangling = filters.parse_bool("dangling")?.unwrap_or(true);
    let containers = backend.engine.list_containers();
    let images = backend.engine.images();
    let mut names = Vec::new();
    let before = total_layer_bytes(&backend);
    for image in
        filter_images(images.list(), true, &crate::filters::Filters::default(), until, |name| images.resolve(name))?
    {
        let spared =
            (only_dangling && !image.repo_tags.is_empty()) || !filters.matches_label_filters(&image.config.labels);
        if spared {
            continue;
        }
        // An image in use keeps the tags that its containers were created with.
        let used: Vec<String> = containers
            .iter()
            .filter(|container| container.image_id == image.id)
            .filter_map(|container| {
                Some(ImageReference::parse(&container.config.image).ok()?.with_default_tag().to_familiar_string())
            })
            .collect();
        match (image.repo_tags.is_empty(), used.is_empty()) {
            (true, true) => names.push(image.id),
            (true, false) => {}
            (false, _) => names.extend(image.repo_tags.into_iter().filter(|name| !used.contains(name))),
        }
    }
    let done = backend.engine.image_prune(names).await?;
    let reclaimed = before.saturating_sub(total_layer_bytes(&backend));
    backend.engine.emit_prune_event("image", reclaimed);
    ok_json(
        &json!({ "ImagesDeleted": crate::json::none_if_empty_list(image_delete_response_json(&done)), "SpaceReclaimed": reclaimed }),
    )
}

/// Returns the total size of all layers in bytes, counting shared layers once.
fn total_layer_bytes(backend: &ApiBackend) -> u64 {
    compute_layer_disk_usage(&images_with_layer_sizes(backend)).total
}

/// All images with the sizes of their layers.
pub(crate) fn images_with_layer_sizes(backend: &ApiBackend) -> Vec<(ImageInfo, Vec<u64>)> {
    let store = backend.engine.images();
    let sizes = |image: &ImageInfo| store.history(&image.id).map(|history| layer_sizes(&history)).unwrap_or_default();
    store.list().into_iter().map(|image| (sizes(&image), image)).map(|(sizes, image)| (image, sizes)).collect()
}

pub(crate) async fn save_multiple_images(State(backend): State<ApiBackend>, query: QueryParams) -> HandlerResult {
    let names = query.get_all("names");
    if names.is_empty() {
        return Err(Error::invalid("no image names were given").into());
    }
    let images = backend.engine.images();
    let platforms = WantedPlatforms::parse(&query, "platform")?;
    names.iter().try_for_each(|name| platforms.require_for_name(images, name))?;
    let other_names = query.get_all(AS_PARAMETER);
    match (query.get(FORM_PARAMETER), names.as_slice()) {
        ("files", _) => {
            let images = images.clone();
            let files = tokio::task::spawn_blocking(move || images.mount_images(&names)?.into_tar_stream()).await;
            Ok(tar_response(files.map_err(|e| Error::internal(e.to_string()))??))
        }
        ("platforms", _) => Ok(tar_response(images.save_with_tag_overrides(&names, &other_names).await?)),
        (_, [_]) if !other_names.is_empty() => {
            Ok(tar_response(images.save_with_tag_overrides(&names, &other_names).await?))
        }
        _ => save(&backend, &names).await,
    }
}

async fn save(backend: &ApiBackend, names: &[String]) -> HandlerResult {
    let archive = backend.engine.images().save(names).await?;
    for image in names.iter().filter_map(|name| backend.engine.images().resolve(name).ok()) {
        backend.engine.emit_image_event("save", &image.id, &image.id);
    }
    Ok(tar_response(archive))
}

fn tar_response(archive: Box<dyn AsyncRead + Send + Unpin>) -> Response {
    let body = Body::from_stream(ReaderStream::with_capacity(archive, ARCHIVE_CHUNK));
    ([(header::CONTENT_TYPE, "application/x-tar")], body).into_response()
}

pub(crate) async fn load(State(backend): State<ApiBackend>, query: QueryParams, body: Body) -> HandlerResult {
    let quiet = query.get_bool("quiet");
    let platforms = WantedPlatforms::parse(&query, "platform")?;
    let work = move |progress| async move {
        let names = backend.engine.images().load(body_reader(body), progress).await?;
        for image in names.iter().filter_map(|name| backend.engine.images().resolve(name).ok()) {
            backend.engine.emit_image_event("load", &image.id, &image.id);
        }
        // The images stay loaded, and the client learns that they are not what it asked for.
        names.iter().try_for_each(|name| platforms.require_for_name(backend.engine.images(), name))?;
        Ok(names)
    };
    // The engine itself reports each name it loaded.
    let response = run_and_stream_progress(work, quiet, |_names| vec![]).await;
    // Docker responds with a stream even for a bad archive, and clients expect the error in the stream.
    response.or_else(|error| {
        Ok(streaming_response("application/json", futures_util::stream::iter([encode_error_line(&error.0)])))
    })
}

pub(crate) async fn search() -> ApiError {
    Error::not_implemented("searching a registry is not supported").into()
}

pub(crate) async fn inspect_distribution(
    State(backend): State<ApiBackend>,
    NameParam(path): NameParam,
    headers: HeaderMap,
) -> HandlerResult {
    let (name, what) = split_name_and_action(&path)?;
    if what != "json" {
        return Ok(crate::version::page_not_found_response().await);
    }
    let reference = with_default_tag(name)?;
    let login = parse_registry_auth_header(&headers);
    let found = backend.engine.images().fetch_remote_descriptor(&reference, login.clone()).await;
    super::failed_lookups::record(&reference, login.as_ref(), found.as_ref().err());
    ok_json(&distribution_inspect_json(&found?))
}

/// `POST /commit`: creates an image from a container. The optional body overrides parts of the container's config.
pub(crate) async fn commit_container(
    State(backend): State<ApiBackend>,
    query: QueryParams,
    OptionalJsonBody(body): OptionalJsonBody<Option<Config>>,
) -> HandlerResult {
    let container = query.get("container");
    let info = backend.engine.inspect_container(container)?;
    let mut config = info.config.clone();
    if let Some(wanted) = body {
        config = merge_committed_config(wanted.into_model()?, config);
    }
    apply_config_changes(&mut config, &query.get_all("changes"))?;
    let target = query
        .get_nonempty("repo")
        .map(|repo| with_default_tag(&join_repository_and_tag(repo, query.get("tag"))?))
        .transpose()?;
    let image = NewImage {
        platform: String::new(),
        parent: Some(info.image_id.clone()),
        // The engine creates the layer from the container's writable layer.
        layer: None,
        config,
        created: now(),
        created_by: std::iter::once(&info.path).chain(&info.args).map(String::as_str).collect::<Vec<_>>().join(" "),
        comment: query.get("comment").to_owned(),
        author: query.get("author").to_owned(),
    };
    let id =
        backend.engine.commit_container(container, image, target.as_deref(), query.get_bool_or("pause", true)).await?;
    Ok(json_reply(StatusCode::CREATED, &json!({ "Id": id })))
}

/// Merges the body of a commit with the container's config, by the rules that merge a container's with its image's.
fn merge_committed_config(wanted: ContainerConfig, of_container: ContainerConfig) -> ContainerConfig {
    let merged = merge_with_image_config(wanted, &of_container);
    let on_build = if merged.on_build.is_empty() { of_container.on_build } else { merged.on_build };
    ContainerConfig { on_build, ..merged }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_have_slashes() {
        assert_eq!(split_name_and_action("10.99.0.254:5000/whoami/json").unwrap(), ("10.99.0.254:5000/whoami", "json"));
        assert_eq!(split_name_and_action("a/b/c/push").unwrap(), ("a/b/c", "push"));
        assert!(split_name_and_action("json").is_err() && split_name_and_action("/json").is_err());
    }

    #[test]
    fn references_come_in_two_parameters() {
        let digest = format!("sha256:{}", "a".repeat(64));
        assert_eq!(join_repository_and_tag("busybox", "1.36").unwrap(), "busybox:1.36");
        assert_eq!(join_repository_and_tag("r:5000/a/b", "").unwrap(), "r:5000/a/b");
        assert_eq!(join_repository_and_tag("busybox", &digest).unwrap(), format!("busybox@{digest}"));
        for (repository, tag) in [("UP", "x"), ("busybox", "-x"), ("busybox", "a b"), ("", ""), ("é", "1")] {
            assert!(join_repository_and_tag(repository, tag).is_err(), "{repository}:{tag}");
        }
        assert!(join_repository_and_tag(&"n".repeat(10_000), "").is_err());
    }
}
