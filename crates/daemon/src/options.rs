//! The table of all `skep daemon` options: their names on the command line and in the configuration file, their value
//! types, and whether skep supports them. The names are dockerd's, so its unit files and `daemon.json` work unchanged.

use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command};
use std::collections::{BTreeMap, BTreeSet};

/// The type of an option's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ValueType {
    /// A boolean flag. Also accepts `=true` and `=false`.
    Flag,
    Text,
    /// An option that can be repeated.
    List,
}

/// The extent to which skep supports an option.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SupportLevel {
    Full,
    /// The option is not configurable: skep always behaves as if it had one of the listed values, and ignores any other
    /// value.
    Given(&'static [&'static str]),
    /// A dockerd option that is accepted with a warning that it has no effect.
    None,
    /// An unsupported option that prevents startup, because ignoring it would be unsafe.
    Refused,
}

pub(crate) struct OptionSpec {
    pub(crate) name: &'static str,
    pub(crate) short: Option<char>,
    /// The key in the configuration file, if it differs from the option's name.
    key: Option<&'static str>,
    pub(crate) shape: ValueType,
    pub(crate) support: SupportLevel,
    help: &'static str,
}

const fn supported_option(name: &'static str, shape: ValueType, help: &'static str) -> OptionSpec {
    OptionSpec { name, short: None, key: None, shape, support: SupportLevel::Full, help }
}

const fn unsupported_option(name: &'static str, shape: ValueType) -> OptionSpec {
    OptionSpec { name, short: None, key: None, shape, support: SupportLevel::None, help: "" }
}

const fn option_with_values(name: &'static str, shape: ValueType, values: &'static [&'static str]) -> OptionSpec {
    OptionSpec { support: SupportLevel::Given(values), ..unsupported_option(name, shape) }
}

const fn rejected_option(name: &'static str, shape: ValueType) -> OptionSpec {
    OptionSpec { support: SupportLevel::Refused, ..unsupported_option(name, shape) }
}

impl OptionSpec {
    const fn with_file_key(self, key: &'static str) -> Self {
        Self { key: Some(key), ..self }
    }

    const fn short(self, short: char) -> Self {
        Self { short: Some(short), ..self }
    }

    pub(crate) fn file_key(&self) -> &'static str {
        self.key.unwrap_or(self.name)
    }
}

