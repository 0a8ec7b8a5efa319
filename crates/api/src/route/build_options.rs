//! Query parameters of `POST /build`, for the classic builder and for BuildKit.

use crate::request::Query;
use serde::de::DeserializeOwned;
use skep_engine::build::{BuildOptions, BuilderRules, Style, check_platforms};
use skep_model::{Error, Result};

/// The query parameter with which a classic build request can ask, with the value `buildkit`, for the Dockerfile to be
/// interpreted as BuildKit would.
const RULES_PARAMETER: &str = "rules";

/// Parses the build options, and returns them with warnings for ignored parameters. Unsupported parameters are
/// rejected.
pub(super) fn read_options(query: &Query) -> Result<(BuildOptions, Vec<String>)> {
    refuse_unsupported(query)?;
    let mut warnings = Vec::new();
    let mut dropped = |parameter: &str, why: &str| {
        if query.nonempty(parameter).is_some_and(|value| !matches!(value, "0" | "null" | "[]" | "{}" | "default")) {
            warnings.push(format!("[Warning] {parameter} is ignored: {why}\n"));
        }
    };
    for limit in ["cpusetcpus", "cpusetmems", "cpuperiod", "cpuquota", "memswap", "ulimits", "cgroupparent"] {
        dropped(limit, "build steps are not limited by it");
    }
    let platform = query.get("platform");
    check_platforms(platform)?;
    let tags = query.all("t").into_iter().filter(|tag| !tag.is_empty());
    let tags = tags.map(|tag| Ok(skep_model::image::Reference::parse(&tag)?.with_default_tag().familiar()));
    let shm_size = query.integer("shmsize")?.unwrap_or_default();
    let options = BuildOptions {
        rules: if query.get(RULES_PARAMETER) == "buildkit" { BuilderRules::BuildKit } else { BuilderRules::Classic },
        dockerfile: query.get("dockerfile").to_owned(),
        tags: tags.collect::<Result<_>>()?,
        build_args: json_parameter(query, "buildargs")?,
        labels: json_parameter(query, "labels")?,
        target: query.get("target").to_owned(),
        no_cache: query.flag("nocache"),
        pull: query.flag("pull"),
        cache_from: json_parameter(query, "cachefrom")?,
        style: match (query.flag("q"), query.flag("steps")) {
            (true, _) => Style::Quiet,
            (false, true) => Style::Events,
            (false, false) => Style::Text,
        },
        network_mode: query.get("networkmode").to_owned(),
        extra_hosts: extra_hosts(query),
        platform: platform.to_owned(),
        memory_bytes: query.integer("memory")?.unwrap_or_default(),
        cpu_shares: query.integer("cpushares")?.unwrap_or_default(),
        shm_size: u64::try_from(shm_size).map_err(|_| Error::invalid("SHM size can not be less than 0"))?,
    };
    Ok((options, warnings))
}

fn refuse_unsupported(query: &Query) -> Result<()> {
    if !matches!(query.get("version"), "" | "1" | "2") {
        return Err(Error::invalid(format!("invalid version {}", query.get("version"))));
    }
    crate::json::reject_unsupported(&[
        ("squash", query.flag("squash")),
        ("outputs", query.nonempty("outputs").is_some_and(|value| !matches!(value, "null" | "[]"))),
        ("securityopt", query.nonempty("securityopt").is_some_and(|value| !matches!(value, "null" | "[]"))),
        ("isolation", query.nonempty("isolation").is_some_and(|value| value != "default")),
    ])
}

pub(super) fn json_parameter<T: DeserializeOwned + Default>(query: &Query, key: &str) -> Result<T> {
    let Some(text) = query.nonempty(key) else { return Ok(T::default()) };
    let value: Option<T> = serde_json::from_str(text)
        .map_err(|_| Error::invalid(format!("error reading {key}: not the expected JSON")))?;
    Ok(value.unwrap_or_default())
}

/// Parses `extrahosts`, which clients send either repeated or as a JSON list.
pub(super) fn extra_hosts(query: &Query) -> Vec<String> {
    let split = |text: String| serde_json::from_str(&text).unwrap_or_else(|_| vec![text]);
    query.all("extrahosts").into_iter().filter(|text| !text.is_empty() && text != "null").flat_map(split).collect()
}
