//! Builds the daemon's validated configuration from the command line and the configuration file.

mod api_listeners;
mod container_defaults;
mod skep_specific_options;

use crate::options::{self, OPTIONS, OptionSupportLevel, OptionValues};
use anyhow::{Context, Result, anyhow, bail};
pub(crate) use api_listeners::{ApiListenAddress, ApiTlsSettings};
use ipnet::IpNet;
use skep_engine::{EngineDefaults, TransferLimits};
use skep_netd::LoadBalancerSetting;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::io::Write;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tracing::Level;

const CONFIG_FILE: &str = "/etc/skep/daemon.json";
const DATA_ROOT: &str = "/var/lib/skep";
const EXEC_ROOT: &str = "/run/skep";
const CGROUP_PARENT: &str = "/skep";
/// The default group that may use the socket. Same as Docker's.
pub(crate) const DEFAULT_GROUP: &str = "docker";
/// The default shutdown timeout. Same as dockerd's.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LogFormat {
    Text,
    Json,
}

#[derive(Debug, Clone)]
pub(crate) struct Config {
    pub(crate) data_root: PathBuf,
    pub(crate) exec_root: PathBuf,
    pub(crate) pidfile: PathBuf,
    pub(crate) hosts: Vec<ApiListenAddress>,
    /// TLS settings for the TCP listeners.
    pub(crate) tls: Option<ApiTlsSettings>,
    /// The group that owns the socket. `None` means [`DEFAULT_GROUP`], if that group exists.
    pub(crate) group: Option<String>,
    pub(crate) debug: bool,
    pub(crate) log_level: Level,
    pub(crate) log_format: LogFormat,
    pub(crate) insecure_registries: Vec<String>,
    pub(crate) registry_mirrors: Vec<String>,
    pub(crate) transfers: TransferLimits,
    /// Environment variables that configure the proxy for HTTP clients.
    pub(crate) proxies: Vec<(String, String)>,
    pub(crate) oom_score_adj: Option<i32>,
    /// The `--userns-remap` account. User IDs in containers are mapped to this account's subordinate ID range.
    pub(crate) users: Option<String>,
    pub(crate) labels: BTreeMap<String, String>,
    /// The generic resources that tasks can reserve on this node by count, as a map from kind to amount, such as
    /// `ssd=3`.
    pub(crate) counted_resources: BTreeMap<String, i64>,
    pub(crate) named_resources: BTreeMap<String, BTreeSet<String>>,
    /// The host privileges, such as devices or privileged mode, that swarm services are allowed to use on this node
    /// (`--allow-service`).
    pub(crate) allowed: BTreeSet<String>,
    /// `None` if `--prune-images-at` is not set and the data root has no default.
    pub(crate) image_pruning: Option<skep_swarm_images::ImagePruning>,
    pub(crate) access_addr: Option<std::net::SocketAddr>,
    pub(crate) metrics_addr: Option<String>,
    pub(crate) console: Option<String>,
    pub(crate) console_cert: Option<PathBuf>,
    pub(crate) acme: skep_certificates::AcmeSettings,
    pub(crate) swarm_default_advertise_addr: String,
    pub(crate) bridge_address: Option<IpNet>,
    pub(crate) defaults: EngineDefaults,
    pub(crate) dns: Vec<IpAddr>,
    pub(crate) dns_search: Vec<String>,
    pub(crate) dns_options: Vec<String>,
    pub(crate) cgroup_parent: String,
    pub(crate) balancer: LoadBalancerSetting,
    pub(crate) shutdown_timeout: Duration,
    /// Only validate the configuration.
    pub(crate) validate: bool,
    /// Warnings to log once logging is initialized.
    pub(crate) warnings: Vec<String>,
}

