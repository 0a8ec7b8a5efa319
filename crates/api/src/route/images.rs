//! Handlers for `/images`, `/commit` and `/distribution`. Image names contain slashes, so the action is parsed from the
//! end of the path.

use crate::backend::Backend;
use crate::error::{ApiError, Reply, json_reply, ok};
use crate::json::config::Config;
use crate::json::image::{
    FILTERS, History, Inspect, Summary, distribution_response, filter_images, layer_sizes, layer_usage,
    removal_response,
};
use crate::request::{Name, OptionalJson, Query, registry_auth};
use crate::route::containers::parse_until_filter;
use crate::stream::{error_line, json_line, streaming_response, with_progress};
use crate::upload::body_reader;
use crate::version::ApiVersion;
use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use http::{HeaderMap, StatusCode, header};
use serde_json::json;
use skep_engine::build::change_config;
use skep_engine::image::NewImage;
use skep_engine::progress::ProgressSender;
use skep_model::container::ContainerConfig;
use skep_model::image::{ImageInfo, Reference};
use skep_model::{Error, Result};
use skep_os::now;
use tokio::io::AsyncRead;
use tokio_util::io::ReaderStream;

const PRUNE_FILTERS: [&str; 4] = ["dangling", "label", "label!", "until"];
/// Query parameter of `GET /images/get`: `files` exports the filesystem, and `platforms` exports several images as one
/// multi-platform image.
const FORM_PARAMETER: &str = "form";
/// The query parameter for pushing a multi-platform image. It lists the image ID for each platform, separated by
/// commas.
const IMAGES_PARAMETER: &str = "images";
/// Query parameter that sets the image's name in the archive, regardless of its local name.
const AS_PARAMETER: &str = "as";
/// Bytes read from an archive at a time.
const ARCHIVE_CHUNK: usize = 64 << 10;

pub(crate) async fn list(
    State(backend): State<Backend>,
    query: Query,
    Extension(version): Extension<ApiVersion>,
) -> Reply {
    let filters = query.filters(&FILTERS)?;
    let images = backend.engine.images();
    let chosen = filter_images(images.list(), query.flag("all"), &filters, parse_until_filter(&filters)?, |name| {
        images.resolve(name)
    })?;
    ok(&chosen.iter().map(|image| Summary::of(image, version)).collect::<Vec<_>>())
}

/// `GET /images/NAME/{json,history,get}`.
pub(crate) async fn get(
    State(backend): State<Backend>,
    Name(path): Name,
    query: Query,
    Extension(version): Extension<ApiVersion>,
) -> Reply {
    let (name, what) = split_suffix(&path)?;
    let images = backend.engine.images();
    match what {
        "json" => {
            let image = images.resolve(name)?;
            check_image_platform(&image, query.get("platform"))?;
            let layers = images.layer_dirs(&image.id)?;
            ok(&Inspect::of(&image, &layers, version))
        }
        "history" => ok(&images.history(name)?.iter().map(History::of).collect::<Vec<_>>()),
        "get" => save(&backend, &[name.to_owned()]).await,
        _ => Ok(crate::version::page_not_found().await),
    }
}

/// Checks that the image matches `platform`, which is a JSON object or empty.
fn check_image_platform(image: &ImageInfo, platform: &str) -> Result<()> {
    #[derive(serde::Deserialize, Default)]
    #[serde(default)]
    struct Platform {
        os: String,
        architecture: String,
    }
    if platform.is_empty() {
        return Ok(());
    }
    let wanted: Platform =
        serde_json::from_str(platform).map_err(|error| Error::invalid(format!("invalid platform: {error}")))?;
    let fits = |wanted: &str, own: &str| wanted.is_empty() || wanted == own;
    if fits(&wanted.os, &image.os) && fits(&wanted.architecture, &image.architecture) {
        return Ok(());
    }
    let Platform { os, architecture } = wanted;
    let name = image.repo_tags.first().unwrap_or(&image.id);
    let why = "was found but does not provide the specified platform";
    Err(Error::not_found(format!("image with reference {name} {why} ({os}/{architecture})")))
}

