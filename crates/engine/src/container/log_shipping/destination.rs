//! Reads the address and format of a log service from a container's options.

use super::encode::{GelfCompression, LogWireFormat};
use crate::container::log_options::{
    labels_and_env_to_log, log_option_value, parse_syslog_facility, parse_syslog_format, render_log_tag,
    split_syslog_address,
};
use serde_json::{Map, Value};
use skep_model::container::{ContainerInfo, LogConfig};
use skep_model::{Error, Result};
use skep_tls::{ServerTrustPolicy, TlsIdentity};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio_rustls::TlsConnector;

const SYSLOG_PORT: u16 = 514;
const SYSLOG_TLS_PORT: u16 = 6514;
const GELF_PORT: u16 = 12201;
const FLUENTD_PORT: u16 = 24224;

pub(crate) struct LogDestination {
    pub(super) target: LogServerAddress,
    pub(super) format: LogWireFormat,
}

pub(super) enum LogServerAddress {
    Unix(PathBuf),
    /// A TCP address, as `host:port`.
    Tcp(String),
    Tls(String, TlsConnector),
    Udp(String),
}

impl fmt::Display for LogServerAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unix(path) => write!(f, "{}", path.display()),
            Self::Tcp(address) | Self::Tls(address, _) | Self::Udp(address) => f.write_str(address),
        }
    }
}

impl LogDestination {
    /// Returns the external log server to which the engine must send a container's log. Returns `None` if the log
    /// driver uses no server, or if the container's supervisor process (its shim) sends the lines itself as datagrams.
    ///
    /// # Errors
    /// An option is invalid, or a certificate cannot be read.
    pub(crate) fn for_container(info: &ContainerInfo) -> Result<Option<Self>> {
        let config = &info.host.log_config;
        match config.driver.as_str() {
            "syslog" => syslog_destination(info),
            "gelf" => gelf_destination(info).map(Some),
            "fluentd" => fluentd_destination(info).map(Some),
            _ => Ok(None),
        }
    }
}

fn hostname() -> String {
    nix::unistd::gethostname().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default()
}

fn syslog_destination(info: &ContainerInfo) -> Result<Option<LogDestination>> {
    let config = &info.host.log_config;
    let (kind, address) = split_syslog_address(log_option_value(config, "syslog-address"))?;
    let target = match kind {
        "tcp" => LogServerAddress::Tcp(with_default_port(address, SYSLOG_PORT)),
        "tcp+tls" => LogServerAddress::Tls(with_default_port(address, SYSLOG_TLS_PORT), syslog_tls_connector(config)?),
        _ => return Ok(None),
    };
    let format = parse_syslog_format(log_option_value(config, "syslog-format"), false)?;
    let format = LogWireFormat::Syslog {
        format,
        facility: parse_syslog_facility(log_option_value(config, "syslog-facility"))?,
        hostname: hostname(),
        tag: render_log_tag(log_option_value(config, "tag"), info)?,
        // RFC 5425 requires octet counting over TLS.
        counts_bytes: kind == "tcp+tls" && format == skep_model::shim_protocol::SyslogFormat::Rfc5424,
    };
    Ok(Some(LogDestination { target, format }))
}

fn syslog_tls_connector(config: &LogConfig) -> Result<TlsConnector> {
    let file = |name: &str| Some(log_option_value(config, name)).filter(|path| !path.is_empty()).map(Path::new);
    let trust = match file("syslog-tls-ca-cert") {
        _ if log_option_value(config, "syslog-tls-skip-verify") == "true" => ServerTrustPolicy::AnyServer,
        Some(path) => ServerTrustPolicy::These(skep_tls::read_pem_certificates(path)?),
        None => ServerTrustPolicy::SystemAnd(Vec::new()),
    };
    let own = match (file("syslog-tls-cert"), file("syslog-tls-key")) {
        (Some(certificate), Some(key)) => Some(TlsIdentity::from_pem_files(certificate, key)?),
        _ => None,
    };
    Ok(Arc::new(skep_tls::build_client_config(trust, own)?).into())
}