/// Loads the daemon's configuration from the flags and the configuration file. `args` are the arguments after `skep
/// daemon`; if they name no file, the default one is read.
///
/// # Errors
/// An option or the file is invalid. A request for `--help` is also returned as a clap error.
pub(crate) fn load(args: Vec<OsString>) -> Result<Config> {
    let matches = options::build_clap_command().try_get_matches_from(args)?;
    let flags = options::values_from_command_line(&matches);
    let path = flags.get("config-file").and_then(|values| values.last());
    let file = match path {
        Some(path) => read_config_file(Path::new(path)).with_context(|| format!("configuration file {path}"))?,
        None if Path::new(CONFIG_FILE).exists() => {
            read_config_file(Path::new(CONFIG_FILE)).with_context(|| format!("configuration file {CONFIG_FILE}"))?
        }
        None => OptionValues::new(),
    };
    let config = build_config(merge_options(flags, file)?)?;
    if config.validate {
        // A normal start would log these warnings.
        let mut output = std::io::stderr().lock();
        config.warnings.iter().try_for_each(|warning| writeln!(output, "WARNING: {warning}"))?;
    }
    Ok(config)
}

fn read_config_file(path: &Path) -> Result<OptionValues> {
    let text = decode_utf8_or_utf16(&std::fs::read(path)?)?;
    if text.trim().is_empty() {
        return Ok(OptionValues::new());
    }
    options::values_from_config_json(&text).map_err(|e| anyhow!(e))
}

/// Decodes a text file as UTF-8 or UTF-16 according to its byte-order mark, which Windows editors write.
pub(crate) fn decode_utf8_or_utf16(file: &[u8]) -> Result<String> {
    let units = |bytes: &[u8], read: fn([u8; 2]) -> u16| -> Vec<u16> {
        bytes.as_chunks().0.iter().copied().map(read).collect()
    };
    Ok(match file {
        [0xef, 0xbb, 0xbf, text @ ..] => String::from_utf8(text.to_vec())?,
        [0xff, 0xfe, text @ ..] => String::from_utf16(&units(text, u16::from_le_bytes))?,
        [0xfe, 0xff, text @ ..] => String::from_utf16(&units(text, u16::from_be_bytes))?,
        text => String::from_utf8(text.to_vec())?,
    })
}

/// Merges the options from the flags and the file. As in dockerd, setting an option in both is an error.
fn merge_options(mut flags: OptionValues, file: OptionValues) -> Result<OptionValues> {
    let twice: Vec<String> = file
        .iter()
        .filter_map(|(name, value)| {
            flags.get(name).map(|flag| format!("{name}: (from flag: {flag:?}, from file: {value:?})"))
        })
        .collect();
    if !twice.is_empty() {
        bail!(
            "the following directives are specified both as a flag and in the configuration file: {}",
            twice.join(", ")
        );
    }
    flags.extend(file);
    Ok(flags)
}

