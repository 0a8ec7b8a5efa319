//! Query parameters of `POST /build`, for the classic builder and for BuildKit.

use crate::extractors::QueryParams;
use crate::json::host_config::validate_extra_host;
use serde::de::DeserializeOwned;
use skep_build::{BuildOptions, DockerfileDialect, OutputStyle, validate_platforms};
use skep_model::container::Resources;
use skep_model::{Error, Result};

/// The query parameter with which a classic build request can ask, with the value `buildkit`, for the Dockerfile to be
/// interpreted as BuildKit would.
const RULES_PARAMETER: &str = "rules";

/// Parses the build options, and returns them with warnings for ignored parameters. Unsupported parameters are
/// rejected.
pub(super) fn parse_build_options(query: &QueryParams) -> Result<(BuildOptions, Vec<String>)> {
    reject_unsupported_params(query)?;
    let mut warnings = Vec::new();
    let mut dropped = |parameter: &str, why: &str| {
        if query.get_nonempty(parameter).is_some_and(|value| !matches!(value, "0" | "null" | "[]" | "{}" | "default")) {
            warnings.push(format!("[Warning] {parameter} is ignored: {why}\n"));
        }
    };
    dropped("cgroupparent", "build steps are not limited by it");
    let ulimits: Vec<skep_api_types::container::Ulimit> = parse_json_parameter(query, "ulimits")?;
    let platform = query.get("platform");
    validate_platforms(platform)?;
    let tags = query.get_all("t").into_iter().filter(|tag| !tag.is_empty());
    let tags =
        tags.map(|tag| Ok(skep_model::image::ImageReference::parse(&tag)?.with_default_tag().to_familiar_string()));
    let shm_size = query.get_integer("shmsize")?.unwrap_or_default();
    let options = BuildOptions {
        rules: if query.get(RULES_PARAMETER) == "buildkit" {
            DockerfileDialect::BuildKit
        } else {
            DockerfileDialect::Classic
        },
        dockerfile: query.get("dockerfile").to_owned(),
        tags: tags.collect::<Result<_>>()?,
        build_args: parse_json_parameter(query, "buildargs")?,
        labels: parse_json_parameter(query, "labels")?,
        target: query.get("target").to_owned(),
        ulimits: ulimits.into_iter().map(crate::json::host_config::ulimit_to_model).collect(),
        no_cache: query.get_bool("nocache"),
        pull: query.get_bool("pull"),
        cache_from: parse_json_parameter(query, "cachefrom")?,
        style: match (query.get_bool("q"), query.get_bool("steps")) {
            (true, _) => OutputStyle::Quiet,
            (false, true) => OutputStyle::Events,
            (false, false) => OutputStyle::Text,
        },
        network_mode: query.get("networkmode").to_owned(),
        extra_hosts: parse_extra_hosts(query),
        platform: platform.to_owned(),
        resources: parse_resources(query)?,
        shm_size: u64::try_from(shm_size).map_err(|_| Error::invalid("SHM size can not be less than 0"))?,
        confinement: None,
    };
    options.extra_hosts.iter().try_for_each(|entry| validate_extra_host(entry))?;
    Ok((options, warnings))
}

fn parse_resources(query: &QueryParams) -> Result<Resources> {
    let number = |key: &str| query.get_integer(key).map(Option::unwrap_or_default);
    let memory_bytes = number("memory")?;
    Ok(Resources {
        memory_bytes,
        memory_swap_bytes: if memory_bytes == 0 { 0 } else { number("memswap")? },
        cpu_shares: number("cpushares")?,
        cpu_period_us: number("cpuperiod")?,
        cpu_quota_us: number("cpuquota")?,
        cpuset_cpus: query.get("cpusetcpus").to_owned(),
        cpuset_mems: query.get("cpusetmems").to_owned(),
        ..Resources::default()
    })
}

fn reject_unsupported_params(query: &QueryParams) -> Result<()> {
    if !matches!(query.get("version"), "" | "1" | "2") {
        return Err(Error::invalid(format!("invalid version {}", query.get("version"))));
    }
    crate::json::reject_unsupported_fields(&[
        ("squash", query.get_bool("squash")),
        ("outputs", query.get_nonempty("outputs").is_some_and(|value| !matches!(value, "null" | "[]"))),
        ("securityopt", query.get_nonempty("securityopt").is_some_and(|value| !matches!(value, "null" | "[]"))),
        ("isolation", query.get_nonempty("isolation").is_some_and(|value| value != "default")),
    ])
}

pub(super) fn parse_json_parameter<T: DeserializeOwned + Default>(query: &QueryParams, key: &str) -> Result<T> {
    let Some(text) = query.get_nonempty(key) else { return Ok(T::default()) };
    let value: Option<T> = serde_json::from_str(text)
        .map_err(|_| Error::invalid(format!("error reading {key}: not the expected JSON")))?;
    Ok(value.unwrap_or_default())
}

/// Parses `extrahosts`, which clients send either repeated or as a JSON list.
pub(super) fn parse_extra_hosts(query: &QueryParams) -> Vec<String> {
    let split = |text: String| serde_json::from_str(&text).unwrap_or_else(|_| vec![text]);
    query.get_all("extrahosts").into_iter().filter(|text| !text.is_empty() && text != "null").flat_map(split).collect()
}
