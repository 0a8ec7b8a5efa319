//! Reads the address and format of a log service from a container's options.

use super::encode::{Compression, Format};
use crate::container::log_options::{
    option, parse_facility, render_tag, selected_attributes, split_address, syslog_format,
};
use serde_json::{Map, Value};
use skep_model::container::{ContainerInfo, LogConfig};
use skep_model::{Error, Result};
use skep_tls::{TlsIdentity, Trust};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio_rustls::TlsConnector;

const SYSLOG_PORT: u16 = 514;
const SYSLOG_TLS_PORT: u16 = 6514;
const GELF_PORT: u16 = 12201;
const FLUENTD_PORT: u16 = 24224;

pub(crate) struct LogService {
    pub(super) target: Address,
    pub(super) format: Format,
}

pub(super) enum Address {
    Unix(PathBuf),
    /// A TCP address, as `host:port`.
    Tcp(String),
    Tls(String, TlsConnector),
    Udp(String),
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unix(path) => write!(f, "{}", path.display()),
            Self::Tcp(address) | Self::Tls(address, _) | Self::Udp(address) => f.write_str(address),
        }
    }
}

impl LogService {
    /// Returns the external log server to which the engine must send a container's log. Returns `None` if the log
    /// driver uses no server, or if the container's shim sends the lines itself as datagrams.
    ///
    /// # Errors
    /// An option is invalid, or a certificate cannot be read.
    pub(crate) fn of(info: &ContainerInfo) -> Result<Option<Self>> {
        let config = &info.host.log_config;
        match config.driver.as_str() {
            "syslog" => syslog_service(info),
            "gelf" => gelf_service(info).map(Some),
            "fluentd" => fluentd_service(info).map(Some),
            _ => Ok(None),
        }
    }
}

fn hostname() -> String {
    nix::unistd::gethostname().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default()
}

fn syslog_service(info: &ContainerInfo) -> Result<Option<LogService>> {
    let config = &info.host.log_config;
    let (kind, address) = split_address(option(config, "syslog-address"))?;
    let target = match kind {
        "tcp" => Address::Tcp(with_port(address, SYSLOG_PORT)),
        "tcp+tls" => Address::Tls(with_port(address, SYSLOG_TLS_PORT), syslog_tls(config)?),
        _ => return Ok(None),
    };
    let format = syslog_format(option(config, "syslog-format"), false)?;
    let format = Format::Syslog {
        format,
        facility: parse_facility(option(config, "syslog-facility"))?,
        hostname: hostname(),
        tag: render_tag(option(config, "tag"), info)?,
        // RFC 5425 requires octet counting over TLS.
        counts_bytes: kind == "tcp+tls" && format == skep_model::shim::SyslogFormat::Rfc5424,
    };
    Ok(Some(LogService { target, format }))
}

fn syslog_tls(config: &LogConfig) -> Result<TlsConnector> {
    let file = |name: &str| Some(option(config, name)).filter(|path| !path.is_empty()).map(Path::new);
    let trust = match file("syslog-tls-ca-cert") {
        _ if option(config, "syslog-tls-skip-verify") == "true" => Trust::AnyServer,
        Some(path) => Trust::These(skep_tls::certificates(path)?),
        None => Trust::SystemAnd(Vec::new()),
    };
    let own = match (file("syslog-tls-cert"), file("syslog-tls-key")) {
        (Some(certificate), Some(key)) => Some(TlsIdentity::read(certificate, key)?),
        _ => None,
    };
    Ok(Arc::new(skep_tls::client(trust, own)?).into())
}

fn gelf_service(info: &ContainerInfo) -> Result<LogService> {
    let config = &info.host.log_config;
    let given = option(config, "gelf-address");
    let target = match given.split_once("://") {
        Some(("udp", address)) => Address::Udp(with_port(address, GELF_PORT)),
        Some(("tcp", address)) => Address::Tcp(with_port(address, GELF_PORT)),
        _ if given.is_empty() => return Err(Error::invalid("gelf-address is a required parameter")),
        _ => {
            return Err(Error::invalid(format!("gelf-address should be in form proto://address, got {given}")));
        }
    };
    let compression = match option(config, "gelf-compression-type") {
        _ if matches!(target, Address::Tcp(_)) => Compression::None,
        "" | "gzip" => Compression::Gzip,
        "zlib" => Compression::Zlib,
        "none" => Compression::None,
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
        ("_tag", render_tag(option(config, "tag"), info)?),
        ("_created", info.created.to_rfc3339()),
    ]
    .into_iter()
    .map(|(name, value)| (name.to_owned(), value.into()))
    .collect();
    fields.extend(selected_attributes(info).into_iter().map(|(name, value)| (format!("_{name}"), value.into())));
    Ok(LogService { target, format: Format::Gelf { fields, compression } })
}

fn fluentd_service(info: &ContainerInfo) -> Result<LogService> {
    let config = &info.host.log_config;
    let given = option(config, "fluentd-address");
    let target = match given.split_once("://") {
        None => Address::Tcp(with_port(given, FLUENTD_PORT)),
        Some(("tcp", address)) => Address::Tcp(with_port(address, FLUENTD_PORT)),
        Some(("unix", path)) => Address::Unix(path.into()),
        Some(("tls", address)) => {
            let tls = skep_tls::client(Trust::SystemAnd(Vec::new()), None)?;
            Address::Tls(with_port(address, FLUENTD_PORT), Arc::new(tls).into())
        }
        Some((scheme, _)) => return Err(Error::invalid(format!("unsupported scheme in fluentd-address: {scheme}"))),
    };
    let own = [
        ("container_id", info.id.0.clone()),
        // Docker prefixes container names with a slash.
        ("container_name", format!("/{}", info.name.trim_start_matches('/'))),
    ];
    let own = own.into_iter().map(|(name, value)| (name.to_owned(), value));
    let is = |name: &str| option(config, name) == "true";
    let format = Format::Fluentd {
        tag: render_tag(option(config, "tag"), info)?,
        fields: selected_attributes(info).into_iter().chain(own).collect(),
        has_nanoseconds: is("fluentd-sub-second-precision"),
        wants_ack: is("fluentd-request-ack"),
    };
    Ok(LogService { target, format })
}

/// Adds the default port to an address that lacks one. An empty host becomes `localhost`.
fn with_port(address: &str, usual: u16) -> String {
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
            assert_eq!(with_port(given, 1), expect);
        }
    }
}
