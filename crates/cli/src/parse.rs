//! Parsers for flag values with their own syntax: sizes, durations, ports and mounts.

mod constraint;
mod key_value;
mod mount;
mod namespaces_and_dns;
mod path;

pub(crate) use constraint::validate_placement_constraint;
pub(crate) use key_value::{collect_env_vars, merge_file_and_flag_values, parse_key_values, parse_labels};
pub(crate) use mount::parse_mount_flag;
pub(crate) use namespaces_and_dns::{check_namespace_modes, validate_search_domains};
pub(crate) use path::resolve_mount_source;

use anyhow::{Context, Result, anyhow, bail};
use serde_json::{Value, json};
use skep_api_types::container::Ulimit;
use skep_api_types::host_config::{ContainerRestartPolicy, DeviceMapping, DeviceRequest, ThrottleDevice};
use skep_api_types::service::PortConfig;
use skep_units::{duration, size};
use std::collections::BTreeMap;

/// Parses each value of a repeatable flag.
pub(crate) fn parse_each<T>(given: &[String], parse: fn(&str) -> Result<T>) -> Result<Vec<T>> {
    given.iter().map(|text| parse(text)).collect()
}

/// Parses a size such as `64m`, `1.5g` or `512` into bytes, with binary units as in Docker.
///
/// # Errors
/// The text is not a valid size.
pub fn parse_byte_size(text: &str) -> Result<i64> {
    size::parse(text).ok_or_else(|| anyhow!("invalid size: '{text}'"))
}

/// Parses a memory plus swap limit: a size, or `-1` for unlimited.
pub(crate) fn parse_swap_limit(text: &str) -> Result<i64> {
    if text.trim() == "-1" { Ok(-1) } else { parse_byte_size(text) }
}

/// Parses a Go duration such as `1h2m3.5s` or `100ms` into nanoseconds.
pub(crate) fn parse_duration_ns(text: &str) -> Result<i64> {
    duration::parse_ns(text).ok_or_else(|| anyhow!("time: invalid duration \"{text}\""))
}

/// The floating-point rounding error that is tolerated when a CPU count is converted to billionths of a CPU.
const NANO_CPUS_ERROR_MAX: f64 = 1e-3;

/// Parses a CPU count such as `0.5` or `1/2` into billionths of a CPU.
pub(crate) fn parse_nano_cpus(text: &str) -> Result<i64> {
    let bad = || anyhow!("failed to parse {text} as a rational number");
    let (above, below) = text.split_once('/').unwrap_or((text, "1"));
    let cpus = above.parse::<f64>().map_err(|_| bad())? / below.parse::<f64>().map_err(|_| bad())?;
    if !cpus.is_finite() {
        return Err(bad());
    }
    let nano = cpus * 1e9;
    // Do not round: a tiny value would become zero, which means unlimited.
    if (nano - nano.round()).abs() > NANO_CPUS_ERROR_MAX {
        bail!("{text}: value is too precise");
    }
    Ok(nano.round() as i64)
}

/// Parses an `--add-host` value: `NAME:ADDRESS` or `NAME=ADDRESS`.
pub(crate) fn parse_extra_host(text: &str) -> Result<(&str, &str)> {
    let separator = if text.contains('=') { '=' } else { ':' };
    let (name, address) = text
        .split_once(separator)
        .filter(|(name, _)| !name.is_empty())
        .ok_or_else(|| anyhow!("bad format for add-host: \"{text}\""))?;
    let bare = address.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(address);
    if bare != "host-gateway" && bare.parse::<std::net::IpAddr>().is_err() {
        bail!("invalid IP address in add-host: \"{address}\"");
    }
    Ok((name, bare))
}

/// Parses `--sysctl NAME=VALUE` flags. The daemon validates the names.
pub(crate) fn parse_sysctls(given: &[String]) -> Result<BTreeMap<String, String>> {
    if let Some(bad) = given.iter().find(|text| !text.contains('=')) {
        bail!("sysctl '{bad}' is not allowed: give NAME=VALUE");
    }
    Ok(parse_key_values(given))
}

