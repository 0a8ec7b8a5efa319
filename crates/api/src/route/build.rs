//! Handlers for `POST /build` and its subpaths.

use super::build_options::{parse_build_options, parse_json_parameter};
use crate::backend::ApiBackend;
use crate::caller_limits::builds::{confinement, context_cache_name};
use crate::error::HandlerResult;
use crate::extractors::{QueryParams, parse_registry_config_header, parse_time};
use crate::streaming_responses::run_and_stream_progress;
use crate::upload_reader::body_reader;
use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use chrono::{DateTime, Utc};
use http::HeaderMap;
use serde_json::json;
use skep_build::{
    BuildContextSource, BuildInput, NamedBuildContext, OutputStyle, PruneOptions, StaticCredentialsBuildClient,
    build_image as run_build,
};
use skep_buildkit::BuildKitServer;
use skep_image::progress::Progress;
use skep_model::{Error, Result, Timestamp};
use skep_units::duration;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Header with the build secrets: a base64-encoded JSON object that maps each ID to base64-encoded content.
const SECRETS_HEADER: &str = "x-skep-build-secrets";
/// Query parameter with the build's SSH agents on this host: a JSON object that maps each ID to a socket path.
const AGENTS_PARAMETER: &str = "ssh";
/// Query parameter with the named build contexts: a JSON object that maps each name to `docker-image://IMAGE`,
/// `folder:PATH` inside the main context, or a URL.
const CONTEXTS_PARAMETER: &str = "contexts";
/// Query parameter with the name under which the build context is cached. The body then has chunks instead of a tar
/// stream; see [`skep_build::ImageBuilder::assemble_context`].
const CONTEXT_CACHE_PARAMETER: &str = "contextcache";

pub(crate) async fn build_image(
    State(backend): State<ApiBackend>,
    Extension(buildkit): Extension<BuildKitServer>,
    query: QueryParams,
    headers: HeaderMap,
    body: Body,
) -> HandlerResult {
    if query.get("version") == "2" {
        return super::buildkit::run_buildkit_build(&buildkit, &query, body).await;
    }
    let (mut options, warnings) = parse_build_options(&query)?;
    Box::pin(crate::caller_limits::builds::claim_administrators_build(&backend, &query)).await?;
    options.confinement = confinement(&backend);
    let client = StaticCredentialsBuildClient {
        auth: parse_registry_config_header(&headers),
        secrets: parse_secrets_header(&headers)?,
        agents: parse_json_parameter(&query, AGENTS_PARAMETER)?,
    };
    let tar = match query.get_nonempty(CONTEXT_CACHE_PARAMETER) {
        Some(name) => {
            backend
                .engine
                .image_builder()
                .assemble_context(&context_cache_name(&backend, name), body_reader(body))
                .await?
        }
        None => Box::new(body_reader(body)),
    };
    let mut input = BuildInput::from_tar(tar, Arc::new(client));
    if let Some(address) = query.get_nonempty("remote") {
        input.context = BuildContextSource::Address(address.to_owned());
    }
    input.named = parse_json_parameter::<BTreeMap<String, String>>(&query, CONTEXTS_PARAMETER)?
        .into_iter()
        .map(|(name, value)| (name, parse_named_context(&value)))
        .collect();
    let work = move |progress: tokio::sync::mpsc::Sender<_>| async move {
        for warning in warnings {
            // Fails only if the client has disconnected.
            let _ = progress.send(Progress::Stream(warning)).await;
        }
        let style = options.style;
        let result_sender = progress.clone();
        let built = run_build(&backend.engine, input, options, progress).await?;
        if built.images.len() > 1 {
            // Fails only if the client has disconnected.
            let _ = result_sender.send(Progress::Images(built.images)).await;
        }
        if style == OutputStyle::Events {
            // The other output styles already include the image ID.
            let _ = result_sender.send(Progress::ImageId(built.image)).await;
        }
        Ok(())
    };
    // The engine reports the image ID itself, in the format for the output style.
    run_and_stream_progress(work, false, |()| vec![]).await
}

