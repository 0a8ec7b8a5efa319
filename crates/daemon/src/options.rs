//! The table of all `skep daemon` options: their names on the command line and in the configuration file, their value
//! types, and whether skep supports them. The names are dockerd's, so its unit files and `daemon.json` work unchanged.

use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command};
use std::collections::{BTreeMap, BTreeSet};

/// The type of an option's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OptionValueType {
    /// A boolean flag. Also accepts `=true` and `=false`.
    Flag,
    Text,
    /// An option that can be repeated.
    List,
}

/// The extent to which skep supports an option.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OptionSupportLevel {
    Full,
    /// A dockerd option whose behaviour is fixed in skep. The listed values match that behaviour and are accepted
    /// silently. Any other value is ignored with a warning.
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
    pub(crate) shape: OptionValueType,
    pub(crate) support: OptionSupportLevel,
    help: &'static str,
}

const fn supported_option(name: &'static str, shape: OptionValueType, help: &'static str) -> OptionSpec {
    OptionSpec { name, short: None, key: None, shape, support: OptionSupportLevel::Full, help }
}

const fn unsupported_option(name: &'static str, shape: OptionValueType) -> OptionSpec {
    OptionSpec { name, short: None, key: None, shape, support: OptionSupportLevel::None, help: "" }
}

const fn option_with_fixed_values(
    name: &'static str,
    shape: OptionValueType,
    values: &'static [&'static str],
) -> OptionSpec {
    OptionSpec { support: OptionSupportLevel::Given(values), ..unsupported_option(name, shape) }
}

const fn rejected_option(name: &'static str, shape: OptionValueType) -> OptionSpec {
    OptionSpec { support: OptionSupportLevel::Refused, ..unsupported_option(name, shape) }
}

impl OptionSpec {
    const fn with_config_file_key(self, key: &'static str) -> Self {
        Self { key: Some(key), ..self }
    }

    const fn with_short_flag(self, short: char) -> Self {
        Self { short: Some(short), ..self }
    }

    pub(crate) fn config_file_key(&self) -> &'static str {
        self.key.unwrap_or(self.name)
    }
}