/// Checks that a MAC address is empty or six hexadecimal bytes separated by colons or dashes.
pub(crate) fn validate_mac_address(text: &str) -> Result<()> {
    let bytes: Vec<&str> = text.split([':', '-']).collect();
    let is_byte = |byte: &&str| byte.len() == 2 && byte.chars().all(|c| c.is_ascii_hexdigit());
    if text.is_empty() || (bytes.len() == 6 && bytes.iter().all(is_byte)) {
        return Ok(());
    }
    bail!("{text} is not a valid mac address")
}

/// One port mapping from the `-p` flag of `run`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct PortMapping {
    pub(crate) host_ip: String,
    /// The host port, or empty to let the daemon choose. It can be a range if the container side is a single port.
    pub(crate) host_port: String,
    /// The container port and protocol, such as `80/tcp`.
    pub(crate) container: String,
}

/// Parses `[[ip:]host:]container[/protocol]`, expanding port ranges.
pub(crate) fn parse_port_mappings(text: &str) -> Result<Vec<PortMapping>> {
    if text.contains('=') {
        return parse_long_port_syntax(text);
    }
    let bad = || {
        anyhow!("invalid publish opts format (should be name=value but got '{text}')")
            .context(format!("Invalid containerPort: {text}"))
    };
    let (ports, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let (head, container) = ports.rsplit_once(':').unwrap_or(("", ports));
    let (host_ip, host) = match head.rsplit_once(':') {
        Some((ip, host)) => (ip.trim_start_matches('[').trim_end_matches(']'), host),
        None if head.contains('.') => (head, ""),
        None => ("", head),
    };
    let (first, last) = parse_port_range(container).with_context(|| format!("Invalid containerPort: {container}"))?;
    let host_range = if host.is_empty() {
        None
    } else {
        Some(parse_port_range(host).with_context(|| format!("Invalid hostPort: {host}"))?)
    };
    if let Some((from, to)) = host_range
        && to - from != last - first
        && first != last
    {
        bail!("invalid ranges specified for container and host Ports: {container} and {host}");
    }
    if !matches!(protocol.to_ascii_lowercase().as_str(), "tcp" | "udp" | "sctp") {
        return Err(bad().context(format!("Invalid proto: {protocol}")));
    }
    let entry = |offset: u16| PortMapping {
        host_ip: host_ip.to_owned(),
        host_port: match host_range {
            None => String::new(),
            Some((from, to)) if first == last && from != to => format!("{from}-{to}"),
            Some((from, _)) => (from + offset).to_string(),
        },
        container: format!("{}/{}", first + offset, protocol.to_ascii_lowercase()),
    };
    Ok((0..=last - first).map(entry).collect())
}

/// Parses the long form that services use, such as `published=8080,target=80`.
fn parse_long_port_syntax(text: &str) -> Result<Vec<PortMapping>> {
    let port = |port: &PortConfig| PortMapping {
        host_ip: String::new(),
        host_port: if port.published_port == 0 { String::new() } else { port.published_port.to_string() },
        container: format!("{}/{}", port.target_port, port.protocol),
    };
    Ok(parse_service_ports(text)?.iter().map(port).collect())
}

fn parse_port_range(text: &str) -> Result<(u16, u16)> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let port = |text: &str| text.parse::<u16>().map_err(|_| anyhow!("{text} is not a port"));
    let first = port(first)?;
    let last = port(last)?;
    if last < first {
        bail!("{text} runs backwards");
    }
    Ok((first, last))
}