fn parse_named_context(value: &str) -> NamedBuildContext {
    match (value.strip_prefix("docker-image://"), value.strip_prefix("folder:")) {
        (Some(image), _) => NamedBuildContext::Image(image.to_owned()),
        (_, Some(path)) => NamedBuildContext::Directory(path.to_owned()),
        _ => NamedBuildContext::Files(BuildContextSource::Address(value.to_owned())),
    }
}

/// `GET /skep/build/chunks`: lists the chunks of a cached build context, which the next upload may leave out.
pub(crate) async fn list_context_chunks(State(backend): State<ApiBackend>, query: QueryParams) -> HandlerResult {
    let name = query.get_nonempty(CONTEXT_CACHE_PARAMETER);
    let name = name.ok_or_else(|| Error::invalid(format!("the parameter {CONTEXT_CACHE_PARAMETER} is required")))?;
    crate::error::ok_json(
        &backend.engine.image_builder().list_context_chunks(&context_cache_name(&backend, name)).await?,
    )
}

/// `POST /build/check`: lints the Dockerfile in the request body.
pub(crate) async fn check_dockerfile(
    State(backend): State<ApiBackend>,
    query: QueryParams,
    body: String,
) -> HandlerResult {
    let name = query.get_nonempty("dockerfile").unwrap_or("Dockerfile");
    crate::error::ok_json(&skep_buildkit::lint_dockerfile_to_json(
        backend.engine.images(),
        &body,
        name,
        &BTreeMap::new(),
    ))
}

/// `POST /build/cancel`: cancels a running BuildKit build.
pub(crate) async fn cancel_build(
    Extension(buildkit): Extension<BuildKitServer>,
    query: QueryParams,
) -> http::StatusCode {
    buildkit.cancel_build(query.get("id"));
    http::StatusCode::OK
}

/// `POST /build/prune`: removes build cache entries.
pub(crate) async fn prune_build_cache(State(backend): State<ApiBackend>, query: QueryParams) -> HandlerResult {
    let pruned = backend.engine.prune_build_cache(parse_prune_options(&query, chrono::Utc::now())?).await?;
    let ids = crate::json::none_if_empty_list(pruned.ids);
    crate::error::ok_json(&json!({ "CachesDeleted": ids, "SpaceReclaimed": pruned.bytes }))
}

fn parse_prune_options(query: &QueryParams, now: DateTime<Utc>) -> Result<PruneOptions> {
    let filters = query.parse_filters(&[&["until", "unused-for"][..], &PruneOptions::FILTERS].concat())?;
    let first = |name: &str| filters.values(name).next().map(str::to_owned);
    let unused_since = match first("until").or_else(|| first("unused-for")) {
        Some(text) => Some(parse_time_or_age(&text, now)?),
        None => None,
    };
    let mut options = PruneOptions { all: query.get_bool("all"), unused_since, ..PruneOptions::default() };
    // The cache is pruned down to the largest of these sizes.
    for key in ["keep-storage", "reserved-space", "max-used-space"] {
        let bytes = u64::try_from(query.get_integer(key)?.unwrap_or_default());
        let bytes = bytes.map_err(|_| Error::invalid(format!("{key} cannot be negative")))?;
        options.keep_bytes = options.keep_bytes.max(bytes);
    }
    for name in PruneOptions::FILTERS {
        filters.values(name).try_for_each(|value| options.add_filter(name, value))?;
    }
    Ok(options)
}

/// Parses a timestamp, or a duration that is subtracted from `now`.
fn parse_time_or_age(text: &str, now: DateTime<Utc>) -> Result<Timestamp> {
    // A bare 0 means the Unix epoch. As a duration it would prune everything.
    match duration::parse(text).filter(|_| text != "0") {
        Some(age) => Ok(Timestamp::from_chrono(now - age)),
        None => parse_time(text)
            .ok_or_else(|| Error::invalid(format!("\"until\" filter is neither a duration nor a timestamp: {text}"))),
    }
}