pub(crate) const OPTIONS: &[OptionSpec] = &[
    supported_option(
        "config-file",
        OptionValueType::Text,
        "Daemon configuration file (default /etc/skep/daemon.json, if there)",
    ),
    supported_option("data-root", OptionValueType::Text, "Root directory of persistent state (default /var/lib/skep)"),
    supported_option("exec-root", OptionValueType::Text, "Root directory of run-time state (default /run/skep)"),
    supported_option("pidfile", OptionValueType::Text, "Path of the PID file (default /run/skep/skep.pid)")
        .with_short_flag('p'),
    supported_option(
        "host",
        OptionValueType::List,
        "Socket to serve: unix://PATH, tcp://ADDRESS:PORT or systemd's fd:// (default unix:///run/skep/skep.sock)",
    )
    .with_config_file_key("hosts")
    .with_short_flag('H'),
    supported_option("tls", OptionValueType::Flag, "TLS for tcp:// sockets"),
    supported_option("tlsverify", OptionValueType::Flag, "Use TLS and require a client certificate (default with TLS)"),
    supported_option(
        "tlscacert",
        OptionValueType::Text,
        "CA certificates for verifying clients (default ~/.docker/ca.pem)",
    ),
    supported_option("tlscert", OptionValueType::Text, "Certificate of the API (default ~/.docker/cert.pem)"),
    supported_option("tlskey", OptionValueType::Text, "Private key of the API (default ~/.docker/key.pem)"),
    supported_option("group", OptionValueType::Text, "Group that owns the unix socket (default docker, if there)")
        .with_short_flag('G'),
    supported_option("debug", OptionValueType::Flag, "Debug logging").with_short_flag('D'),
    supported_option("log-level", OptionValueType::Text, "debug, info, warn, error or fatal (default info)")
        .with_short_flag('l'),
    supported_option("log-format", OptionValueType::Text, "text or json (default text)"),
    supported_option(
        "insecure-registry",
        OptionValueType::List,
        "Registry to reach over HTTP or without verified certificates",
    )
    .with_config_file_key("insecure-registries"),
    supported_option("registry-mirror", OptionValueType::List, "Registry to try before docker.io")
        .with_config_file_key("registry-mirrors"),
    supported_option(
        "node-generic-resource",
        OptionValueType::List,
        "Resource that tasks may reserve (kind=count, or kind=name for each)",
    )
    .with_config_file_key("node-generic-resources"),
    supported_option(
        "allow-service",
        OptionValueType::List,
        "Access that services may have here: privileged, ipc, pid, security-opt, gpus, or a device",
    )
    .with_config_file_key("allow-services"),
    supported_option(
        "prune-images-at",
        OptionValueType::Text,
        "Disk usage in percent above which unused images are removed, or never (new data roots: 80)",
    ),
    supported_option(
        "log-history",
        OptionValueType::Text,
        "How long the logs of ended tasks are kept, or off (default 7d)",
    ),
    supported_option(
        "access-addr",
        OptionValueType::Text,
        "Address and port for the keys of identities (default: port 2378 on all addresses)",
    ),
    supported_option(
        "metrics-addr",
        OptionValueType::Text,
        "Address and port of the metrics for Prometheus (default: none)",
    ),
    supported_option("console", OptionValueType::Text, "Address and port of the web console (default: none)"),
    supported_option(
        "console-cert",
        OptionValueType::Text,
        "Certificate chain and key of the console, as one PEM file (default: self-signed)",
    ),
    supported_option(
        "acme-directory",
        OptionValueType::Text,
        "Directory URL of the ACME CA for HTTPS routes (default: Let's Encrypt)",
    ),
    supported_option("acme-email", OptionValueType::Text, "Contact address of the ACME account"),
    supported_option(
        "acme-ca",
        OptionValueType::Text,
        "Additional CA certificates to trust for the ACME directory, as a PEM file",
    ),
    supported_option("acme-eab-key-id", OptionValueType::Text, "Key ID for the ACME external account binding"),
    supported_option(
        "acme-eab-key-file",
        OptionValueType::Text,
        "File with the HMAC key for the ACME external account binding, in Base64",
    ),
    supported_option("acme-order-limit", OptionValueType::Text, "Most ACME orders in three hours (default: 300)"),
    supported_option("label", OptionValueType::List, "key=value label of this engine").with_config_file_key("labels"),
    supported_option(
        "swarm-default-advertise-addr",
        OptionValueType::Text,
        "Address or interface to advertise to a swarm by default",
    ),
    supported_option("bip", OptionValueType::Text, "Address and prefix length of the default bridge"),
    supported_option("dns", OptionValueType::List, "DNS server for containers"),
    supported_option("dns-opt", OptionValueType::List, "Resolver option of containers")
        .with_config_file_key("dns-opts"),
    supported_option("dns-search", OptionValueType::List, "Search domain of containers"),
    supported_option("cgroup-parent", OptionValueType::Text, "cgroup of all containers (default /skep)"),
    supported_option(
        "default-address-pool",
        OptionValueType::List,
        "Address pool for the subnets of networks (base=10.200.0.0/16,size=24)",
    )
    .with_config_file_key("default-address-pools"),
    supported_option("default-network-opt", OptionValueType::List, "Option of new networks (bridge=KEY=VALUE)")
        .with_config_file_key("default-network-opts"),
    supported_option("default-shm-size", OptionValueType::Text, "Size of /dev/shm in containers (default 64M)"),
    supported_option("default-ulimit", OptionValueType::List, "Default ulimit for containers (nofile=1024:2048)")
        .with_config_file_key("default-ulimits"),
    supported_option(
        "init",
        OptionValueType::Flag,
        "Run an init in containers that forwards signals and reaps processes",
    ),
    supported_option(
        "no-new-privileges",
        OptionValueType::Flag,
        "Stop processes in new containers from gaining privileges",
    ),
    supported_option("log-driver", OptionValueType::Text, "Log driver of containers (default json-file)"),
    supported_option("log-opt", OptionValueType::List, "Default log driver option (max-size=10m)")
        .with_config_file_key("log-opts"),
    supported_option("bridge", OptionValueType::Text, "Existing bridge to use as the default bridge, or none")
        .with_short_flag('b'),
    supported_option(
        "icc",
        OptionValueType::Flag,
        "Allow traffic between containers on the default bridge (default true)",
    ),
    supported_option(
        "ip",
        OptionValueType::Text,
        "Address at which the default bridge publishes ports (default 0.0.0.0)",
    ),
    supported_option(
        "ip-masq",
        OptionValueType::Flag,
        "Masquerade (NAT) traffic that leaves the default bridge (default true)",
    ),
    supported_option(
        "iptables",
        OptionValueType::Flag,
        "Add firewall rules for published ports; if false, the host's own rules decide (default true)",
    ),
    supported_option("ip6tables", OptionValueType::Flag, "Like --iptables; setting either to false disables both"),
    supported_option("ip-forward", OptionValueType::Flag, "Enable IP forwarding, which containers need (default true)"),
    supported_option(
        "ip-forward-no-drop",
        OptionValueType::Flag,
        "Also forward between the host's other interfaces, for example for virtual machines",
    ),
    supported_option("mtu", OptionValueType::Text, "MTU of the default bridge (default 1500)"),
    supported_option(
        "fixed-cidr",
        OptionValueType::Text,
        "Part of the default bridge's subnet from which container addresses are allocated",
    ),
    supported_option("ipv6", OptionValueType::Flag, "IPv6 on the default bridge"),
    supported_option("bip6", OptionValueType::Text, "IPv6 address and prefix length of the default bridge"),
    supported_option("fixed-cidr-v6", OptionValueType::Text, "IPv6 subnet of the default bridge"),
    supported_option(
        "host-gateway-ip",
        OptionValueType::List,
        "Address that host-gateway resolves to (default the address of the default bridge)",
    )
    .with_config_file_key("host-gateway-ips"),
    supported_option("default-cgroupns-mode", OptionValueType::Text, "cgroup namespace of containers: host or private"),
    supported_option("default-ipc-mode", OptionValueType::Text, "IPC namespace of containers: private or shareable"),
    supported_option(
        "seccomp-profile",
        OptionValueType::Text,
        "Default seccomp profile: builtin, unconfined or a file",
    ),
    supported_option(
        "cdi-spec-dir",
        OptionValueType::List,
        "Directory of CDI device specs (default /etc/cdi and /var/run/cdi)",
    )
    .with_config_file_key("cdi-spec-dirs"),
    supported_option(
        "userns-remap",
        OptionValueType::Text,
        "User whose subordinate id ranges are used for containers: NAME, UID or default",
    ),
    supported_option("http-proxy", OptionValueType::Text, "Proxy for the daemon's HTTP requests"),
    supported_option("https-proxy", OptionValueType::Text, "Proxy for the daemon's HTTPS requests"),
    supported_option("no-proxy", OptionValueType::Text, "Comma-separated hosts that are reached without a proxy"),
    supported_option(
        "max-concurrent-downloads",
        OptionValueType::Text,
        "Layers of an image that are downloaded in parallel (default 3)",
    ),
    supported_option(
        "max-concurrent-uploads",
        OptionValueType::Text,
        "Layers of an image that are uploaded in parallel (default 3)",
    ),
    supported_option("max-download-attempts", OptionValueType::Text, "Download attempts for each layer (default 5)"),
    supported_option("oom-score-adjust", OptionValueType::Text, "oom_score_adj of the daemon, -1000 to 1000"),
    supported_option(
        "balancer",
        OptionValueType::Text,
        "Load balancer of services: auto, ipvs or nftables (default auto)",
    ),
    supported_option(
        "live-restore",
        OptionValueType::Flag,
        "Keep containers running while the daemon is down (always on)",
    ),
    supported_option(
        "shutdown-timeout",
        OptionValueType::Text,
        "Seconds that each part of the daemon may take to stop (default 15)",
    ),
    supported_option("validate", OptionValueType::Flag, "Check the configuration and exit"),
    option_with_fixed_values("storage-driver", OptionValueType::Text, &["overlay", "overlay2", "overlayfs"])
        .with_short_flag('s'),
    option_with_fixed_values("default-runtime", OptionValueType::Text, &["runc", "io.containerd.runc.v2", "skep"]),
    option_with_fixed_values("exec-opt", OptionValueType::List, &["native.cgroupdriver=cgroupfs"])
        .with_config_file_key("exec-opts"),
    option_with_fixed_values("userland-proxy", OptionValueType::Flag, &["true", "false"]),
    option_with_fixed_values("cri-containerd", OptionValueType::Flag, &["false"]),
    option_with_fixed_values("experimental", OptionValueType::Flag, &["true", "false"]),
    option_with_fixed_values("raw-logs", OptionValueType::Flag, &["true", "false"]),
    option_with_fixed_values(
        "feature",
        OptionValueType::List,
        &["buildkit=true", "containerd-snapshotter=true", "containerd-snapshotter=false"],
    )
    .with_config_file_key("features"),
    rejected_option("rootless", OptionValueType::Flag),
    rejected_option("authorization-plugin", OptionValueType::List).with_config_file_key("authorization-plugins"),
    rejected_option("selinux-enabled", OptionValueType::Flag),
    unsupported_option("init-path", OptionValueType::Text),
    unsupported_option("add-runtime", OptionValueType::List).with_config_file_key("runtimes"),
    unsupported_option("allow-direct-routing", OptionValueType::Flag),
    unsupported_option("allow-nondistributable-artifacts", OptionValueType::List),
    unsupported_option("api-cors-header", OptionValueType::Text),
    unsupported_option("bridge-accept-fwmark", OptionValueType::Text),
    unsupported_option("containerd", OptionValueType::Text),
    unsupported_option("containerd-namespace", OptionValueType::Text),
    unsupported_option("containerd-plugins-namespace", OptionValueType::Text),
    unsupported_option("cpu-rt-period", OptionValueType::Text),
    unsupported_option("cpu-rt-runtime", OptionValueType::Text),
    unsupported_option("default-gateway", OptionValueType::Text),
    unsupported_option("default-gateway-v6", OptionValueType::Text),
    unsupported_option("firewall-backend", OptionValueType::Text),
    unsupported_option("min-api-version", OptionValueType::Text),
    unsupported_option("network-control-plane-mtu", OptionValueType::Text),
    unsupported_option("network-diagnostic-port", OptionValueType::Text),
    unsupported_option("nri-opts", OptionValueType::List),
    unsupported_option("restart", OptionValueType::Flag).with_short_flag('r'),
    unsupported_option("storage-opt", OptionValueType::List).with_config_file_key("storage-opts"),
    unsupported_option("userland-proxy-path", OptionValueType::Text),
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
pub(crate) fn build_clap_command() -> Command {
    let command = Command::new("skep daemon")
        // The drop-ins of a unit file repeat options.
        .args_override_self(true)
        .bin_name("skep daemon")
        .no_binary_name(true)
        .about("Runs the container engine and this node's part of the swarm");
    OPTIONS.iter().fold(command, |command, option| command.arg(option_to_clap_arg(option)))
}

fn option_to_clap_arg(option: &'static OptionSpec) -> Arg {
    let arg =
        Arg::new(option.name).long(option.name).help(option.help).hide(option.support != OptionSupportLevel::Full);
    let arg = match option.short {
        Some(short) => arg.short(short),
        None => arg,
    };
    match option.shape {
        OptionValueType::Flag => {
            arg.num_args(0..=1).require_equals(true).default_missing_value("true").value_parser(["true", "false"])
        }
        OptionValueType::Text => {
            arg.num_args(1).action(ArgAction::Set).overrides_with(option.name).allow_negative_numbers(true)
        }
        OptionValueType::List => arg.num_args(1).action(ArgAction::Append),
    }
}

/// Collects the options given on the command line.
pub(crate) fn values_from_command_line(matches: &ArgMatches) -> OptionValues {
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
pub(crate) fn values_from_config_json(text: &str) -> Result<OptionValues, String> {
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
    let known: BTreeSet<&str> = OPTIONS.iter().map(OptionSpec::config_file_key).chain(FILE_KEYS).collect();
    let unknown: Vec<&str> = object.keys().map(String::as_str).filter(|key| !known.contains(key)).collect();
    if !unknown.is_empty() {
        return Err(format!("the following directives don't match any configuration option: {}", unknown.join(", ")));
    }
    let mut values = OptionValues::new();
    for option in OPTIONS {
        if let Some(value) = object.get(option.config_file_key()) {
            let texts = json_to_strings(value, option.shape)
                .ok_or_else(|| format!("{}: wrong kind of value", option.config_file_key()))?;
            values.insert(option.name, texts);
        }
    }
    let others = FILE_KEYS.into_iter().filter(|key| object.contains_key(*key));
    values.extend(others.map(|key| (key, Vec::new())));
    Ok(values)
}

fn json_to_strings(value: &serde_json::Value, shape: OptionValueType) -> Option<Vec<String>> {
    use serde_json::Value;
    let scalar = |value: &Value| match value {
        Value::String(text) => Some(text.clone()),
        Value::Bool(flag) => Some(flag.to_string()),
        Value::Number(number) => Some(number.to_string()),
        Value::Null | Value::Array(_) | Value::Object(_) => None,
    };
    let text = |value: &Value| scalar(value).unwrap_or_else(|| value.to_string());
    match (shape, value) {
        (OptionValueType::Flag, Value::Bool(flag)) => Some(vec![flag.to_string()]),
        (OptionValueType::Flag, _) => None,
        (OptionValueType::Text, value) => scalar(value).map(|text| vec![text]),
        // Objects are kept as JSON text.
        (OptionValueType::List, Value::Array(items)) => Some(items.iter().map(text).collect()),
        (OptionValueType::List, Value::Object(map)) => {
            Some(map.iter().map(|(key, value)| format!("{key}={}", text(value))).collect())
        }
        (OptionValueType::List, _) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_lists_every_option() {
        let rows =
            include_str!("../../../docs/reference/daemon-settings.md").lines().filter(|line| line.starts_with("| `--"));
        let options: Vec<_> = OPTIONS.iter().filter(|option| option.support == OptionSupportLevel::Full).collect();
        assert_eq!(rows.clone().count(), options.len());
        for (row, option) in rows.zip(options) {
            assert!(
                row.starts_with(&format!("| `--{}` ", option.name)) && row.contains(option.config_file_key()),
                "{row}"
            );
        }
    }

    #[test]
    fn names_and_short_forms_are_unique() {
        build_clap_command().debug_assert();
    }

    #[test]
    fn dockerd_command_lines_are_understood() {
        let line = "-H unix:///a.sock --host=tcp://127.0.0.1:1 --debug --icc=false -l warn --iptables \
                    --data-root /x --data-root /y";
        let values =
            values_from_command_line(&build_clap_command().try_get_matches_from(line.split_whitespace()).unwrap());
        assert_eq!(values["host"], ["unix:///a.sock", "tcp://127.0.0.1:1"]);
        assert_eq!((values["debug"][0].as_str(), values["icc"][0].as_str()), ("true", "false"));
        assert_eq!((values["log-level"][0].as_str(), values["data-root"][0].as_str()), ("warn", "/y"));
        assert!(build_clap_command().try_get_matches_from(["--no-such-option"]).is_err());
    }

    #[test]
    fn files_use_dockerds_keys() {
        let text = r#"{"hosts": ["unix:///a"], "debug": true, "shutdown-timeout": 7,
                       "default-address-pools": [{"base": "10.0.0.0/8", "size": 24}], "log-opts": {"max-size": "1m"}}"#;
        let values = values_from_config_json(text).unwrap();
        assert_eq!((values["host"][0].as_str(), values["shutdown-timeout"][0].as_str()), ("unix:///a", "7"));
        assert_eq!(values["log-opt"], ["max-size=1m"]);
        assert_eq!(values["default-address-pool"], [r#"{"base":"10.0.0.0/8","size":24}"#]);
        let unknown = values_from_config_json(r#"{"hots": [], "x": 1}"#).unwrap_err();
        assert_eq!(unknown, "the following directives don't match any configuration option: hots, x");
        let odd = r#"{"debug": null, "host-gateway-ip": "10.0.0.1", "builder": {"gc": {"enabled": true}}}"#;
        let values = values_from_config_json(odd).unwrap();
        assert_eq!(values.keys().copied().collect::<Vec<_>>(), ["builder", "host-gateway-ip"]);
        assert!(values_from_config_json("null").unwrap().is_empty());
        let proxies =
            values_from_config_json(r#"{"proxies": {"http-proxy": "http://p:3128", "no-proxy": "a,b"}}"#).unwrap();
        assert_eq!((proxies["http-proxy"][0].as_str(), proxies["no-proxy"][0].as_str()), ("http://p:3128", "a,b"));
        for bad in ["[]", "{", r#"{"debug": "yes"}"#, r#"{"hosts": "unix:///a"}"#, r#"{"data-root": []}"#] {
            assert!(values_from_config_json(bad).is_err(), "{bad}");
        }
    }
}