/// Parses a `-p` value of `service create`, in short or long form, into `PortConfig` objects.
pub(crate) fn parse_service_ports(text: &str) -> Result<Vec<PortConfig>> {
    if !text.contains('=') {
        let list = parse_port_mappings(text)?;
        if list.iter().any(|p| !p.host_ip.is_empty()) {
            bail!("hostip is not supported");
        }
        let mut ports = Vec::new();
        for p in list {
            let (port, protocol) = p.container.split_once('/').context("publish always gives a protocol")?;
            let target: u16 = port.parse()?;
            // A range of published ports may map to one target port.
            let (first, last) = if p.host_port.is_empty() { (0, 0) } else { parse_port_range(&p.host_port)? };
            ports.extend((first..=last).map(|published| port_config(protocol, target, published, "ingress")));
        }
        return Ok(ports);
    }
    let mut target = None;
    let mut published = 0_u16;
    let mut protocol = "tcp".to_owned();
    let mut mode = "ingress".to_owned();
    for (key, value) in split_key_value_fields(text)? {
        match key.as_str() {
            "target" => target = Some(value.parse::<u16>().map_err(|_| anyhow!("invalid target port ({value})"))?),
            "published" => published = value.parse().map_err(|_| anyhow!("invalid published port ({value})"))?,
            "protocol" if matches!(value.as_str(), "tcp" | "udp" | "sctp") => protocol = value,
            "mode"
                if matches!(value.as_str(), "ingress" | "host" | PortConfig::LOOPBACK | PortConfig::HOST_LOOPBACK) =>
            {
                mode = value
            }
            "protocol" => bail!("invalid protocol value {value}"),
            "mode" => bail!("invalid publish mode value ({value}): must be either 'ingress' or 'host'"),
            _ => bail!("invalid field key {key}"),
        }
    }
    let target = target.ok_or_else(|| anyhow!("missing mandatory field \"target\""))?;
    Ok(vec![port_config(&protocol, target, published, &mode)])
}

fn port_config(protocol: &str, target: u16, published: u16, mode: &str) -> PortConfig {
    PortConfig {
        name: String::new(),
        protocol: protocol.into(),
        target_port: target.into(),
        published_port: published.into(),
        publish_mode: mode.into(),
    }
}

/// Splits `a=b,c,d=e` into key-value pairs. Values that contain commas must be quoted.
pub(crate) fn split_key_value_fields(text: &str) -> Result<Vec<(String, String)>> {
    let mut found = Vec::new();
    let mut field = String::new();
    let mut quoted = false;
    for c in text.chars().chain(std::iter::once(',')) {
        match c {
            '"' => quoted = !quoted,
            ',' if !quoted => {
                let (key, value) = field.split_once('=').unwrap_or((&field, ""));
                if key.trim().is_empty() {
                    bail!("invalid argument \"{text}\": an empty field");
                }
                found.push((key.trim().to_ascii_lowercase(), value.to_owned()));
                field.clear();
            }
            _ => field.push(c),
        }
    }
    if quoted {
        bail!("invalid argument \"{text}\": a quote is not closed");
    }
    Ok(found)
}

/// Parses a boolean with the spellings that Go, and thus Docker, accepts.
pub(crate) fn parse_go_bool(text: &str) -> Result<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => bail!("{text:?} is neither true nor false"),
    }
}

/// Parses `nofile=1024:2048` into a `Ulimit` object.
///
/// # Errors
/// The text has another format.
pub fn parse_ulimit(text: &str) -> Result<Ulimit> {
    let (name, values) = text.split_once('=').ok_or_else(|| anyhow!("invalid ulimit argument: {text}"))?;
    let (soft, hard) = values.split_once(':').unwrap_or((values, values));
    let number = |text: &str| text.parse::<i64>().map_err(|_| anyhow!("invalid ulimit argument: {text}"));
    Ok(Ulimit { name: name.into(), soft: number(soft)?, hard: number(hard)? })
}

/// Parses `/dev/a[:/dev/b[:rwm]]` into a `DeviceMapping` object.
pub(crate) fn parse_device_mapping(text: &str) -> DeviceMapping {
    let mut parts = text.split(':');
    let host = parts.next().unwrap_or_default();
    let second = parts.next();
    let (inside, permissions) = match (second, parts.next()) {
        (Some(inside), Some(permissions)) => (inside, permissions),
        (Some(word), None) if word.starts_with('/') => (word, "rwm"),
        (Some(permissions), None) => (host, permissions),
        (None, _) => (host, "rwm"),
    };
    DeviceMapping {
        path_on_host: host.into(),
        path_in_container: inside.into(),
        cgroup_permissions: permissions.into(),
    }
}

