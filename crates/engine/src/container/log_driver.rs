//! Log drivers and their options. Every driver except `none` writes a local file, which `docker logs` reads. Drivers
//! such as syslog also send each line to an external service. The container's shim does that if the service accepts
//! datagrams; otherwise the `log_shipping` module does.

use super::log_options::{
    labels_and_env_to_log, log_option_value, parse_regex, parse_syslog_facility, parse_syslog_format, render_log_tag,
    short_id, split_syslog_address,
};
use super::log_shipping::LogDestination;
use skep_model::container::{ContainerInfo, HostConfig, LogConfig};
use skep_model::shim_protocol::{LogForwardTarget, LogServerAddress};
use skep_model::{Error, Result};
use std::collections::BTreeMap;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};

/// Names of all log drivers.
pub const LOG_DRIVERS: [&str; 7] = ["fluentd", "gelf", "journald", "json-file", "local", "none", "syslog"];
const FILES_DEFAULT: u32 = 1;
/// The default size at which a log file is rotated. It applies to the `local` driver, and to the local log file that is
/// kept with drivers such as syslog.
const ROTATED_BYTES: u64 = 20 * 1024 * 1024;
const ROTATED_FILES: u32 = 5;
const JOURNAL_SOCKET: &str = "/run/systemd/journal/socket";
/// Local syslog sockets; the first that exists is used.
const SYSLOG_SOCKETS: [&str; 3] = ["/dev/log", "/var/run/syslog", "/var/run/log"];
const SYSLOG_PORT: u16 = 514;

/// Validates a log configuration.
///
/// # Errors
/// The driver or one of its options is unknown or invalid.
pub(crate) fn validate_log_config(config: &LogConfig) -> Result<()> {
    if !LOG_DRIVERS.contains(&config.driver.as_str()) {
        return Err(Error::invalid(format!("logger: no log driver named '{}' is registered", config.driver)));
    }
    rotation_limits(config)?;
    parse_regex(log_option_value(config, "labels-regex"))?;
    parse_regex(log_option_value(config, "env-regex"))?;
    if !matches!(log_option_value(config, "mode"), "" | "blocking" | "non-blocking") {
        return Err(Error::invalid(format!(
            "logger: logging mode not supported: {}",
            log_option_value(config, "mode")
        )));
    }
    if config.driver == "syslog" {
        parse_syslog_facility(log_option_value(config, "syslog-facility"))?;
        parse_syslog_format(log_option_value(config, "syslog-format"), true)?;
    }
    render_log_tag(log_option_value(config, "tag"), &ContainerInfo::default())?;
    let host = HostConfig { log_config: config.clone(), ..HostConfig::default() };
    LogDestination::for_container(&ContainerInfo { host, ..ContainerInfo::default() }).map(drop)
}

/// Returns the size at which the log is rotated (0 for never) and the number of files to keep.
///
/// # Errors
/// An option is unknown to the driver or cannot be parsed.
pub(crate) fn rotation_limits(config: &LogConfig) -> Result<(u64, u32)> {
    let (mut size, mut files) =
        if config.driver == "json-file" { (0, FILES_DEFAULT) } else { (ROTATED_BYTES, ROTATED_FILES) };
    let is_file = matches!(config.driver.as_str(), "json-file" | "local");
    for (key, value) in &config.options {
        match key.as_str() {
            "max-size" | "cache-max-size" if value == "-1" => size = 0,
            "max-size" if is_file => size = parse_size(value)?,
            "max-file" if is_file => files = parse_max_files(value)?,
            "cache-max-size" if !is_file => size = parse_size(value)?,
            "cache-max-file" if !is_file => files = parse_max_files(value)?,
            "compress" | "cache-compress" | "cache-disabled" => {}
            "labels" | "labels-regex" | "env" | "env-regex" | "tag" | "mode" | "max-buffer-size" => {}
            key if supported_driver_options(&config.driver).contains(&key) => {}
            other => {
                return Err(Error::invalid(format!("unknown log opt '{other}' for {} log driver", config.driver)));
            }
        }
    }
    Ok((size, files))
}

/// Like [`rotation_limits`], but with `limits_logs` only an explicit `max-size` leaves a log unlimited.
pub(crate) fn effective_rotation_limits(config: &LogConfig, limits_logs: bool) -> Result<(u64, u32)> {
    let (size, files) = rotation_limits(config)?;
    if !limits_logs || config.driver != "json-file" || config.options.contains_key("max-size") {
        return Ok((size, files));
    }
    Ok((ROTATED_BYTES, if config.options.contains_key("max-file") { files } else { ROTATED_FILES }))
}