/// `POST /images/NAME/{push,tag}`.
pub(crate) async fn post(State(backend): State<Backend>, Name(path): Name, query: Query, headers: HeaderMap) -> Reply {
    let (name, what) = split_suffix(&path)?;
    match what {
        "push" => push(backend.clone(), name, &query, &headers).await,
        "tag" => {
            let target = with_tag(query.get("repo"), query.get("tag"))?;
            backend.engine.image_tag(name, &target)?;
            Ok(StatusCode::CREATED.into_response())
        }
        _ => Ok(crate::version::page_not_found().await),
    }
}

/// Splits a path into the image name and the last segment.
fn split_suffix(path: &str) -> Result<(&str, &str)> {
    path.rsplit_once('/').filter(|(name, _)| !name.is_empty()).ok_or_else(|| Error::not_found("page not found"))
}

/// Builds an image reference from a repository and an optional tag or digest.
fn with_tag(repository: &str, tag: &str) -> Result<String> {
    let mut reference = Reference::parse(repository.trim_end_matches(':'))?;
    if tag.starts_with("sha256:") {
        reference.digest = Some(tag.to_owned());
    } else if !tag.is_empty() {
        reference.tag = Some(tag.to_owned());
    }
    // Parse again to validate the added tag or digest.
    let text = reference.familiar();
    Reference::parse(&text)?;
    Ok(text)
}

/// `POST /images/create`: pulls an image, or imports one from the request body.
pub(crate) async fn create(State(backend): State<Backend>, query: Query, headers: HeaderMap, body: Body) -> Reply {
    match (query.nonempty("fromImage"), query.nonempty("fromSrc")) {
        (Some(image), _) => pull(backend, image, &query, &headers).await,
        (None, Some("-")) => import(backend, &query, body).await,
        (None, Some(_)) => {
            Err(Error::not_implemented("importing from a URL is not supported: send the archive").into())
        }
        (None, None) => Err(Error::invalid("either fromImage or fromSrc is needed").into()),
    }
}

async fn pull(backend: Backend, image: &str, query: &Query, headers: &HeaderMap) -> Reply {
    let reference = with_tag(image, query.get("tag"))?;
    let parsed = Reference::parse(&reference)?;
    let wants_all = parsed.tag.is_none() && parsed.digest.is_none();
    let platform = query.nonempty("platform").map(str::to_owned);
    let auth = registry_auth(headers);
    let work = move |progress: ProgressSender| async move {
        let images = backend.engine.images();
        if !wants_all {
            images.pull(&reference, platform.as_deref(), auth, progress).await?;
            backend.engine.image_event("pull", &reference, &parsed.familiar_name());
            return Ok(());
        }
        for tag in images.remote_tags(&reference, auth.clone()).await? {
            let name = Reference { tag: Some(tag), ..parsed.clone() }.familiar();
            images.pull(&name, platform.as_deref(), auth.clone(), progress.clone()).await?;
            backend.engine.image_event("pull", &name, &parsed.familiar_name());
        }
        Ok(())
    };
    with_progress(work, false, |()| vec![]).await
}

async fn import(backend: Backend, query: &Query, body: Body) -> Reply {
    let target = query.nonempty("repo").map(|repo| with_tag(repo, query.get("tag"))).transpose()?;
    let platform = query.nonempty("platform").map(str::to_owned);
    let mut config = ContainerConfig::default();
    change_config(&mut config, &query.all("changes"))?;
    let message = query.nonempty("message").unwrap_or("Imported from -").to_owned();
    let id = backend
        .engine
        .images()
        .import(body_reader(body), target.as_deref(), &message, config, now(), platform.as_deref())
        .await?;
    backend.engine.image_event("import", &id, &id);
    let line = json_line(&json!({ "status": id }));
    Ok(([(header::CONTENT_TYPE, "application/json")], line).into_response())
}

async fn push(backend: Backend, name: &str, query: &Query, headers: &HeaderMap) -> Reply {
    let references = push_references(&backend, name, query.get("tag"))?;
    let images: Vec<String> =
        query.nonempty(IMAGES_PARAMETER).into_iter().flat_map(|ids| ids.split(',')).map(str::to_owned).collect();
    let auth = registry_auth(headers);
    let work = move |progress| async move {
        for reference in references {
            let progress = tokio::sync::mpsc::Sender::clone(&progress);
            backend.engine.images().push_images(&reference, &images, auth.clone(), progress).await?;
            backend.engine.image_event("push", &reference, &Reference::parse(&reference)?.familiar_name());
        }
        Ok(())
    };
    with_progress(work, false, |()| vec![]).await
}