/// Parses `/dev/sda:1mb` into a `ThrottleDevice` object.
pub(crate) fn parse_device_rate(text: &str) -> Result<ThrottleDevice> {
    let bad = || anyhow!("bad format for path {text:?}: use /dev/NAME:RATE");
    let (path, rate) = text.rsplit_once(':').filter(|(path, _)| path.starts_with("/dev/")).ok_or_else(bad)?;
    Ok(ThrottleDevice { path: path.into(), rate: parse_byte_size(rate).map_err(|_| bad())?.try_into()? })
}

/// Parses `/dev/sda:200` into a `WeightDevice` object.
pub(crate) fn parse_device_weight(text: &str) -> Result<Value> {
    let bad = || anyhow!("bad format for path {text:?}: use /dev/NAME:WEIGHT with a weight from 10 to 1000");
    let (path, weight) = text.rsplit_once(':').filter(|(path, _)| path.starts_with("/dev/")).ok_or_else(bad)?;
    let weight = weight.parse::<u16>().ok().filter(|weight| *weight == 0 || (10..=1000).contains(weight));
    Ok(json!({"Path": path, "Weight": weight.ok_or_else(bad)?}))
}

/// Parses a `--gpus` value (`all`, `2`, `device=0,1` or `count=2,driver=nvidia`) into a `DeviceRequest` object.
pub(crate) fn parse_gpu_request(text: &str) -> Result<DeviceRequest> {
    let mut request = DeviceRequest::gpus(0);
    let count = |text: &str| match text {
        "all" => Ok(-1),
        text => text.parse::<i64>().map_err(|_| anyhow!("invalid value {text:?} for --gpus")),
    };
    if let Some((_, ids)) = text.split_once("device=") {
        request.device_ids = Some(ids.trim_matches('"').split(',').map(str::to_owned).collect());
        return Ok(request);
    }
    for field in text.split(',') {
        match field.split_once('=') {
            None => request.count = count(field)?,
            Some(("count", value)) => request.count = count(value)?,
            Some(("driver", value)) => request.driver = value.into(),
            Some((name, _)) => bail!("unexpected key '{name}' in --gpus {text}"),
        }
    }
    Ok(request)
}

