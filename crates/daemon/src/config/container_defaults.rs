//! Parses the defaults for containers and networks in dockerd's formats: `name=value` on the command line, JSON in the
//! file.

use crate::options::OptionValues;
use anyhow::{Context, Result, ensure};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use serde::Deserialize;
use skep_engine::container::LOG_DRIVERS;
use skep_engine::{AddressPool, DefaultBridgeConfig, EngineDefaults};
use skep_model::container::{LogConfig, Ulimit};
use skep_model::stored::UnknownFields;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

/// The resource limit names of setrlimit(2), in lower case.
const LIMITS: [&str; 15] = [
    "core",
    "cpu",
    "data",
    "fsize",
    "locks",
    "memlock",
    "msgqueue",
    "nice",
    "nofile",
    "nproc",
    "rss",
    "rtprio",
    "rttime",
    "sigpending",
    "stack",
];
/// The name of the default bridge. Passing this name to `--bridge` is the same as omitting the option.
const BRIDGE: &str = "docker0";

/// Reads the container and network defaults, and adds a warning for each unsupported setting.
pub(super) fn read_defaults(values: &OptionValues, warnings: &mut Vec<String>) -> Result<EngineDefaults> {
    let text = |name: &str| values.get(name).and_then(|given| given.last()).map(String::as_str);
    let list = |name: &str| values.get(name).map(Vec::as_slice).unwrap_or_default();
    let is = |name: &str, usual: bool| text(name).map_or(usual, |value| value == "true");
    let usual = DefaultBridgeConfig::default();
    let number = |name: &str| {
        text(name).map(|text| text.parse::<u32>().with_context(|| format!("invalid {name} \"{text}\""))).transpose()
    };
    let bridge = DefaultBridgeConfig {
        is_wanted: text("bridge") != Some("none"),
        link: text("bridge").filter(|name| !matches!(*name, "" | "none" | BRIDGE)).map(str::to_owned),
        inter_container: is("icc", usual.inter_container),
        masquerade: is("ip-masq", usual.masquerade),
        publish_address: match text("ip") {
            Some(ip) => ip.parse().with_context(|| format!("invalid ip \"{ip}\": not an IP address"))?,
            None => usual.publish_address,
        },
        mtu: number("mtu")?.filter(|mtu| *mtu != 0).unwrap_or(usual.mtu),
        range: parse_subnet("fixed-cidr", text("fixed-cidr"), IpNet::V4(Ipv4Net::default()))?
            .map(|range| range.trunc()),
        ipv6: is("ipv6", usual.ipv6),
        ipv6_address: match parse_subnet("bip6", text("bip6"), IpNet::V6(Ipv6Net::default()))? {
            Some(address) => Some(address),
            None => parse_subnet("fixed-cidr-v6", text("fixed-cidr-v6"), IpNet::V6(Ipv6Net::default()))?,
        },
    };
    let relays_ports = !(is("iptables", true) && is("ip6tables", true));
    if relays_ports {
        warnings.push(
            "--iptables=false does not apply to ports that services publish by the routing mesh: they are open \
             whatever the host's own rules for incoming packets say. Those published with mode=host obey them"
                .into(),
        );
    }
    Ok(EngineDefaults {
        no_new_privileges: is("no-new-privileges", false),
        init: is("init", false),
        shm_size: text("default-shm-size").map(parse_size).transpose()?.unwrap_or(0).unsigned_abs(),
        ulimits: list("default-ulimit").iter().map(|text| parse_default_ulimit(text)).collect::<Result<_>>()?,
        log: parse_log_config(text("log-driver"), list("log-opt"), warnings)?,
        // This depends on the data root.
        limits_logs: false,
        log_history: super::skep_specific_options::parse_log_history(text("log-history"))?,
        cgroupns_mode: parse_enum_option("default-cgroupns-mode", text("default-cgroupns-mode"), &["host", "private"])?,
        ipc_mode: parse_enum_option("default-ipc-mode", text("default-ipc-mode"), &["private", "shareable"])?,
        seccomp_profile: text("seccomp-profile").map(load_seccomp_profile).transpose()?.unwrap_or_default(),
        // The daemon sets this later, because it may have to reserve an ID range.
        users: None,
        host_gateways: list("host-gateway-ip").iter().map(|text| parse_host_gateway(text)).collect::<Result<_>>()?,
        cdi_spec_directories: list("cdi-spec-dir").iter().filter(|text| !text.is_empty()).map(PathBuf::from).collect(),
        address_pools: list("default-address-pool")
            .iter()
            .map(|text| parse_address_pool(text))
            .collect::<Result<_>>()?,
        network_options: parse_network_options(list("default-network-opt"), warnings)?,
        bridge,
        leaves_forwarding: !is("ip-forward", true),
        forwards_all: is("ip-forward-no-drop", false),
        relays_ports,
    })
}