pub(crate) const OPTIONS: &[OptionSpec] = &[
    supported_option(
        "config-file",
        ValueType::Text,
        "Daemon configuration file (default /etc/skep/daemon.json, if there)",
    ),
    supported_option("data-root", ValueType::Text, "Root directory of persistent state (default /var/lib/skep)"),
    supported_option("exec-root", ValueType::Text, "Root directory of run-time state (default /run/skep)"),
    supported_option("pidfile", ValueType::Text, "Path of the PID file (default /run/skep/skep.pid)").short('p'),
    supported_option(
        "host",
        ValueType::List,
        "Socket to serve: unix://PATH, tcp://ADDRESS:PORT or systemd's fd:// (default unix:///run/skep/skep.sock)",
    )
    .with_file_key("hosts")
    .short('H'),
    supported_option("tls", ValueType::Flag, "TLS for tcp:// sockets"),
    supported_option("tlsverify", ValueType::Flag, "Use TLS and require a client certificate (default with TLS)"),
    supported_option("tlscacert", ValueType::Text, "CA certificates for verifying clients (default ~/.docker/ca.pem)"),
    supported_option("tlscert", ValueType::Text, "Certificate of the API (default ~/.docker/cert.pem)"),
    supported_option("tlskey", ValueType::Text, "Private key of the API (default ~/.docker/key.pem)"),
    supported_option("group", ValueType::Text, "Group that owns the unix socket (default docker, if there)").short('G'),
    supported_option("debug", ValueType::Flag, "Debug logging").short('D'),
    supported_option("log-level", ValueType::Text, "debug, info, warn, error or fatal (default info)").short('l'),
    supported_option("log-format", ValueType::Text, "text or json (default text)"),
    supported_option(
        "insecure-registry",
        ValueType::List,
        "Registry to reach over HTTP or without verified certificates",
    )
    .with_file_key("insecure-registries"),
    supported_option("registry-mirror", ValueType::List, "Registry to try before docker.io")
        .with_file_key("registry-mirrors"),
    supported_option(
        "node-generic-resource",
        ValueType::List,
        "Resource that tasks may reserve (kind=count, or kind=name for each)",
    )
    .with_file_key("node-generic-resources"),
    supported_option(
        "allow-service",
        ValueType::List,
        "Access that services may have here: privileged, ipc, pid, security-opt, gpus, or a device",
    )
    .with_file_key("allow-services"),
    supported_option(
        "prune-images-at",
        ValueType::Text,
        "Disk usage in percent above which unused images are removed (default: never)",
    ),
    supported_option("metrics-addr", ValueType::Text, "Address and port of the metrics for Prometheus (default: none)"),
    supported_option("console", ValueType::Text, "Address and port of the web console (default: none)"),
    supported_option(
        "console-cert",
        ValueType::Text,
        "Certificate chain and key of the console, as one PEM file (default: self-signed)",
    ),
    supported_option(
        "acme-directory",
        ValueType::Text,
        "Directory URL of the ACME CA for HTTPS routes (default: Let's Encrypt)",
    ),
    supported_option("acme-email", ValueType::Text, "Contact address of the ACME account"),
    supported_option(
        "acme-ca",
        ValueType::Text,
        "Additional CA certificates to trust for the ACME directory, as a PEM file",
    ),
    supported_option("label", ValueType::List, "key=value label of this engine").with_file_key("labels"),
    supported_option(
        "swarm-default-advertise-addr",
        ValueType::Text,
        "Address or interface to advertise to a swarm by default",
    ),
    supported_option("bip", ValueType::Text, "Address and prefix length of the default bridge"),
    supported_option("dns", ValueType::List, "DNS server for containers"),
    supported_option("dns-opt", ValueType::List, "Resolver option of containers").with_file_key("dns-opts"),
    supported_option("dns-search", ValueType::List, "Search domain of containers"),
    supported_option("cgroup-parent", ValueType::Text, "cgroup of all containers (default /skep)"),
    supported_option(
        "default-address-pool",
        ValueType::List,
        "Address pool for the subnets of networks (base=10.200.0.0/16,size=24)",
    )
    .with_file_key("default-address-pools"),
    supported_option("default-network-opt", ValueType::List, "Option of new networks (bridge=KEY=VALUE)")
        .with_file_key("default-network-opts"),
    supported_option("default-shm-size", ValueType::Text, "Size of /dev/shm in containers (default 64M)"),
    supported_option("default-ulimit", ValueType::List, "Default ulimit for containers (nofile=1024:2048)")
        .with_file_key("default-ulimits"),
    supported_option("init", ValueType::Flag, "Run an init in containers that forwards signals and reaps processes"),
    supported_option("no-new-privileges", ValueType::Flag, "Stop processes in new containers from gaining privileges"),
    supported_option("log-driver", ValueType::Text, "Log driver of containers (default json-file)"),
    supported_option("log-opt", ValueType::List, "Default log driver option (max-size=10m)").with_file_key("log-opts"),
    supported_option("bridge", ValueType::Text, "Existing bridge to use as the default bridge, or none").short('b'),
    supported_option("icc", ValueType::Flag, "Allow traffic between containers on the default bridge (default true)"),
    supported_option("ip", ValueType::Text, "Address at which the default bridge publishes ports (default 0.0.0.0)"),
    supported_option(
        "ip-masq",
        ValueType::Flag,
        "Masquerade (NAT) traffic that leaves the default bridge (default true)",
    ),
    supported_option(
        "iptables",
        ValueType::Flag,
        "Add firewall rules for published ports; if false, the host's own rules decide (default true)",
    ),
    supported_option("ip6tables", ValueType::Flag, "Like --iptables; setting either to false disables both"),
    supported_option("ip-forward", ValueType::Flag, "Enable IP forwarding, which containers need (default true)"),
    supported_option(
        "ip-forward-no-drop",
        ValueType::Flag,
        "Also forward between the host's other interfaces, for example for virtual machines",
    ),
    supported_option("mtu", ValueType::Text, "MTU of the default bridge (default 1500)"),
    supported_option(
        "fixed-cidr",
        ValueType::Text,
        "Part of the default bridge's subnet from which container addresses are allocated",
    ),
    supported_option("ipv6", ValueType::Flag, "IPv6 on the default bridge"),
    supported_option("bip6", ValueType::Text, "IPv6 address and prefix length of the default bridge"),
    supported_option("fixed-cidr-v6", ValueType::Text, "IPv6 subnet of the default bridge"),
    supported_option(
        "host-gateway-ip",
        ValueType::List,
        "Address that host-gateway resolves to (default the address of the default bridge)",
    )
    .with_file_key("host-gateway-ips"),
    supported_option("default-cgroupns-mode", ValueType::Text, "cgroup namespace of containers: host or private"),
    supported_option("default-ipc-mode", ValueType::Text, "IPC namespace of containers: private or shareable"),
    supported_option("seccomp-profile", ValueType::Text, "Default seccomp profile: builtin, unconfined or a file"),
    supported_option(
        "cdi-spec-dir",
        ValueType::List,
        "Directory of CDI device specs (default /etc/cdi and /var/run/cdi)",
    )
    .with_file_key("cdi-spec-dirs"),
    supported_option(
        "userns-remap",
        ValueType::Text,
        "User whose subordinate id ranges are used for containers: NAME, UID or default",
    ),
    supported_option("http-proxy", ValueType::Text, "Proxy for the daemon's HTTP requests"),
    supported_option("https-proxy", ValueType::Text, "Proxy for the daemon's HTTPS requests"),
    supported_option("no-proxy", ValueType::Text, "Comma-separated hosts that are reached without a proxy"),
    supported_option(
        "max-concurrent-downloads",
        ValueType::Text,
        "Layers of an image that are downloaded in parallel (default 3)",
    ),
    supported_option(
        "max-concurrent-uploads",
        ValueType::Text,
        "Layers of an image that are uploaded in parallel (default 3)",
    ),
    supported_option("max-download-attempts", ValueType::Text, "Download attempts for each layer (default 5)"),
    supported_option("oom-score-adjust", ValueType::Text, "oom_score_adj of the daemon, -1000 to 1000"),
    supported_option("balancer", ValueType::Text, "Load balancer of services: auto, ipvs or nftables (default auto)"),
    supported_option("live-restore", ValueType::Flag, "Keep containers running while the daemon is down (always on)"),
    supported_option(
        "shutdown-timeout",
        ValueType::Text,
        "Seconds that each part of the daemon may take to stop (default 15)",
    ),
    supported_option("validate", ValueType::Flag, "Check the configuration and exit"),
    option_with_values("storage-driver", ValueType::Text, &["overlay", "overlay2", "overlayfs"]).short('s'),
    option_with_values("default-runtime", ValueType::Text, &["runc", "io.containerd.runc.v2", "skep"]),
    option_with_values("exec-opt", ValueType::List, &["native.cgroupdriver=cgroupfs"]).with_file_key("exec-opts"),
    option_with_values("userland-proxy", ValueType::Flag, &["true", "false"]),
    option_with_values("cri-containerd", ValueType::Flag, &["false"]),
    option_with_values("experimental", ValueType::Flag, &["true", "false"]),
    option_with_values("raw-logs", ValueType::Flag, &["true", "false"]),
    option_with_values(
        "feature",
        ValueType::List,
        &["buildkit=true", "containerd-snapshotter=true", "containerd-snapshotter=false"],
    )
    .with_file_key("features"),
    rejected_option("rootless", ValueType::Flag),
    rejected_option("authorization-plugin", ValueType::List).with_file_key("authorization-plugins"),
    rejected_option("selinux-enabled", ValueType::Flag),
    unsupported_option("init-path", ValueType::Text),
    unsupported_option("add-runtime", ValueType::List).with_file_key("runtimes"),
    unsupported_option("allow-direct-routing", ValueType::Flag),
    unsupported_option("allow-nondistributable-artifacts", ValueType::List),
    unsupported_option("api-cors-header", ValueType::Text),
    unsupported_option("bridge-accept-fwmark", ValueType::Text),
    unsupported_option("containerd", ValueType::Text),
    unsupported_option("containerd-namespace", ValueType::Text),
    unsupported_option("containerd-plugins-namespace", ValueType::Text),
    unsupported_option("cpu-rt-period", ValueType::Text),
    unsupported_option("cpu-rt-runtime", ValueType::Text),
    unsupported_option("default-gateway", ValueType::Text),
    unsupported_option("default-gateway-v6", ValueType::Text),
    unsupported_option("firewall-backend", ValueType::Text),
    unsupported_option("min-api-version", ValueType::Text),
    unsupported_option("network-control-plane-mtu", ValueType::Text),
    unsupported_option("network-diagnostic-port", ValueType::Text),
    unsupported_option("nri-opts", ValueType::List),
    unsupported_option("restart", ValueType::Flag).short('r'),
    unsupported_option("storage-opt", ValueType::List).with_file_key("storage-opts"),
    unsupported_option("userland-proxy-path", ValueType::Text),
];