/// Parses a restart policy: `no`, `always`, `unless-stopped` or `on-failure[:N]`.
pub(crate) fn parse_restart_policy(text: &str) -> Result<ContainerRestartPolicy> {
    let (name, count) = text.split_once(':').unwrap_or((text, "0"));
    let count: u32 = count.parse().map_err(|_| anyhow!("maximum retry count must be an integer"))?;
    if count > 0 && name != "on-failure" {
        bail!("invalid restart policy: maximum retry count cannot be used with restart policy '{name}'");
    }
    Ok(ContainerRestartPolicy {
        name: if name.is_empty() { "no" } else { name }.into(),
        maximum_retry_count: count.into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_checked_before_they_are_sent() {
        assert_eq!((parse_nano_cpus("1/2").unwrap(), parse_nano_cpus("0.5").unwrap()), (500_000_000, 500_000_000));
        assert!(["1/0", "x", "1/3", "0.0000000001"].iter().all(|text| parse_nano_cpus(text).is_err()));
        assert_eq!(parse_nano_cpus("0.7").unwrap(), 700_000_000);
        assert_eq!(parse_extra_host("db:10.0.0.1").unwrap(), ("db", "10.0.0.1"));
        assert_eq!(parse_extra_host("db=[::1]").unwrap(), ("db", "::1"));
        assert_eq!(parse_extra_host("db:::1").unwrap(), ("db", "::1"));
        assert!(
            parse_extra_host("db:host-gateway").is_ok()
                && parse_extra_host("db:x").is_err()
                && parse_extra_host("db").is_err()
        );
        assert!(validate_mac_address("02:42:ac:11:00:02").is_ok() && validate_mac_address("x").is_err());
        assert!(parse_sysctls(&["net.ipv4.ip_forward".into()]).is_err());
        assert_eq!(parse_service_ports("8080-8081:80").unwrap().len(), 2);
    }

    #[test]
    fn sizes() {
        for (text, value) in [("64m", 67_108_864), ("1g", 1 << 30), ("512", 512), ("1.5k", 1536), ("2MiB", 2 << 20)] {
            assert_eq!(parse_byte_size(text).unwrap(), value, "{text}");
        }
        assert!(parse_byte_size("lots").is_err() && parse_byte_size("-1").is_err() && parse_byte_size("").is_err());
        assert_eq!(parse_swap_limit("-1").unwrap(), -1);
    }

    #[test]
    fn durations() {
        for (text, value) in [
            ("5s", 5_000_000_000),
            ("100ms", 100_000_000),
            ("1m30s", 90_000_000_000),
            ("1.5h", 5_400_000_000_000),
            ("0", 0),
        ] {
            assert_eq!(parse_duration_ns(text).unwrap(), value, "{text}");
        }
        assert!(parse_duration_ns("5").is_err() && parse_duration_ns("").is_err() && parse_duration_ns("5x").is_err());
    }

    #[test]
    fn ports() {
        let one = |text: &str| {
            parse_port_mappings(text)
                .unwrap()
                .into_iter()
                .map(|p| format!("{}|{}|{}", p.host_ip, p.host_port, p.container))
                .collect::<Vec<_>>()
        };
        assert_eq!(one("8080:80"), ["|8080|80/tcp"]);
        assert_eq!(one("127.0.0.1:53:53/udp"), ["127.0.0.1|53|53/udp"]);
        assert_eq!(one("[::1]:80:80"), ["::1|80|80/tcp"]);
        assert_eq!(one("80"), ["||80/tcp"]);
        assert_eq!(one("127.0.0.1::80"), ["127.0.0.1||80/tcp"]);
        assert_eq!(one("8000-8001:80-81"), ["|8000|80/tcp", "|8001|81/tcp"]);
        assert_eq!(one("8000-8005:80"), ["|8000-8005|80/tcp"]);
        assert_eq!(one("published=8080,target=80,protocol=udp"), ["|8080|80/udp"]);
        for bad in ["x:80", "80:x", "8000-8001:80-82", "80/icmp", "99999"] {
            assert!(parse_port_mappings(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn graphics_cards_and_disk_rates() {
        let all = json!(parse_gpu_request("all").unwrap());
        assert_eq!((&all["Count"], &all["Capabilities"]), (&json!(-1), &json!([["gpu"]])));
        assert_eq!(json!(parse_gpu_request("\"device=0,GPU-1\"").unwrap())["DeviceIDs"], json!(["0", "GPU-1"]));
        assert_eq!(json!(parse_gpu_request("count=2,driver=nvidia").unwrap())["Driver"], "nvidia");
        assert!(parse_gpu_request("some").is_err() && parse_gpu_request("colour=red").is_err());
        assert_eq!(json!(parse_device_rate("/dev/sda:1mb").unwrap()), json!({"Path": "/dev/sda", "Rate": 1 << 20}));
        assert_eq!(parse_device_weight("/dev/sda:200").unwrap(), json!({"Path": "/dev/sda", "Weight": 200}));
        assert!(parse_device_weight("/dev/sda:5").is_err() && parse_device_weight("sda:20").is_err());
        assert!(parse_device_rate("sda:1").is_err() && parse_device_rate("/dev/sda").is_err());
    }

    #[test]
    fn service_ports() {
        let short = parse_service_ports("8080:80").unwrap();
        assert_eq!(short[0].published_port, 8080);
        let long = parse_service_ports("published=8080,target=80,mode=host,protocol=udp").unwrap();
        assert_eq!([&long[0].publish_mode, &long[0].protocol], ["host", "udp"]);
        assert!(parse_service_ports("published=8080").is_err() && parse_service_ports("127.0.0.1:80:80").is_err());
    }

    #[test]
    fn restart_policies() {
        assert_eq!(
            json!(parse_restart_policy("on-failure:3").unwrap()),
            json!({"Name": "on-failure", "MaximumRetryCount": 3})
        );
        assert!(parse_restart_policy("always:3").is_err());
    }
}
