//! Parsing of the `--log-opt` values shared by several log drivers.

use regex::Regex;
use skep_model::container::{ContainerInfo, LogConfig};
use skep_model::shim_protocol::SyslogFormat;
use skep_model::{Error, Result};
use std::collections::BTreeMap;

/// Syslog facility names, indexed by facility number.
const FACILITIES: [&str; 24] = [
    "kern", "user", "mail", "daemon", "auth", "syslog", "lpr", "news", "uucp", "cron", "authpriv", "ftp", "", "", "",
    "", "local0", "local1", "local2", "local3", "local4", "local5", "local6", "local7",
];
const FACILITY_DEFAULT: u8 = 3;
/// Length of a short container or image ID.
const SHORT_ID_LENGTH: usize = 12;

pub(super) fn log_option_value<'c>(config: &'c LogConfig, key: &str) -> &'c str {
    config.options.get(key).map(String::as_str).unwrap_or_default()
}

/// Returns the labels and environment variables that the log options select by name or regex.
pub(super) fn labels_and_env_to_log(info: &ContainerInfo) -> BTreeMap<String, String> {
    let options = &info.host.log_config;
    let wanted = |list: &str, regex: &str| {
        let names: Vec<String> =
            log_option_value(options, list).split(',').map(|name| name.trim().to_owned()).collect();
        let pattern = parse_regex(log_option_value(options, regex)).ok().flatten();
        move |name: &str| {
            names.iter().any(|known| known == name) || pattern.as_ref().is_some_and(|pattern| pattern.is_match(name))
        }
    };
    let label = wanted("labels", "labels-regex");
    let variable = wanted("env", "env-regex");
    let labels = info.config.labels.iter().map(|(name, value)| (name.as_str(), value.as_str()));
    let variables = info.config.env.iter().filter_map(|line| line.split_once('='));
    let all = labels.filter(|(name, _)| label(name)).chain(variables.filter(|(name, _)| variable(name)));
    all.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

pub(super) fn parse_regex(text: &str) -> Result<Option<Regex>> {
    if text.is_empty() {
        return Ok(None);
    }
    let bad = |_| Error::invalid(format!("log option with an invalid pattern: {text}"));
    Regex::new(text).map(Some).map_err(bad)
}

/// Renders a log tag template such as `{{.Name}}/{{.ID}}`. An empty template yields the short ID.
pub(super) fn render_log_tag(template: &str, info: &ContainerInfo) -> Result<String> {
    if template.is_empty() {
        return Ok(short_id(info));
    }
    let image_id = info.image_id.trim_start_matches("sha256:");
    let mut tag = template.to_owned();
    for (name, value) in [
        ("ID", short_id(info)),
        ("FullID", info.id.0.clone()),
        ("Name", info.name.trim_start_matches('/').to_owned()),
        ("ImageID", image_id.chars().take(SHORT_ID_LENGTH).collect()),
        ("ImageFullID", image_id.to_owned()),
        ("ImageName", info.config.image.clone()),
        ("DaemonName", "skep".to_owned()),
    ] {
        tag = tag.replace(&format!("{{{{.{name}}}}}"), &value);
    }
    if tag.contains("{{") {
        return Err(Error::invalid(format!(
            "log opt tag \"{template}\": only the fields ID, FullID, Name, ImageID, ImageFullID, ImageName and DaemonName are known"
        )));
    }
    Ok(tag)
}

pub(super) fn short_id(info: &ContainerInfo) -> String {
    info.id.0.chars().take(SHORT_ID_LENGTH).collect()
}

pub(super) fn parse_syslog_facility(name: &str) -> Result<u8> {
    if name.is_empty() {
        return Ok(FACILITY_DEFAULT);
    }
    let by_name = FACILITIES.iter().position(|known| *known == name).and_then(|number| u8::try_from(number).ok());
    let number = by_name.or_else(|| name.parse().ok().filter(|number| usize::from(*number) < FACILITIES.len()));
    number.ok_or_else(|| Error::invalid("invalid syslog facility"))
}

/// Splits a syslog address into its protocol and the rest.
pub(super) fn split_syslog_address(given: &str) -> Result<(&str, &str)> {
    match given.split_once("://") {
        None if given.is_empty() => Ok(("unix", "")),
        Some((kind @ ("udp" | "unixgram" | "unix" | "tcp" | "tcp+tls"), rest)) => Ok((kind, rest)),
        _ => Err(Error::invalid(format!("syslog-address should be in form proto://address, got {given}"))),
    }
}

pub(super) fn parse_syslog_format(name: &str, is_local: bool) -> Result<SyslogFormat> {
    match (name, is_local) {
        ("", true) => Ok(SyslogFormat::Local),
        ("" | "rfc3164", _) => Ok(SyslogFormat::Rfc3164),
        ("rfc5424" | "rfc5424micro", _) => Ok(SyslogFormat::Rfc5424),
        _ => Err(Error::invalid("Invalid syslog format")),
    }
}