/// Parses a subnet, which must have the same address family as `like`.
fn parse_subnet(option: &str, text: Option<&str>, like: IpNet) -> Result<Option<IpNet>> {
    let family = if like.addr().is_ipv4() { "IPv4" } else { "IPv6" };
    let malformed = |text: &str| format!("invalid {option} \"{text}\": want an {family} subnet");
    let parse = |text: &str| -> Result<IpNet> {
        let subnet: IpNet = text.parse().with_context(|| malformed(text))?;
        ensure!(subnet.addr().is_ipv4() == like.addr().is_ipv4(), malformed(text));
        Ok(subnet)
    };
    text.filter(|text| !text.is_empty()).map(parse).transpose()
}

fn parse_enum_option(option: &str, text: Option<&str>, known: &[&str]) -> Result<String> {
    let text = text.unwrap_or_default();
    ensure!(text.is_empty() || known.contains(&text), "invalid {option} \"{text}\": use {}", known.join(" or "));
    Ok(text.to_owned())
}

fn parse_host_gateway(text: &str) -> Result<IpAddr> {
    text.parse().with_context(|| format!("invalid host-gateway-ip \"{text}\": not an IP address"))
}

/// Loads the default seccomp profile. `text` is `builtin`, `unconfined` or a file path.
fn load_seccomp_profile(text: &str) -> Result<String> {
    match text {
        "" | "builtin" => Ok(String::new()),
        "unconfined" => Ok(text.to_owned()),
        path => {
            let profile = std::fs::read_to_string(path).with_context(|| format!("seccomp-profile {path}"))?;
            serde_json::from_str::<serde::de::IgnoredAny>(&profile)
                .with_context(|| format!("seccomp-profile {path}"))?;
            Ok(profile)
        }
    }
}

fn parse_log_config(driver: Option<&str>, options: &[String], warnings: &mut Vec<String>) -> Result<LogConfig> {
    let usual = LogConfig::default();
    let driver = driver.filter(|driver| !driver.is_empty()).unwrap_or(&usual.driver);
    if !LOG_DRIVERS.contains(&driver) {
        warnings
            .push(format!("--log-driver {driver} is not supported yet and has no effect: {} is used", usual.driver));
        return Ok(usual);
    }
    let options = options.iter().map(|text| parse_key_value(text, "log-opt")).collect::<Result<_>>()?;
    Ok(LogConfig { driver: driver.to_owned(), options, unknown: UnknownFields::NONE })
}

/// Parses default network options of the form `bridge=KEY=VALUE` or `bridge={"KEY": "VALUE"}`.
fn parse_network_options(given: &[String], warnings: &mut Vec<String>) -> Result<BTreeMap<String, String>> {
    let mut options = BTreeMap::new();
    for text in given {
        let (driver, option) = parse_key_value(text, "default-network-opt")?;
        if driver != "bridge" {
            warnings
                .push(format!("--default-network-opt for the driver {driver} is not supported yet and has no effect"));
        } else if option.starts_with('{') {
            let map: BTreeMap<String, String> =
                serde_json::from_str(&option).with_context(|| format!("invalid default-network-opt \"{text}\""))?;
            options.extend(map);
        } else {
            options.extend([parse_key_value(&option, "default-network-opt")?]);
        }
    }
    Ok(options)
}

fn parse_key_value(text: &str, option: &str) -> Result<(String, String)> {
    let (key, value) = text.split_once('=').with_context(|| format!("invalid {option} \"{text}\": want NAME=VALUE"))?;
    Ok((key.to_owned(), value.to_owned()))
}