fn build_config(values: OptionValues) -> Result<Config> {
    let mut warnings = check_unsupported_options(&values)?;
    let defaults = container_defaults::read_defaults(&values, &mut warnings)?;
    let text = |name: &str| values.get(name).and_then(|given| given.last()).map(String::as_str);
    let list = |name: &str| values.get(name).cloned().unwrap_or_default();
    let flag = |name: &str| text(name) == Some("true");
    let exec_root = absolute_option_path("exec-root", text("exec-root").unwrap_or(EXEC_ROOT))?;
    let (hosts, tls) = api_listeners::read_listener_options(&values, &exec_root)?;
    let debug = flag("debug");
    let resources = parse_generic_resources(&list("node-generic-resource"))?;
    let config = Config {
        data_root: absolute_option_path("data-root", text("data-root").unwrap_or(DATA_ROOT))?,
        pidfile: match text("pidfile") {
            Some(path) => absolute_option_path("pidfile", path)?,
            None => exec_root.join("skep.pid"),
        },
        exec_root,
        hosts,
        tls,
        group: text("group").map(str::to_owned),
        debug,
        log_level: if debug { Level::DEBUG } else { parse_log_level(text("log-level").unwrap_or("info"))? },
        log_format: parse_log_format(text("log-format").unwrap_or("text"))?,
        insecure_registries: list("insecure-registry"),
        registry_mirrors: list("registry-mirror"),
        transfers: read_transfer_limits(text)?,
        proxies: read_proxy_env_vars(text),
        users: text("userns-remap").filter(|name| !name.is_empty()).map(str::to_owned),
        oom_score_adj: text("oom-score-adjust").map(parse_oom_score).transpose()?,
        counted_resources: resources.0,
        named_resources: resources.1,
        allowed: skep_specific_options::parse_allowed_host_privileges(&list("allow-service"))?,
        image_pruning: text("prune-images-at").map(skep_specific_options::parse_image_pruning).transpose()?,
        access_addr: text("access-addr")
            .map(|text| text.parse().with_context(|| format!("access-addr: {text:?} is not ADDRESS:PORT")))
            .transpose()?,
        metrics_addr: text("metrics-addr").filter(|text| !text.is_empty()).map(str::to_owned),
        console: text("console").filter(|text| !text.is_empty()).map(str::to_owned),
        console_cert: text("console-cert").map(PathBuf::from),
        acme: skep_specific_options::parse_acme_settings(text)?,
        labels: parse_labels(&list("label"))?,
        swarm_default_advertise_addr: text("swarm-default-advertise-addr").unwrap_or_default().to_owned(),
        bridge_address: text("bip")
            .map(|bip| bip.parse().with_context(|| format!("invalid bip \"{bip}\"")))
            .transpose()?,
        defaults,
        dns: list("dns")
            .iter()
            .map(|ip| ip.parse().with_context(|| format!("{ip} is not an ip address")))
            .collect::<Result<_>>()?,
        dns_search: list("dns-search"),
        dns_options: list("dns-opt"),
        cgroup_parent: text("cgroup-parent").unwrap_or(CGROUP_PARENT).to_owned(),
        balancer: text("balancer").map_or(Ok(LoadBalancerSetting::Auto), str::parse)?,
        shutdown_timeout: text("shutdown-timeout").map_or(Ok(SHUTDOWN_TIMEOUT), parse_seconds)?,
        validate: flag("validate"),
        warnings,
    };
    Ok(config)
}

fn read_transfer_limits<'a>(text: impl Fn(&str) -> Option<&'a str>) -> Result<TransferLimits> {
    let usual = TransferLimits::default();
    let number = |name: &str, usual: usize| match text(name).map(str::parse) {
        None => Ok(usual),
        Some(Ok(number)) if number > 0 => Ok(number),
        Some(_) => bail!("invalid {name}: want a number above 0"),
    };
    Ok(TransferLimits {
        downloads_max: number("max-concurrent-downloads", usual.downloads_max)?,
        uploads_max: number("max-concurrent-uploads", usual.uploads_max)?,
        attempts_max: u32::try_from(number("max-download-attempts", 5)?).unwrap_or(u32::MAX),
    })
}

/// Returns the proxy environment variables in both upper and lower case, because programs differ in which they read.
fn read_proxy_env_vars<'a>(text: impl Fn(&str) -> Option<&'a str>) -> Vec<(String, String)> {
    let given = ["http-proxy", "https-proxy", "no-proxy"].into_iter().filter_map(|name| Some((name, text(name)?)));
    let variables = given.flat_map(|(name, value)| {
        let name = name.replace('-', "_");
        [(name.to_uppercase(), value.to_owned()), (name, value.to_owned())]
    });
    variables.collect()
}

fn parse_oom_score(text: &str) -> Result<i32> {
    let score = text.parse().ok().filter(|score| (-1000..=1000).contains(score));
    score.with_context(|| format!("invalid oom-score-adjust \"{text}\": want a number from -1000 to 1000"))
}

/// Returns warnings for unsupported options, or an error if ignoring one would be unsafe.
fn check_unsupported_options(values: &OptionValues) -> Result<Vec<String>> {
    let mut warnings = Vec::new();
    for option in OPTIONS.iter().filter(|option| values.contains_key(option.name)) {
        let is_off = values[option.name].iter().all(|value| value == "false");
        match option.support {
            OptionSupportLevel::Full => {}
            OptionSupportLevel::Given(known)
                if values[option.name].iter().all(|value| known.contains(&value.as_str())) => {}
            // Disabling a feature that is never enabled is harmless.
            OptionSupportLevel::Refused if is_off => {}
            OptionSupportLevel::Refused => {
                bail!("--{} is not supported yet, and starting without it would be unsafe", option.name)
            }
            OptionSupportLevel::Given(_) => {
                let value = values[option.name].join(", ");
                warnings.push(format!("--{} {value} is not supported yet and has no effect", option.name));
            }
            OptionSupportLevel::None => {
                warnings.push(format!("--{} is not supported yet and has no effect", option.name))
            }
        }
    }
    let of_file = options::FILE_KEYS.iter().filter(|key| values.contains_key(*key));
    warnings.extend(of_file.map(|key| format!("\"{key}\" is not supported yet and has no effect")));
    if values.get("live-restore").is_some_and(|given| given.iter().any(|value| value == "false")) {
        warnings.push("--live-restore=false has no effect: containers always outlive the daemon".into());
    }
    Ok(warnings)
}