/// Returns the `--log-opt` keys specific to the syslog, gelf or fluentd driver.
///
/// The keys include Docker's retry options. Regardless of how those are set, an unreachable log server never blocks the
/// container, because missed lines are sent later.
fn supported_driver_options(driver: &str) -> &'static [&'static str] {
    match driver {
        "syslog" => &[
            "syslog-address",
            "syslog-facility",
            "syslog-format",
            "syslog-tls-ca-cert",
            "syslog-tls-cert",
            "syslog-tls-key",
            "syslog-tls-skip-verify",
        ],
        "gelf" => &[
            "gelf-address",
            "gelf-compression-level",
            "gelf-compression-type",
            "gelf-tcp-max-reconnect",
            "gelf-tcp-reconnect-delay",
        ],
        "fluentd" => &[
            "fluentd-address",
            "fluentd-async",
            "fluentd-async-connect",
            "fluentd-async-reconnect-interval",
            "fluentd-buffer-limit",
            "fluentd-max-retries",
            "fluentd-request-ack",
            "fluentd-retry-wait",
            "fluentd-sub-second-precision",
            "fluentd-write-timeout",
        ],
        _ => &[],
    }
}

/// Returns the log service to which the shim forwards lines, if any, after checking that it is reachable.
///
/// # Errors
/// The service is unreachable. The message matches Docker's.
pub(crate) async fn resolve_log_forward_target(info: &ContainerInfo) -> Result<Option<LogForwardTarget>> {
    let config = &info.host.log_config;
    let failed = |why: String| {
        Error::internal(format!("failed to create task for container: failed to initialize logging driver: {why}"))
    };
    let tag = render_log_tag(log_option_value(config, "tag"), info)?;
    match config.driver.as_str() {
        "syslog" | "gelf" | "fluentd"
            if LogDestination::for_container(info).map_err(|error| failed(error.message))?.is_some() =>
        {
            Ok(None)
        }
        "syslog" => {
            let to = parse_syslog_address(log_option_value(config, "syslog-address"))
                .await
                .map_err(|error| failed(error.message))?;
            if let LogServerAddress::Unix(path) = &to {
                check_socket_is_listening(path).map_err(|_| failed("Unix syslog delivery error".into()))?;
            }
            let format = parse_syslog_format(
                log_option_value(config, "syslog-format"),
                matches!(to, LogServerAddress::Unix(_)),
            )?;
            let facility = parse_syslog_facility(log_option_value(config, "syslog-facility"))?;
            let hostname =
                nix::unistd::gethostname().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
            Ok(Some(LogForwardTarget::Syslog { to, format, facility, hostname, tag }))
        }
        "journald" => {
            let socket = PathBuf::from(JOURNAL_SOCKET);
            check_socket_is_listening(&socket).map_err(|_| failed("journald is not enabled on this host".into()))?;
            Ok(Some(LogForwardTarget::Journal { socket, fields: journald_fields(info, tag) }))
        }
        _ => Ok(None),
    }
}

/// Checks that something is listening on a Unix datagram socket.
fn check_socket_is_listening(path: &Path) -> std::io::Result<()> {
    UnixDatagram::unbound()?.connect(path)
}

fn journald_fields(info: &ContainerInfo, tag: String) -> BTreeMap<String, String> {
    let mut fields = BTreeMap::from([
        ("CONTAINER_ID".to_owned(), short_id(info)),
        ("CONTAINER_ID_FULL".to_owned(), info.id.0.clone()),
        ("CONTAINER_NAME".to_owned(), info.name.clone()),
        ("CONTAINER_TAG".to_owned(), tag.clone()),
        ("IMAGE_NAME".to_owned(), info.config.image.clone()),
        ("SYSLOG_IDENTIFIER".to_owned(), tag),
    ]);
    fields.extend(labels_and_env_to_log(info).into_iter().map(|(name, value)| (to_journald_field_name(&name), value)));
    fields
}

/// Returns the attributes of each log line, as `logs --details` shows them.
#[must_use]
pub fn log_line_attributes(info: &ContainerInfo) -> BTreeMap<String, String> {
    let mut details = labels_and_env_to_log(info);
    let template = log_option_value(&info.host.log_config, "tag");
    if let Some(tag) = render_log_tag(template, info).ok().filter(|_| !template.is_empty()) {
        details.insert("tag".into(), tag);
    }
    details
}

/// Converts a name to a journald field name: uppercase letters, digits and underscores, with no leading underscore.
fn to_journald_field_name(name: &str) -> String {
    let letter = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_uppercase() } else { '_' };
    name.chars().map(letter).collect::<String>().trim_start_matches('_').to_owned()
}

async fn parse_syslog_address(given: &str) -> Result<LogServerAddress> {
    let (kind, rest) = split_syslog_address(given)?;
    if kind != "udp" {
        let there = || SYSLOG_SOCKETS.into_iter().find(|path| Path::new(path).exists()).unwrap_or(SYSLOG_SOCKETS[0]);
        return Ok(LogServerAddress::Unix(if rest.is_empty() { there() } else { rest }.into()));
    }
    let with_port = if rest.rsplit(':').next().is_some_and(|port| port.parse::<u16>().is_ok()) {
        rest.to_owned()
    } else {
        format!("{rest}:{SYSLOG_PORT}")
    };
    let found = tokio::net::lookup_host(with_port).await.ok().and_then(|mut all| all.next());
    found.map(LogServerAddress::Udp).ok_or_else(|| Error::invalid(format!("syslog-address {given} cannot be resolved")))
}