/// Parses an address pool: `base=10.200.0.0/16,size=24` or `{"base": "10.200.0.0/16", "size": 24}`.
fn parse_address_pool(text: &str) -> Result<AddressPool> {
    #[derive(Deserialize)]
    struct AddressPoolJson {
        base: String,
        size: u8,
    }
    let malformed = || format!("invalid default-address-pool \"{text}\": want base=10.200.0.0/16,size=24");
    let pool = if text.starts_with('{') {
        serde_json::from_str(text).with_context(malformed)?
    } else {
        let parts: BTreeMap<&str, &str> = text.split(',').filter_map(|part| part.split_once('=')).collect();
        let part = |name| parts.get(name).copied().with_context(malformed);
        AddressPoolJson { base: part("base")?.to_owned(), size: part("size")?.parse().with_context(malformed)? }
    };
    let base: IpNet = pool.base.parse().with_context(malformed)?;
    ensure!(
        (base.prefix_len()..=base.max_prefix_len()).contains(&pool.size),
        "invalid default-address-pool \"{text}\": the size of its subnets is a prefix length from {} to {}",
        base.prefix_len(),
        base.max_prefix_len()
    );
    Ok(AddressPool { base: base.trunc(), size: pool.size })
}

/// Parses a ulimit: `nofile=1024:2048` or `nofile={"Name": "nofile", "Soft": 1024, "Hard": 2048}`.
fn parse_default_ulimit(text: &str) -> Result<Ulimit> {
    #[derive(Deserialize)]
    #[serde(rename_all = "PascalCase", default)]
    #[derive(Default)]
    struct UlimitJson {
        soft: i64,
        hard: i64,
    }
    let (name, value) = parse_key_value(text, "default-ulimit")?;
    ensure!(LIMITS.contains(&name.as_str()), "invalid default-ulimit \"{text}\": there is no limit {name}");
    let limit = if value.starts_with('{') {
        serde_json::from_str(&value)?
    } else {
        serde_json::to_value(skep_cli::parse_ulimit(text)?)?
    };
    let UlimitJson { soft, hard } = serde_json::from_value(limit)?;
    ensure!(hard == -1 || (soft != -1 && soft <= hard), "invalid default-ulimit \"{text}\": the soft limit is higher");
    Ok(Ulimit { name, soft, hard, unknown: UnknownFields::NONE })
}