fn parse_secrets_header(headers: &HeaderMap) -> Result<BTreeMap<String, Vec<u8>>> {
    let Some(header) = headers.get(SECRETS_HEADER) else { return Ok(BTreeMap::new()) };
    // The error must not reveal the header's content.
    let bad = || Error::invalid(format!("malformed {SECRETS_HEADER} header"));
    let bytes = STANDARD.decode(header.as_bytes()).map_err(|_| bad())?;
    let encoded: BTreeMap<String, String> = serde_json::from_slice(&bytes).map_err(|_| bad())?;
    encoded.into_iter().map(|(id, text)| Ok((id, STANDARD.decode(text).map_err(|_| bad())?))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::route::build_options::parse_extra_hosts;

    #[test]
    fn what_the_cli_sends_is_mapped() {
        let query = QueryParams::parse(
            "buildargs=%7B%22A%22%3A%221%22%2C%22B%22%3Anull%7D&cachefrom=%5B%5D&cgroupparent=&cpuperiod=0&cpuquota=0\
             &cpusetcpus=&cpusetmems=&cpushares=0&dockerfile=Dockerfile-new&labels=%7B%7D&memory=0&memswap=0\
             &networkmode=default&rm=1&shmsize=0&t=hello&t=hello%3A2&target=&ulimits=null&version=1",
        );
        let (options, warnings) = parse_build_options(&query).unwrap();
        assert!(warnings.is_empty(), "{warnings:?}");
        assert_eq!(options.tags, ["hello:latest", "hello:2"]);
        assert_eq!((options.build_args["A"].as_deref(), options.build_args["B"].as_deref()), (Some("1"), None));
        assert_eq!(options.dockerfile, "Dockerfile-new");
    }

    #[test]
    fn ignored_options_warn_and_invalid_ones_are_refused() {
        let (options, warnings) =
            parse_build_options(&QueryParams::parse("cgroupparent=x&cachefrom=%5B%22a%22%5D")).unwrap();
        assert_eq!((warnings.len(), options.cache_from), (1, vec!["a".to_owned()]));
        for bad in ["version=3", "squash=1", "outputs=x", "t=UP", "platform=windows", "labels=x", "memory=x"] {
            assert!(parse_build_options(&QueryParams::parse(bad)).is_err(), "{bad}");
        }
    }

    #[test]
    fn prunes_spare_what_was_used_lately() {
        let now = DateTime::from_timestamp(10_000, 0).unwrap();
        let options = |text: &str| parse_prune_options(&QueryParams::parse(text), now);
        let found = options("all=1&keep-storage=5&filters=%7B%22until%22%3A%7B%221h30m%22%3Atrue%7D%7D").unwrap();
        assert!(found.all && found.keep_bytes == 5);
        assert_eq!(found.unused_since, Some(Timestamp(4_600_000_000_000)));
        for bad in
            ["keep-storage=-1", "filters=%7B%22until%22%3A%5B%22x%22%5D%7D", "filters=%7B%22nope%22%3A%5B%22x%22%5D%7D"]
        {
            assert!(options(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn secrets_come_in_a_header_and_bad_ones_are_not_repeated() {
        let mut headers = HeaderMap::new();
        let encoded = STANDARD.encode(format!(r#"{{"a":"{}"}}"#, STANDARD.encode("s3cret")));
        headers.insert(SECRETS_HEADER, encoded.parse().unwrap());
        assert_eq!(parse_secrets_header(&headers).unwrap()["a"], b"s3cret");
        headers.insert(SECRETS_HEADER, STANDARD.encode(r#"{"a":"s3cret!"}"#).parse().unwrap());
        assert!(!parse_secrets_header(&headers).unwrap_err().message.contains("s3cret"));
    }

    #[test]
    fn extra_hosts_come_in_two_forms() {
        assert_eq!(parse_extra_hosts(&QueryParams::parse("extrahosts=a:1&extrahosts=b:2")), ["a:1", "b:2"]);
        assert_eq!(parse_extra_hosts(&QueryParams::parse("extrahosts=%5B%22a:1%22%5D")), ["a:1"]);
        assert!(parse_extra_hosts(&QueryParams::parse("extrahosts=null")).is_empty());
    }
}