fn parse_max_files(text: &str) -> Result<u32> {
    let files = text.parse().ok().filter(|files| *files > 0);
    files.ok_or_else(|| Error::invalid("max-file cannot be less than 1"))
}

/// Parses a size such as `10m`, `1g`, `512k` or `100`.
fn parse_size(text: &str) -> Result<u64> {
    skep_units::size::parse(text)
        .map(i64::unsigned_abs)
        .ok_or_else(|| Error::invalid(format!("invalid size: '{text}'")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(driver: &str, pairs: &[(&str, &str)]) -> LogConfig {
        LogConfig {
            driver: driver.into(),
            options: pairs.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect(),
            unknown: Default::default(),
        }
    }

    #[test]
    fn the_default_limit_gives_way_to_options() {
        let limits = |key: &str, value: &str, limits_logs| {
            let config = LogConfig { options: [(key.into(), value.into())].into(), ..LogConfig::default() };
            effective_rotation_limits(&config, limits_logs).unwrap()
        };
        assert_eq!(limits("tag", "a", false), (0, 1));
        assert_eq!(limits("tag", "a", true), (ROTATED_BYTES, ROTATED_FILES));
        assert_eq!(limits("max-file", "2", true), (ROTATED_BYTES, 2));
        assert_eq!(limits("max-size", "-1", true), (0, 1));
    }

    #[test]
    fn options_parse_or_are_refused() {
        assert_eq!(
            rotation_limits(&config("json-file", &[("max-size", "10m"), ("max-file", "3")])).unwrap(),
            (10 << 20, 3)
        );
        assert_eq!(rotation_limits(&config("json-file", &[])).unwrap(), (0, 1));
        assert_eq!(rotation_limits(&config("syslog", &[("cache-max-file", "2")])).unwrap(), (20 << 20, 2));
        for (driver, key, value) in [
            ("json-file", "max-size", "ten"),
            ("json-file", "nonsense", "1"),
            ("json-file", "syslog-address", "udp://x"),
            ("journald", "max-size", "1m"),
            ("syslog", "syslog-facility", "kitchen"),
            ("syslog", "syslog-format", "rfc1"),
            ("gelf", "tag", "x"),
            ("gelf", "gelf-address", "http://x"),
            ("fluentd", "fluentd-address", "http://x"),
            ("fluentd", "gelf-address", "udp://x"),
            ("syslog", "syslog-address", "nonsense"),
            ("syslog", "tag", "{{.Nonsense}}"),
            ("json-file", "labels-regex", "("),
            ("json-file", "mode", "sometimes"),
            ("splunk", "tag", "x"),
        ] {
            assert!(validate_log_config(&config(driver, &[(key, value)])).is_err(), "{driver} {key}={value}");
        }
        validate_log_config(&config(
            "syslog",
            &[("syslog-facility", "local7"), ("syslog-address", "udp://127.0.0.1:5140")],
        ))
        .unwrap();
    }

    #[test]
    fn lines_go_with_chosen_labels_and_variables() {
        let options =
            [("labels", "team, none"), ("labels-regex", "^com\\."), ("env-regex", "^A"), ("tag", "{{.Name}}")];
        let mut info = ContainerInfo { name: "web".into(), ..ContainerInfo::default() };
        info.host.log_config = config("json-file", &options);
        let labels = [("team", "red"), ("com.x", "1"), ("other", "2")];
        info.config.labels = labels.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        info.config.env = vec!["A1=b=c".into(), "B=1".into()];
        let expect = [("A1", "b=c"), ("com.x", "1"), ("tag", "web"), ("team", "red")];
        assert_eq!(log_line_attributes(&info), expect.map(|(name, value)| (name.to_owned(), value.to_owned())).into());
        info.host.log_config = LogConfig::default();
        assert!(log_line_attributes(&info).is_empty());
    }

    #[tokio::test]
    async fn addresses_and_tags() {
        assert_eq!(
            parse_syslog_address("udp://127.0.0.1").await.unwrap(),
            LogServerAddress::Udp("127.0.0.1:514".parse().unwrap())
        );
        assert_eq!(parse_syslog_address("unixgram:///x").await.unwrap(), LogServerAddress::Unix("/x".into()));
        let mut info = ContainerInfo { name: "web".into(), ..ContainerInfo::default() };
        info.id.0 = "0123456789abcdef".into();
        assert_eq!(render_log_tag("", &info).unwrap(), "0123456789ab");
        assert_eq!(render_log_tag("{{.Name}}/{{.FullID}}", &info).unwrap(), "web/0123456789abcdef");
        assert_eq!(
            (
                parse_syslog_facility("").unwrap(),
                parse_syslog_facility("local0").unwrap(),
                parse_syslog_facility("4").unwrap()
            ),
            (3, 16, 4)
        );
        assert_eq!(to_journald_field_name("_com.x-y"), "COM_X_Y");
    }
}