fn parse_size(text: &str) -> anyhow::Result<i64> {
    skep_units::size::parse(text).ok_or_else(|| anyhow::anyhow!("invalid size: '{text}'"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options;

    fn of_file(text: &str) -> Result<(EngineDefaults, Vec<String>)> {
        let mut warnings = Vec::new();
        let defaults = read_defaults(&options::values_from_config_json(text).unwrap(), &mut warnings)?;
        Ok((defaults, warnings))
    }

    fn of_flags(line: &str) -> Result<(EngineDefaults, Vec<String>)> {
        let matches = options::build_clap_command().try_get_matches_from(line.split_whitespace()).unwrap();
        let mut warnings = Vec::new();
        let defaults = read_defaults(&options::values_from_command_line(&matches), &mut warnings)?;
        Ok((defaults, warnings))
    }

    #[test]
    fn file_and_flags_say_the_same() {
        let file = r#"{
            "log-driver": "local", "log-opts": {"max-size": "10m", "max-file": "3"},
            "default-address-pools": [{"base": "10.200.0.0/16", "size": 24}], "mtu": 1450,
            "default-ulimits": {"nofile": {"Name": "nofile", "Hard": 64000, "Soft": 1024}},
            "default-shm-size": "128M", "icc": false, "ip": "127.0.0.1", "init": true, "no-new-privileges": true,
            "ipv6": true, "fixed-cidr": "172.17.8.0/24", "fixed-cidr-v6": "fd00:5::/64",
            "ip-forward": false, "default-cgroupns-mode": "private", "default-ipc-mode": "shareable", "seccomp-profile": "unconfined",
            "host-gateway-ips": ["10.0.0.9"], "cdi-spec-dirs": ["/opt/cdi"],
            "ip-masq": false, "default-network-opts": {"bridge": {"com.docker.network.driver.mtu": "1400"}}
        }"#;
        let line = "--log-driver local --log-opt max-size=10m --log-opt max-file=3 \
                    --default-address-pool base=10.200.0.0/16,size=24 --mtu 1450 --default-ulimit nofile=1024:64000 \
                    --default-shm-size 128M --icc=false --ip 127.0.0.1 --init --no-new-privileges --ip-masq=false \
                    --ipv6 --fixed-cidr 172.17.8.0/24 --fixed-cidr-v6 fd00:5::/64 --ip-forward=false --default-cgroupns-mode private \
                    --default-ipc-mode shareable --seccomp-profile unconfined --host-gateway-ip 10.0.0.9 \
                    --cdi-spec-dir /opt/cdi --default-network-opt bridge=com.docker.network.driver.mtu=1400";
        let (of_file, warnings) = of_file(file).unwrap();
        assert!(warnings.is_empty(), "{warnings:?}");
        assert_eq!(format!("{of_file:?}"), format!("{:?}", of_flags(line).unwrap().0));
        assert_eq!((of_file.shm_size, of_file.bridge.mtu), (128 << 20, 1450));
        assert_eq!(of_file.bridge.publish_address.to_string(), "127.0.0.1");
        assert_eq!((of_file.bridge.ipv6_address, of_file.ipc_mode.as_str()), ("fd00:5::/64".parse().ok(), "shareable"));
        assert!(
            of_file.leaves_forwarding && of_file.no_new_privileges && of_file.init && !of_file.bridge.inter_container
        );
        assert_eq!(of_file.log.options["max-file"], "3");
        assert_eq!(
            of_file.ulimits,
            [Ulimit { name: "nofile".into(), soft: 1024, hard: 64000, unknown: Default::default() }]
        );
    }

    #[test]
    fn defaults_match_dockers() {
        let (defaults, warnings) = of_flags("--bridge docker0 --iptables").unwrap();
        assert!(warnings.is_empty());
        let week = std::time::Duration::from_secs(7 * 24 * 3600);
        let expected = EngineDefaults { log_history: week, ..EngineDefaults::default() };
        assert_eq!(format!("{defaults:?}"), format!("{expected:?}"));
        assert!(!of_flags("--bridge none").unwrap().0.bridge.is_wanted);
        assert_eq!(of_flags("--bridge br0").unwrap().0.bridge.link.as_deref(), Some("br0"));
    }

    #[test]
    fn invalid_settings_are_reported() {
        for (line, text) in [
            ("--iptables=false", "routing mesh"),
            ("--log-driver splunk --log-opt splunk-token=x", "json-file is used"),
            ("--default-network-opt overlay=a=b", "driver overlay"),
        ] {
            let (_, warnings) = of_flags(line).unwrap();
            assert!(warnings.len() == 1 && warnings[0].contains(text), "{line}: {warnings:?}");
        }
    }

    #[test]
    fn malformed_values_are_refused_with_their_reason() {
        for (line, text) in [
            ("--ip x", "not an IP address"),
            ("--mtu x", "invalid mtu"),
            ("--fixed-cidr fd00::/64", "want an IPv4 subnet"),
            ("--bip6 10.0.0.1/8", "want an IPv6 subnet"),
            ("--default-ipc-mode host", "use private or shareable"),
            ("--host-gateway-ip x", "not an IP address"),
            ("--seccomp-profile /nowhere", "seccomp-profile /nowhere"),
            ("--default-shm-size 1q", "invalid size"),
            ("--default-ulimit nofiles=1", "there is no limit nofiles"),
            ("--default-ulimit nofile=2:1", "the soft limit is higher"),
            ("--default-address-pool 10.0.0.0/8", "want base="),
            ("--default-address-pool base=10.0.0.0/16,size=8", "from 16 to 32"),
            ("--log-opt max-size", "want NAME=VALUE"),
        ] {
            let error = format!("{:#}", of_flags(line).unwrap_err());
            assert!(error.contains(text), "{line}: {error}");
        }
    }
}