fn absolute_option_path(option: &str, path: &str) -> Result<PathBuf> {
    if path.is_empty() {
        bail!("--{option} must not be empty");
    }
    std::path::absolute(path).with_context(|| format!("--{option} {path}"))
}

pub(crate) fn parse_log_level(text: &str) -> Result<Level> {
    Ok(match text.to_ascii_lowercase().as_str() {
        "trace" => Level::TRACE,
        "debug" => Level::DEBUG,
        "info" => Level::INFO,
        "warn" | "warning" => Level::WARN,
        "error" | "fatal" | "panic" => Level::ERROR,
        _ => bail!("invalid logging level: {text}"),
    })
}

pub(crate) fn parse_log_format(text: &str) -> Result<LogFormat> {
    match text {
        "text" => Ok(LogFormat::Text),
        "json" => Ok(LogFormat::Json),
        _ => bail!("invalid log format: {text}"),
    }
}

fn parse_labels(given: &[String]) -> Result<BTreeMap<String, String>> {
    let mut labels = BTreeMap::new();
    for text in given {
        let (key, value) = text.split_once('=').with_context(|| format!("bad attribute format: {text}"))?;
        match labels.insert(key.to_owned(), value.to_owned()) {
            Some(other) if other != value => bail!("conflict labels for {key}={value} and {key}={other}"),
            _ => {}
        }
    }
    Ok(labels)
}

type GenericResources = (BTreeMap<String, i64>, BTreeMap<String, BTreeSet<String>>);

/// Parses comma-separated generic resources. `ssd=3` is a discrete resource and `gpu=UUID` a named one; a kind cannot
/// be both.
fn parse_generic_resources(given: &[String]) -> Result<GenericResources> {
    let (mut counted, mut named) = GenericResources::default();
    for text in given.iter().flat_map(|text| text.split(',')) {
        let malformed = || format!("invalid node-generic-resource {text:?}: kind=count or kind=name is expected");
        let (kind, value) = text.split_once('=').with_context(malformed)?;
        if kind.is_empty() || value.is_empty() {
            bail!(malformed());
        }
        match value.parse::<i64>() {
            Ok(count) if count < 0 => bail!(malformed()),
            Ok(count) => {
                counted.insert(kind.to_owned(), count);
            }
            Err(_) => {
                named.entry(kind.to_owned()).or_insert_with(BTreeSet::new).insert(value.to_owned());
            }
        }
        if counted.contains_key(kind) && named.contains_key(kind) {
            bail!("mixed discrete and named resources in expression '{}'", given.join(","));
        }
    }
    Ok((counted, named))
}