/// Configuration file keys that have no corresponding flag and no effect in skep.
pub(crate) const FILE_KEYS: [&str; 1] = ["builder"];
/// The configuration file key whose value is an object of nested options.
const GROUP_KEY: &str = "proxies";
/// Legacy configuration file keys and their current names.
const LEGACY_KEYS: [(&str, &str); 1] = [("host-gateway-ip", "host-gateway-ips")];

/// The values of each option, by option name. A flag's value is `true` or `false`.
pub(crate) type OptionValues = BTreeMap<&'static str, Vec<String>>;

/// Builds the clap command for `skep daemon`.
pub(crate) fn command() -> Command {
    let command = Command::new("skep daemon")
        .bin_name("skep daemon")
        .no_binary_name(true)
        .about("Runs the container engine and this node's part of the swarm");
    OPTIONS.iter().fold(command, |command, option| command.arg(clap_arg(option)))
}

fn clap_arg(option: &'static OptionSpec) -> Arg {
    let arg = Arg::new(option.name).long(option.name).help(option.help).hide(option.support != SupportLevel::Full);
    let arg = match option.short {
        Some(short) => arg.short(short),
        None => arg,
    };
    match option.shape {
        ValueType::Flag => {
            arg.num_args(0..=1).require_equals(true).default_missing_value("true").value_parser(["true", "false"])
        }
        ValueType::Text => {
            arg.num_args(1).action(ArgAction::Set).overrides_with(option.name).allow_negative_numbers(true)
        }
        ValueType::List => arg.num_args(1).action(ArgAction::Append),
    }
}