fn gelf_destination(info: &ContainerInfo) -> Result<LogDestination> {
    let config = &info.host.log_config;
    let given = log_option_value(config, "gelf-address");
    let target = match given.split_once("://") {
        Some(("udp", address)) => LogServerAddress::Udp(with_default_port(address, GELF_PORT)),
        Some(("tcp", address)) => LogServerAddress::Tcp(with_default_port(address, GELF_PORT)),
        _ if given.is_empty() => return Err(Error::invalid("gelf-address is a required parameter")),
        _ => {
            return Err(Error::invalid(format!("gelf-address should be in form proto://address, got {given}")));
        }
    };
    let compression = match log_option_value(config, "gelf-compression-type") {
        _ if matches!(target, LogServerAddress::Tcp(_)) => GelfCompression::None,
        "" | "gzip" => GelfCompression::Gzip,
        "zlib" => GelfCompression::Zlib,
        "none" => GelfCompression::None,
        other => return Err(Error::invalid(format!("gelf: invalid compression type: {other}"))),
    };
    let image_id = info.image_id.as_str();
    let command = std::iter::once(&info.path).chain(&info.args).cloned().collect::<Vec<_>>().join(" ");
    let mut fields: Map<String, Value> = [
        ("version", "1.1".to_owned()),
        ("host", hostname()),
        ("_container_id", info.id.0.clone()),
        ("_container_name", info.name.clone()),
        ("_image_id", image_id.to_owned()),
        ("_image_name", info.config.image.clone()),
        ("_command", command),
        ("_tag", render_log_tag(log_option_value(config, "tag"), info)?),
        ("_created", info.created.to_rfc3339()),
    ]
    .into_iter()
    .map(|(name, value)| (name.to_owned(), value.into()))
    .collect();
    fields.extend(labels_and_env_to_log(info).into_iter().map(|(name, value)| (format!("_{name}"), value.into())));
    Ok(LogDestination { target, format: LogWireFormat::Gelf { fields, compression } })
}

fn fluentd_destination(info: &ContainerInfo) -> Result<LogDestination> {
    let config = &info.host.log_config;
    let given = log_option_value(config, "fluentd-address");
    let target = match given.split_once("://") {
        None => LogServerAddress::Tcp(with_default_port(given, FLUENTD_PORT)),
        Some(("tcp", address)) => LogServerAddress::Tcp(with_default_port(address, FLUENTD_PORT)),
        Some(("unix", path)) => LogServerAddress::Unix(path.into()),
        Some(("tls", address)) => {
            let tls = skep_tls::build_client_config(ServerTrustPolicy::SystemAnd(Vec::new()), None)?;
            LogServerAddress::Tls(with_default_port(address, FLUENTD_PORT), Arc::new(tls).into())
        }
        Some((scheme, _)) => return Err(Error::invalid(format!("unsupported scheme in fluentd-address: {scheme}"))),
    };
    let own = [
        ("container_id", info.id.0.clone()),
        // Docker prefixes container names with a slash.
        ("container_name", format!("/{}", info.name.trim_start_matches('/'))),
    ];
    let own = own.into_iter().map(|(name, value)| (name.to_owned(), value));
    let is = |name: &str| log_option_value(config, name) == "true";
    let format = LogWireFormat::Fluentd {
        tag: render_log_tag(log_option_value(config, "tag"), info)?,
        fields: labels_and_env_to_log(info).into_iter().chain(own).collect(),
        has_nanoseconds: is("fluentd-sub-second-precision"),
        wants_ack: is("fluentd-request-ack"),
    };
    Ok(LogDestination { target, format })
}

/// Adds the default port to an address that lacks one. An empty host becomes `localhost`.
fn with_default_port(address: &str, usual: u16) -> String {
    let (host, port) = match address.rsplit_once(':') {
        Some((host, port)) if port.parse::<u16>().is_ok() && (!host.contains(':') || host.ends_with(']')) => {
            (host, port.to_owned())
        }
        _ => (address, usual.to_string()),
    };
    format!("{}:{port}", if host.is_empty() { "localhost" } else { host })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_may_leave_out_its_parts() {
        for (given, expect) in [
            ("", "localhost:1"),
            (":5", "localhost:5"),
            ("h1", "h1:1"),
            ("h1:5", "h1:5"),
            ("[fd00::1]", "[fd00::1]:1"),
            ("[fd00::1]:5", "[fd00::1]:5"),
        ] {
            assert_eq!(with_default_port(given, 1), expect);
        }
    }
}