/// Returns the references to push: the given tag, or all local tags of the repository if there is none.
fn push_references(backend: &Backend, name: &str, tag: &str) -> Result<Vec<String>> {
    let reference = with_tag(name, tag)?;
    let wanted = Reference::parse(&reference)?;
    if wanted.tag.is_some() {
        return Ok(vec![reference]);
    }
    let tags = backend.engine.images().list().into_iter().flat_map(|image| image.repo_tags);
    let same = |tag: &String| Reference::parse(tag).is_ok_and(|tag| tag.familiar_name() == wanted.familiar_name());
    let references: Vec<String> = tags.filter(same).collect();
    if references.is_empty() {
        let name = wanted.familiar_name();
        return Err(Error::not_found(format!("An image does not exist locally with the tag: {name}")));
    }
    Ok(references)
}

pub(crate) async fn remove(State(backend): State<Backend>, Name(name): Name, query: Query) -> Reply {
    let force = query.flag("force");
    ok(&removal_response(&match query.flag("noprune") {
        true => backend.engine.image_remove_keep_parents(&name, force).await?,
        false => backend.engine.image_remove(&name, force).await?,
    }))
}

pub(crate) async fn prune(State(backend): State<Backend>, query: Query) -> Reply {
    let filters = query.filters(&PRUNE_FILTERS)?;
    let until = parse_until_filter(&filters)?;
    let only_dangling = filters.boolean("dangling")?.unwrap_or(true);
    let containers = backend.engine.list();
    let images = backend.engine.images();
    let mut names = Vec::new();
    let before = layer_bytes(&backend);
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
            .filter_map(|container| Some(Reference::parse(&container.config.image).ok()?.with_default_tag().familiar()))
            .collect();
        match (image.repo_tags.is_empty(), used.is_empty()) {
            (true, true) => names.push(image.id),
            (true, false) => {}
            (false, _) => names.extend(image.repo_tags.into_iter().filter(|name| !used.contains(name))),
        }
    }
    let done = backend.engine.image_prune(names).await?;
    let reclaimed = before.saturating_sub(layer_bytes(&backend));
    ok(&json!({ "ImagesDeleted": crate::json::list_or_null(removal_response(&done)), "SpaceReclaimed": reclaimed }))
}

/// Returns the total size of all layers in bytes, counting shared layers once.
fn layer_bytes(backend: &Backend) -> u64 {
    layer_usage(&images_with_layer_sizes(backend)).total
}

/// All images with the sizes of their layers.
pub(crate) fn images_with_layer_sizes(backend: &Backend) -> Vec<(ImageInfo, Vec<u64>)> {
    let store = backend.engine.images();
    let sizes = |image: &ImageInfo| store.history(&image.id).map(|history| layer_sizes(&history)).unwrap_or_default();
    store.list().into_iter().map(|image| (sizes(&image), image)).map(|(sizes, image)| (image, sizes)).collect()
}

pub(crate) async fn save_many(State(backend): State<Backend>, query: Query) -> Reply {
    let names = query.all("names");
    if names.is_empty() {
        return Err(Error::invalid("no image names were given").into());
    }
    let images = backend.engine.images();
    let other_names = query.all(AS_PARAMETER);
    match (query.get(FORM_PARAMETER), names.as_slice()) {
        ("files", _) => {
            let images = images.clone();
            let files = tokio::task::spawn_blocking(move || images.files(&names)?.tar()).await;
            Ok(archive_reply(files.map_err(|e| Error::internal(e.to_string()))??))
        }
        ("platforms", _) => Ok(archive_reply(images.save_as(&names, &other_names).await?)),
        (_, [_]) if !other_names.is_empty() => Ok(archive_reply(images.save_as(&names, &other_names).await?)),
        _ => save(&backend, &names).await,
    }
}

async fn save(backend: &Backend, names: &[String]) -> Reply {
    let archive = backend.engine.images().save(names).await?;
    for image in names.iter().filter_map(|name| backend.engine.images().resolve(name).ok()) {
        backend.engine.image_event("save", &image.id, &image.id);
    }
    Ok(archive_reply(archive))
}