/// Collects the options given on the command line.
pub(crate) fn from_matches(matches: &ArgMatches) -> OptionValues {
    let given = OPTIONS.iter().filter(|option| matches.value_source(option.name) == Some(ValueSource::CommandLine));
    given
        .map(|option| {
            let values = matches.get_many::<String>(option.name).into_iter().flatten().cloned().collect();
            (option.name, values)
        })
        .collect()
}

/// Parses a configuration file.
///
/// # Errors
/// The file is not a JSON object, has unknown keys, or has a value of the wrong type.
pub(crate) fn from_json(text: &str) -> Result<OptionValues, String> {
    let root: Option<serde_json::Value> = serde_json::from_str(text).map_err(|e| e.to_string())?;
    let Some(root) = root else { return Ok(OptionValues::new()) };
    let mut object = root.as_object().ok_or("it is not a JSON object")?.clone();
    // Treat null, which templates often produce, as an absent key.
    object.retain(|_, value| !value.is_null());
    match object.remove(GROUP_KEY) {
        Some(serde_json::Value::Object(group)) => object.extend(group),
        Some(_) => return Err(format!("{GROUP_KEY}: wrong kind of value")),
        None => {}
    }
    for (legacy, present) in LEGACY_KEYS {
        if let Some(value) = object.remove(legacy) {
            let list = if value.is_array() { value } else { vec![value].into() };
            object.insert(present.to_owned(), list);
        }
    }
    let known: BTreeSet<&str> = OPTIONS.iter().map(OptionSpec::file_key).chain(FILE_KEYS).collect();
    let unknown: Vec<&str> = object.keys().map(String::as_str).filter(|key| !known.contains(key)).collect();
    if !unknown.is_empty() {
        return Err(format!("the following directives don't match any configuration option: {}", unknown.join(", ")));
    }
    let mut values = OptionValues::new();
    for option in OPTIONS {
        if let Some(value) = object.get(option.file_key()) {
            let texts = json_to_strings(value, option.shape)
                .ok_or_else(|| format!("{}: wrong kind of value", option.file_key()))?;
            values.insert(option.name, texts);
        }
    }
    let others = FILE_KEYS.into_iter().filter(|key| object.contains_key(*key));
    values.extend(others.map(|key| (key, Vec::new())));
    Ok(values)
}