fn parse_seconds(text: &str) -> Result<Duration> {
    let seconds: i64 = text.parse().with_context(|| format!("invalid shutdown-timeout \"{text}\""))?;
    // In dockerd a negative value means no timeout. A process supervisor would not wait that long either.
    Ok(Duration::from_secs(u64::try_from(seconds).unwrap_or_else(|_| u64::from(u32::MAX))))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Config> {
        let matches = options::build_clap_command().try_get_matches_from(line.split_whitespace())?;
        build_config(options::values_from_command_line(&matches))
    }

    fn refused(line: &str, expect: &str) {
        let error = format!("{:#}", parse(line).unwrap_err());
        assert!(error.contains(expect), "{line}: {error}");
    }

    #[test]
    fn defaults() {
        let config = parse("").unwrap();
        assert_eq!(config.data_root, Path::new("/var/lib/skep"));
        assert_eq!(config.hosts, [ApiListenAddress::Unix("/run/skep/skep.sock".into())]);
        assert_eq!(config.pidfile, Path::new("/run/skep/skep.pid"));
        assert_eq!(config.log_level, Level::INFO);
        assert!(config.warnings.is_empty());
    }

    #[test]
    fn resources_are_counted_or_named() {
        let config = parse("--node-generic-resource ssd=3 --node-generic-resource gpu=u1,gpu=u2").unwrap();
        assert_eq!(config.counted_resources["ssd"], 3);
        assert_eq!(config.named_resources["gpu"].iter().collect::<Vec<_>>(), ["u1", "u2"]);
        refused("--node-generic-resource gpu=1,gpu=u1", "mixed discrete and named resources");
        refused("--node-generic-resource gpu", "kind=count or kind=name is expected");
    }

    #[test]
    fn the_exec_root_moves_socket_and_pid_file() {
        let config = parse("--exec-root /tmp/x -H unix://").unwrap();
        assert_eq!(config.hosts, [ApiListenAddress::Unix("/tmp/x/skep.sock".into())]);
        assert_eq!(config.pidfile, Path::new("/tmp/x/skep.pid"));
    }

    #[test]
    fn unsupported_options_warn_or_are_refused() {
        let config = parse("--min-api-version 1.24 --storage-driver btrfs --icc=false --live-restore").unwrap();
        assert_eq!(config.warnings.len(), 2);
        let expected = ["--storage-driver btrfs", "--min-api-version"]
            .map(|o| format!("{o} is not supported yet and has no effect"));
        assert_eq!(config.warnings, expected);
        let usual =
            "-s overlay2 --exec-opt native.cgroupdriver=cgroupfs --userland-proxy=false --feature buildkit=true";
        assert!(parse(usual).unwrap().warnings.is_empty());
        refused("--rootless", "unsafe");
        parse("--rootless=false").unwrap();
        refused("--log-level loud", "invalid logging level: loud");
        refused("--label x", "bad attribute format");
        refused("--label a=b --label a=c", "conflict labels for a=c and a=b");
        refused("--bip x", "invalid bip");
        refused("--dns x", "x is not an ip address");
    }

    #[test]
    fn transfers_and_proxies_are_read() {
        let config = parse("--max-concurrent-downloads 9 --http-proxy http://p:1 --oom-score-adjust -500").unwrap();
        assert_eq!(config.transfers, TransferLimits { downloads_max: 9, ..TransferLimits::default() });
        let variables = ["HTTP_PROXY", "http_proxy"].map(|name| (name.to_owned(), "http://p:1".to_owned()));
        assert_eq!(config.proxies, variables);
        assert_eq!(config.oom_score_adj, Some(-500));
        refused("--max-concurrent-uploads 0", "want a number above 0");
        refused("--oom-score-adjust 1001", "from -1000 to 1000");
    }

    #[test]
    fn a_byte_order_mark_says_how_a_file_is_encoded() {
        let text = r#"{"debug": true}"#;
        let utf16 = |mark: u16, write: fn(u16) -> [u8; 2]| -> Vec<u8> {
            std::iter::once(mark).chain(text.encode_utf16()).flat_map(write).collect()
        };
        for file in [
            text.as_bytes().to_vec(),
            [b"\xef\xbb\xbf", text.as_bytes()].concat(),
            utf16(0xfeff, u16::to_le_bytes),
            utf16(0xfeff, u16::to_be_bytes),
        ] {
            assert_eq!(decode_utf8_or_utf16(&file).unwrap(), text);
        }
        assert!(decode_utf8_or_utf16(b"\xfc").is_err());
    }

    #[test]
    fn an_option_is_given_in_one_place() {
        let file = options::values_from_config_json(r#"{"debug": true, "labels": ["a=b"]}"#).unwrap();
        let merged = merge_options(OptionValues::new(), file.clone()).unwrap();
        assert!(build_config(merged).unwrap().debug);
        let flags = OptionValues::from([("debug", vec!["true".to_owned()])]);
        let error = merge_options(flags, file).unwrap_err().to_string();
        assert!(error.contains("both as a flag and in the configuration file: debug"), "{error}");
    }
}