fn archive_reply(archive: Box<dyn AsyncRead + Send + Unpin>) -> Response {
    let body = Body::from_stream(ReaderStream::with_capacity(archive, ARCHIVE_CHUNK));
    ([(header::CONTENT_TYPE, "application/x-tar")], body).into_response()
}

pub(crate) async fn load(State(backend): State<Backend>, query: Query, body: Body) -> Reply {
    let quiet = query.flag("quiet");
    let work = move |progress| async move {
        let names = backend.engine.images().load(body_reader(body), progress).await?;
        for image in names.iter().filter_map(|name| backend.engine.images().resolve(name).ok()) {
            backend.engine.image_event("load", &image.id, &image.id);
        }
        Ok(names)
    };
    // The engine itself reports each name it loaded.
    let response = with_progress(work, quiet, |_names| vec![]).await;
    // Docker responds with a stream even for a bad archive, and clients expect the error in the stream.
    response
        .or_else(|error| Ok(streaming_response("application/json", futures_util::stream::iter([error_line(&error.0)]))))
}

pub(crate) async fn search() -> ApiError {
    Error::not_implemented("searching a registry is not supported").into()
}

pub(crate) async fn inspect_distribution(
    State(backend): State<Backend>,
    Name(path): Name,
    headers: HeaderMap,
) -> Reply {
    let (name, what) = split_suffix(&path)?;
    if what != "json" {
        return Ok(crate::version::page_not_found().await);
    }
    let reference = Reference::parse(name)?.with_default_tag().familiar();
    ok(&distribution_response(&backend.engine.images().remote_digest(&reference, registry_auth(&headers)).await?))
}

/// `POST /commit`: creates an image from a container. The optional body overrides parts of the container's config.
pub(crate) async fn commit(
    State(backend): State<Backend>,
    query: Query,
    OptionalJson(body): OptionalJson<Option<Config>>,
) -> Reply {
    let container = query.get("container");
    let info = backend.engine.inspect(container)?;
    let mut config = info.config.clone();
    if let Some(wanted) = body {
        override_config(&mut config, wanted.into_model()?);
    }
    change_config(&mut config, &query.all("changes"))?;
    let target = query.nonempty("repo").map(|repo| with_tag(repo, query.get("tag"))).transpose()?;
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
    let id = backend.engine.commit(container, image, target.as_deref(), query.flag_or("pause", true)).await?;
    Ok(json_reply(StatusCode::CREATED, &json!({ "Id": id })))
}

fn override_config(config: &mut ContainerConfig, wanted: ContainerConfig) {
    fn replace<T: Default + PartialEq>(present: &mut T, wanted: T) {
        if wanted != T::default() {
            *present = wanted;
        }
    }
    replace(&mut config.user, wanted.user);
    replace(&mut config.exposed_ports, wanted.exposed_ports);
    replace(&mut config.env, wanted.env);
    replace(&mut config.cmd, wanted.cmd);
    replace(&mut config.entrypoint, wanted.entrypoint);
    replace(&mut config.volumes, wanted.volumes);
    replace(&mut config.working_dir, wanted.working_dir);
    replace(&mut config.stop_signal, wanted.stop_signal);
    replace(&mut config.healthcheck, wanted.healthcheck);
    replace(&mut config.on_build, wanted.on_build);
    config.labels.extend(wanted.labels);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_have_slashes() {
        assert_eq!(split_suffix("10.99.0.254:5000/whoami/json").unwrap(), ("10.99.0.254:5000/whoami", "json"));
        assert_eq!(split_suffix("a/b/c/push").unwrap(), ("a/b/c", "push"));
        assert!(split_suffix("json").is_err() && split_suffix("/json").is_err());
    }

    #[test]
    fn references_come_in_two_parameters() {
        let digest = format!("sha256:{}", "a".repeat(64));
        assert_eq!(with_tag("busybox", "1.36").unwrap(), "busybox:1.36");
        assert_eq!(with_tag("r:5000/a/b", "").unwrap(), "r:5000/a/b");
        assert_eq!(with_tag("busybox", &digest).unwrap(), format!("busybox@{digest}"));
        for (repository, tag) in [("UP", "x"), ("busybox", "-x"), ("busybox", "a b"), ("", ""), ("é", "1")] {
            assert!(with_tag(repository, tag).is_err(), "{repository}:{tag}");
        }
        assert!(with_tag(&"n".repeat(10_000), "").is_err());
    }
}