fn json_to_strings(value: &serde_json::Value, shape: ValueType) -> Option<Vec<String>> {
    use serde_json::Value;
    let scalar = |value: &Value| match value {
        Value::String(text) => Some(text.clone()),
        Value::Bool(flag) => Some(flag.to_string()),
        Value::Number(number) => Some(number.to_string()),
        Value::Null | Value::Array(_) | Value::Object(_) => None,
    };
    let text = |value: &Value| scalar(value).unwrap_or_else(|| value.to_string());
    match (shape, value) {
        (ValueType::Flag, Value::Bool(flag)) => Some(vec![flag.to_string()]),
        (ValueType::Flag, _) => None,
        (ValueType::Text, value) => scalar(value).map(|text| vec![text]),
        // Objects are kept as JSON text.
        (ValueType::List, Value::Array(items)) => Some(items.iter().map(text).collect()),
        (ValueType::List, Value::Object(map)) => {
            Some(map.iter().map(|(key, value)| format!("{key}={}", text(value))).collect())
        }
        (ValueType::List, _) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_lists_every_option() {
        let rows = include_str!("../../../docs/settings.md").lines().filter(|line| line.starts_with("| `--"));
        let options: Vec<_> = OPTIONS.iter().filter(|option| option.support == SupportLevel::Full).collect();
        assert_eq!(rows.clone().count(), options.len());
        for (row, option) in rows.zip(options) {
            assert!(row.starts_with(&format!("| `--{}` ", option.name)) && row.contains(option.file_key()), "{row}");
        }
    }

    #[test]
    fn names_and_short_forms_are_unique() {
        command().debug_assert();
    }

    #[test]
    fn dockerd_command_lines_are_understood() {
        let line = "-H unix:///a.sock --host=tcp://127.0.0.1:1 --debug --icc=false -l warn --iptables \
                    --data-root /x --data-root /y";
        let values = from_matches(&command().try_get_matches_from(line.split_whitespace()).unwrap());
        assert_eq!(values["host"], ["unix:///a.sock", "tcp://127.0.0.1:1"]);
        assert_eq!((values["debug"][0].as_str(), values["icc"][0].as_str()), ("true", "false"));
        assert_eq!((values["log-level"][0].as_str(), values["data-root"][0].as_str()), ("warn", "/y"));
        assert!(command().try_get_matches_from(["--no-such-option"]).is_err());
    }

    #[test]
    fn files_use_dockerds_keys() {
        let text = r#"{"hosts": ["unix:///a"], "debug": true, "shutdown-timeout": 7,
                       "default-address-pools": [{"base": "10.0.0.0/8", "size": 24}], "log-opts": {"max-size": "1m"}}"#;
        let values = from_json(text).unwrap();
        assert_eq!((values["host"][0].as_str(), values["shutdown-timeout"][0].as_str()), ("unix:///a", "7"));
        assert_eq!(values["log-opt"], ["max-size=1m"]);
        assert_eq!(values["default-address-pool"], [r#"{"base":"10.0.0.0/8","size":24}"#]);
        let unknown = from_json(r#"{"hots": [], "x": 1}"#).unwrap_err();
        assert_eq!(unknown, "the following directives don't match any configuration option: hots, x");
        let odd = r#"{"debug": null, "host-gateway-ip": "10.0.0.1", "builder": {"gc": {"enabled": true}}}"#;
        let values = from_json(odd).unwrap();
        assert_eq!(values.keys().copied().collect::<Vec<_>>(), ["builder", "host-gateway-ip"]);
        assert!(from_json("null").unwrap().is_empty());
        let proxies = from_json(r#"{"proxies": {"http-proxy": "http://p:3128", "no-proxy": "a,b"}}"#).unwrap();
        assert_eq!((proxies["http-proxy"][0].as_str(), proxies["no-proxy"][0].as_str()), ("http://p:3128", "a,b"));
        for bad in ["[]", "{", r#"{"debug": "yes"}"#, r#"{"hosts": "unix:///a"}"#, r#"{"data-root": []}"#] {
            assert!(from_json(bad).is_err(), "{bad}");
        }
    }
}
