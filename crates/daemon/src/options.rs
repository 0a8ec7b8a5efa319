//! The table of all `skep daemon` options: their names on the command line and in the configuration file, their value
//! types, and whether skep supports them. The names are dockerd's, so its unit files and `daemon.json` work unchanged.

use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command};
use std::collections::{BTreeMap, BTreeSet};

/// The type of an option's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Shape {
    /// A boolean flag. Also accepts `=true` and `=false`.
    Flag,
    Text,
    /// An option that can be repeated.
    List,
}

/// The extent to which skep supports an option.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Support {
    Full,
    /// The listed values match skep's fixed behavior. Other values have no effect.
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
    pub(crate) shape: Shape,
    pub(crate) support: Support,
    help: &'static str,
}

const fn full(name: &'static str, shape: Shape, help: &'static str) -> OptionSpec {
    OptionSpec { name, short: None, key: None, shape, support: Support::Full, help }
}

const fn none(name: &'static str, shape: Shape) -> OptionSpec {
    OptionSpec { name, short: None, key: None, shape, support: Support::None, help: "" }
}

const fn given(name: &'static str, shape: Shape, values: &'static [&'static str]) -> OptionSpec {
    OptionSpec { support: Support::Given(values), ..none(name, shape) }
}

const fn refused(name: &'static str, shape: Shape) -> OptionSpec {
    OptionSpec { support: Support::Refused, ..none(name, shape) }
}

impl OptionSpec {
    const fn keyed(self, key: &'static str) -> Self {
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
    full("config-file", Shape::Text, "Daemon configuration file (default /etc/skep/daemon.json, if there)"),
    full("data-root", Shape::Text, "Root directory of persistent state (default /var/lib/skep)"),
    full("exec-root", Shape::Text, "Root directory of run-time state (default /run/skep)"),
    full("pidfile", Shape::Text, "Path of the PID file (default /run/skep/skep.pid)").short('p'),
    full(
        "host",
        Shape::List,
        "Socket to serve: unix://PATH, tcp://ADDRESS:PORT or systemd's fd:// (default unix:///run/skep/skep.sock)",
    )
    .keyed("hosts")
    .short('H'),
    full("tls", Shape::Flag, "TLS for tcp:// sockets"),
    full("tlsverify", Shape::Flag, "Use TLS and require a client certificate (default with TLS)"),
    full("tlscacert", Shape::Text, "CA certificates for verifying clients (default ~/.docker/ca.pem)"),
    full("tlscert", Shape::Text, "Certificate of the API (default ~/.docker/cert.pem)"),
    full("tlskey", Shape::Text, "Private key of the API (default ~/.docker/key.pem)"),
    full("group", Shape::Text, "Group that owns the unix socket (default docker, if there)").short('G'),
    full("debug", Shape::Flag, "Debug logging").short('D'),
    full("log-level", Shape::Text, "debug, info, warn, error or fatal (default info)").short('l'),
    full("log-format", Shape::Text, "text or json (default text)"),
    full("insecure-registry", Shape::List, "Registry to reach over HTTP or without verified certificates")
        .keyed("insecure-registries"),
    full("registry-mirror", Shape::List, "Registry to try before docker.io").keyed("registry-mirrors"),
    full("node-generic-resource", Shape::List, "Resource that tasks may reserve (kind=count, or kind=name for each)")
        .keyed("node-generic-resources"),
    full(
        "allow-service",
        Shape::List,
        "Access that services may have here: privileged, ipc, pid, security-opt, gpus, or a device",
    )
    .keyed("allow-services"),
    full(
        "prune-images-at",
        Shape::Text,
        "Disk usage in percent above which unused images are removed (default: never)",
    ),
    full("metrics-addr", Shape::Text, "Address and port of the metrics for Prometheus (default: none)"),
    full("console", Shape::Text, "Address and port of the web console (default: none)"),
    full(
        "console-cert",
        Shape::Text,
        "Certificate chain and key of the console, as one PEM file (default: self-signed)",
    ),
    full("acme-directory", Shape::Text, "Directory URL of the ACME CA for HTTPS routes (default: Let's Encrypt)"),
    full("acme-email", Shape::Text, "Contact address of the ACME account"),
    full("acme-ca", Shape::Text, "Additional CA certificates to trust for the ACME directory, as a PEM file"),
    full("label", Shape::List, "key=value label of this engine").keyed("labels"),
    full("swarm-default-advertise-addr", Shape::Text, "Address or interface to advertise to a swarm by default"),
    full("bip", Shape::Text, "Address and prefix length of the default bridge"),
    full("dns", Shape::List, "DNS server for containers"),
    full("dns-opt", Shape::List, "Resolver option of containers").keyed("dns-opts"),
    full("dns-search", Shape::List, "Search domain of containers"),
    full("cgroup-parent", Shape::Text, "cgroup of all containers (default /skep)"),
    full("default-address-pool", Shape::List, "Address pool for the subnets of networks (base=10.200.0.0/16,size=24)")
        .keyed("default-address-pools"),
    full("default-network-opt", Shape::List, "Option of new networks (bridge=KEY=VALUE)").keyed("default-network-opts"),
    full("default-shm-size", Shape::Text, "Size of /dev/shm in containers (default 64M)"),
    full("default-ulimit", Shape::List, "Default ulimit for containers (nofile=1024:2048)").keyed("default-ulimits"),
    full("init", Shape::Flag, "Run an init in containers that forwards signals and reaps processes"),
    full("no-new-privileges", Shape::Flag, "Stop processes in new containers from gaining privileges"),
    full("log-driver", Shape::Text, "Log driver of containers (default json-file)"),
    full("log-opt", Shape::List, "Default log driver option (max-size=10m)").keyed("log-opts"),
    full("bridge", Shape::Text, "Existing bridge to use as the default bridge, or none").short('b'),
    full("icc", Shape::Flag, "Allow traffic between containers on the default bridge (default true)"),
    full("ip", Shape::Text, "Address at which the default bridge publishes ports (default 0.0.0.0)"),
    full("ip-masq", Shape::Flag, "Masquerade (NAT) traffic that leaves the default bridge (default true)"),
    full(
        "iptables",
        Shape::Flag,
        "Add firewall rules for published ports; if false, the host's own rules decide (default true)",
    ),
    full("ip6tables", Shape::Flag, "Like --iptables; setting either to false disables both"),
    full("ip-forward", Shape::Flag, "Enable IP forwarding, which containers need (default true)"),
    full(
        "ip-forward-no-drop",
        Shape::Flag,
        "Also forward between the host's other interfaces, for example for virtual machines",
    ),
    full("mtu", Shape::Text, "MTU of the default bridge (default 1500)"),
    full("fixed-cidr", Shape::Text, "Part of the default bridge's subnet from which container addresses are allocated"),
    full("ipv6", Shape::Flag, "IPv6 on the default bridge"),
    full("bip6", Shape::Text, "IPv6 address and prefix length of the default bridge"),
    full("fixed-cidr-v6", Shape::Text, "IPv6 subnet of the default bridge"),
    full(
        "host-gateway-ip",
        Shape::List,
        "Address that host-gateway resolves to (default the address of the default bridge)",
    )
    .keyed("host-gateway-ips"),
    full("default-cgroupns-mode", Shape::Text, "cgroup namespace of containers: host or private"),
    full("default-ipc-mode", Shape::Text, "IPC namespace of containers: private or shareable"),
    full("seccomp-profile", Shape::Text, "Default seccomp profile: builtin, unconfined or a file"),
    full("cdi-spec-dir", Shape::List, "Directory of CDI device specs (default /etc/cdi and /var/run/cdi)")
        .keyed("cdi-spec-dirs"),
    full("userns-remap", Shape::Text, "User whose subordinate id ranges are used for containers: NAME, UID or default"),
    full("http-proxy", Shape::Text, "Proxy for the daemon's HTTP requests"),
    full("https-proxy", Shape::Text, "Proxy for the daemon's HTTPS requests"),
    full("no-proxy", Shape::Text, "Comma-separated hosts that are reached without a proxy"),
    full("max-concurrent-downloads", Shape::Text, "Layers of an image that are downloaded in parallel (default 3)"),
    full("max-concurrent-uploads", Shape::Text, "Layers of an image that are uploaded in parallel (default 3)"),
    full("max-download-attempts", Shape::Text, "Download attempts for each layer (default 5)"),
    full("oom-score-adjust", Shape::Text, "oom_score_adj of the daemon, -1000 to 1000"),
    full("balancer", Shape::Text, "Load balancer of services: auto, ipvs or nftables (default auto)"),
    full("live-restore", Shape::Flag, "Keep containers running while the daemon is down (always on)"),
    full("shutdown-timeout", Shape::Text, "Seconds that each part of the daemon may take to stop (default 15)"),
    full("validate", Shape::Flag, "Check the configuration and exit"),
    given("storage-driver", Shape::Text, &["overlay", "overlay2", "overlayfs"]).short('s'),
    given("default-runtime", Shape::Text, &["runc", "io.containerd.runc.v2", "skep"]),
    given("exec-opt", Shape::List, &["native.cgroupdriver=cgroupfs"]).keyed("exec-opts"),
    given("userland-proxy", Shape::Flag, &["true", "false"]),
    given("cri-containerd", Shape::Flag, &["false"]),
    given("experimental", Shape::Flag, &["true", "false"]),
    given("raw-logs", Shape::Flag, &["true", "false"]),
    given("feature", Shape::List, &["buildkit=true", "containerd-snapshotter=true", "containerd-snapshotter=false"])
        .keyed("features"),
    refused("rootless", Shape::Flag),
    refused("authorization-plugin", Shape::List).keyed("authorization-plugins"),
    refused("selinux-enabled", Shape::Flag),
    none("init-path", Shape::Text),
    none("add-runtime", Shape::List).keyed("runtimes"),
    none("allow-direct-routing", Shape::Flag),
    none("allow-nondistributable-artifacts", Shape::List),
    none("api-cors-header", Shape::Text),
    none("bridge-accept-fwmark", Shape::Text),
    none("containerd", Shape::Text),
    none("containerd-namespace", Shape::Text),
    none("containerd-plugins-namespace", Shape::Text),
    none("cpu-rt-period", Shape::Text),
    none("cpu-rt-runtime", Shape::Text),
    none("default-gateway", Shape::Text),
    none("default-gateway-v6", Shape::Text),
    none("firewall-backend", Shape::Text),
    none("min-api-version", Shape::Text),
    none("network-control-plane-mtu", Shape::Text),
    none("network-diagnostic-port", Shape::Text),
    none("nri-opts", Shape::List),
    none("restart", Shape::Flag).short('r'),
    none("storage-opt", Shape::List).keyed("storage-opts"),
    none("userland-proxy-path", Shape::Text),
];

/// Configuration file keys that have no corresponding flag and no effect in skep.
pub(crate) const FILE_KEYS: [&str; 1] = ["builder"];
/// The configuration file key whose value is an object of nested options.
const GROUP_KEY: &str = "proxies";
/// Legacy configuration file keys and their current names.
const LEGACY_KEYS: [(&str, &str); 1] = [("host-gateway-ip", "host-gateway-ips")];

/// The values of each option, by option name. A flag's value is `true` or `false`.
pub(crate) type Values = BTreeMap<&'static str, Vec<String>>;

/// Builds the clap command for `skep daemon`.
pub(crate) fn command() -> Command {
    let command = Command::new("skep daemon")
        .bin_name("skep daemon")
        .no_binary_name(true)
        .about("Runs the container engine and this node's part of the swarm");
    OPTIONS.iter().fold(command, |command, option| command.arg(arg(option)))
}

fn arg(option: &'static OptionSpec) -> Arg {
    let arg = Arg::new(option.name).long(option.name).help(option.help).hide(option.support != Support::Full);
    let arg = match option.short {
        Some(short) => arg.short(short),
        None => arg,
    };
    match option.shape {
        Shape::Flag => {
            arg.num_args(0..=1).require_equals(true).default_missing_value("true").value_parser(["true", "false"])
        }
        Shape::Text => arg.num_args(1).action(ArgAction::Set).overrides_with(option.name).allow_negative_numbers(true),
        Shape::List => arg.num_args(1).action(ArgAction::Append),
    }
}

/// Collects the options given on the command line.
pub(crate) fn from_matches(matches: &ArgMatches) -> Values {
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
pub(crate) fn from_json(text: &str) -> Result<Values, String> {
    let root: Option<serde_json::Value> = serde_json::from_str(text).map_err(|e| e.to_string())?;
    let Some(root) = root else { return Ok(Values::new()) };
    let mut object = root.as_object().ok_or("it is not a JSON object")?.clone();
    // Treat null, which templates often produce, as an absent key.
    object.retain(|_, value| !value.is_null());
    match object.remove(GROUP_KEY) {
        Some(serde_json::Value::Object(group)) => object.extend(group),
        Some(_) => return Err(format!("{GROUP_KEY}: wrong kind of value")),
        None => {}
    }
    for (former, present) in LEGACY_KEYS {
        if let Some(value) = object.remove(former) {
            let list = if value.is_array() { value } else { vec![value].into() };
            object.insert(present.to_owned(), list);
        }
    }
    let known: BTreeSet<&str> = OPTIONS.iter().map(OptionSpec::file_key).chain(FILE_KEYS).collect();
    let unknown: Vec<&str> = object.keys().map(String::as_str).filter(|key| !known.contains(key)).collect();
    if !unknown.is_empty() {
        return Err(format!("the following directives don't match any configuration option: {}", unknown.join(", ")));
    }
    let mut values = Values::new();
    for option in OPTIONS {
        if let Some(value) = object.get(option.file_key()) {
            let texts =
                texts(value, option.shape).ok_or_else(|| format!("{}: wrong kind of value", option.file_key()))?;
            values.insert(option.name, texts);
        }
    }
    let others = FILE_KEYS.into_iter().filter(|key| object.contains_key(*key));
    values.extend(others.map(|key| (key, Vec::new())));
    Ok(values)
}

fn texts(value: &serde_json::Value, shape: Shape) -> Option<Vec<String>> {
    use serde_json::Value;
    let scalar = |value: &Value| match value {
        Value::String(text) => Some(text.clone()),
        Value::Bool(flag) => Some(flag.to_string()),
        Value::Number(number) => Some(number.to_string()),
        Value::Null | Value::Array(_) | Value::Object(_) => None,
    };
    let text = |value: &Value| scalar(value).unwrap_or_else(|| value.to_string());
    match (shape, value) {
        (Shape::Flag, Value::Bool(flag)) => Some(vec![flag.to_string()]),
        (Shape::Flag, _) => None,
        (Shape::Text, value) => scalar(value).map(|text| vec![text]),
        // Objects are kept as JSON text.
        (Shape::List, Value::Array(items)) => Some(items.iter().map(text).collect()),
        (Shape::List, Value::Object(map)) => {
            Some(map.iter().map(|(key, value)| format!("{key}={}", text(value))).collect())
        }
        (Shape::List, _) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_lists_every_option() {
        let rows = include_str!("../../../docs/settings.md").lines().filter(|line| line.starts_with("| `--"));
        let options: Vec<_> = OPTIONS.iter().filter(|option| option.support == Support::Full).collect();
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
