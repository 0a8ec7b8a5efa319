//! The keys of the Compose Specification.

use crate::schema_types::{ComposeKeyDefinition, ComposeKeySupport, ScalarType, ValueShape};

const fn supported_key(name: &'static str, shape: ValueShape) -> ComposeKeyDefinition {
    ComposeKeyDefinition { name, shape, used: ComposeKeySupport::Both }
}

/// Declares a compose file key that `skep compose` supports on a single host and that swarm stacks ignore.
const fn key_ignored_by_stacks(name: &'static str, shape: ValueShape) -> ComposeKeyDefinition {
    ComposeKeyDefinition { name, shape, used: ComposeKeySupport::Local }
}

const fn unsupported_key(name: &'static str, shape: ValueShape) -> ComposeKeyDefinition {
    ComposeKeyDefinition { name, shape, used: ComposeKeySupport::Unsupported }
}

const FLAG: ValueShape = ValueShape::Typed(ScalarType::Flag);
const INTEGER: ValueShape = ValueShape::Typed(ScalarType::Integer);
const NUMBER: ValueShape = ValueShape::Typed(ScalarType::Number);
const BYTES: ValueShape = ValueShape::Typed(ScalarType::Bytes);
const DURATION: ValueShape = ValueShape::Typed(ScalarType::Duration);
const MODE: ValueShape = ValueShape::Typed(ScalarType::Mode);
const SCALARS: ValueShape = ValueShape::List(&ValueShape::Scalar);

pub(crate) const ROOT: ValueShape = ValueShape::Table(&[
    supported_key("version", ValueShape::Scalar),
    key_ignored_by_stacks("name", ValueShape::Scalar),
    supported_key("include", ValueShape::List(&ValueShape::Either(&[ValueShape::Scalar, ValueShape::Table(INCLUDE)]))),
    supported_key("services", ValueShape::Names(&ValueShape::Table(SERVICE))),
    supported_key("networks", ValueShape::Names(&ValueShape::Table(NETWORK))),
    supported_key("volumes", ValueShape::Names(&ValueShape::Table(VOLUME))),
    supported_key("secrets", ValueShape::Names(&ValueShape::Table(SECRET))),
    supported_key("configs", ValueShape::Names(&ValueShape::Table(CONFIG))),
    unsupported_key("models", ValueShape::Any),
]);

const INCLUDE: &[ComposeKeyDefinition] = &[
    supported_key("path", ValueShape::Words),
    supported_key("env_file", ValueShape::Words),
    supported_key("project_directory", ValueShape::Scalar),
];

const EXTERNAL: ValueShape =
    ValueShape::Either(&[FLAG, ValueShape::Table(&[supported_key("name", ValueShape::Scalar)])]);

pub(crate) const SERVICE: &[ComposeKeyDefinition] = &[
    key_ignored_by_stacks("annotations", ValueShape::Pairs),
    key_ignored_by_stacks("attach", FLAG),
    key_ignored_by_stacks("blkio_config", ValueShape::Table(BLKIO)),
    ComposeKeyDefinition { name: "build", shape: BUILD_SECTION, used: ComposeKeySupport::Unread },
    supported_key("cap_add", SCALARS),
    supported_key("cap_drop", SCALARS),
    key_ignored_by_stacks("cgroup", ValueShape::Scalar),
    key_ignored_by_stacks("cgroup_parent", ValueShape::Scalar),
    key_ignored_by_stacks("cgroupns_mode", ValueShape::Scalar),
    supported_key("command", ValueShape::Words),
    supported_key(
        "configs",
        ValueShape::List(&ValueShape::Either(&[ValueShape::Scalar, ValueShape::Table(FILE_REFERENCE)])),
    ),
    key_ignored_by_stacks("container_name", ValueShape::Scalar),
    unsupported_key("cpu_count", INTEGER),
    unsupported_key("cpu_percent", NUMBER),
    key_ignored_by_stacks("cpu_period", INTEGER),
    key_ignored_by_stacks("cpu_quota", INTEGER),
    unsupported_key("cpu_rt_period", ValueShape::Scalar),
    unsupported_key("cpu_rt_runtime", ValueShape::Scalar),
    key_ignored_by_stacks("cpu_shares", INTEGER),
    supported_key("cpus", NUMBER),
    key_ignored_by_stacks("cpuset", ValueShape::Scalar),
    unsupported_key("credential_spec", ValueShape::Any),
    supported_key("depends_on", ValueShape::Either(&[SCALARS, ValueShape::Names(&ValueShape::Table(DEPENDENCY))])),
    supported_key("deploy", ValueShape::Table(DEPLOY)),
    key_ignored_by_stacks(
        "develop",
        ValueShape::Table(&[key_ignored_by_stacks("watch", ValueShape::List(&ValueShape::Table(WATCH)))]),
    ),
    key_ignored_by_stacks("device_cgroup_rules", SCALARS),
    key_ignored_by_stacks("devices", ValueShape::List(&ValueShape::Any)),
    supported_key("dns", ValueShape::Words),
    supported_key("dns_opt", SCALARS),
    supported_key("dns_search", ValueShape::Words),
    key_ignored_by_stacks("domainname", ValueShape::Scalar),
    supported_key("entrypoint", ValueShape::Words),
    supported_key(
        "env_file",
        ValueShape::Either(&[
            ValueShape::Scalar,
            ValueShape::List(&ValueShape::Either(&[ValueShape::Scalar, ValueShape::Table(ENV_FILE)])),
        ]),
    ),
    supported_key("environment", ValueShape::Pairs),
    key_ignored_by_stacks("expose", SCALARS),
    supported_key("extends", ValueShape::Either(&[ValueShape::Scalar, ValueShape::Table(EXTENDS)])),
    key_ignored_by_stacks("external_links", SCALARS),
    supported_key("extra_hosts", ValueShape::Either(&[SCALARS, ValueShape::Names(&ValueShape::Words)])),
    key_ignored_by_stacks("gpus", ValueShape::Any),
    supported_key("group_add", SCALARS),
    supported_key("healthcheck", ValueShape::Table(HEALTHCHECK)),
    supported_key("hostname", ValueShape::Scalar),
    supported_key("image", ValueShape::Scalar),
    supported_key("init", FLAG),
    key_ignored_by_stacks("ipc", ValueShape::Scalar),
    supported_key("isolation", ValueShape::Scalar),
    key_ignored_by_stacks("label_file", ValueShape::Words),
    supported_key("labels", ValueShape::Pairs),
    key_ignored_by_stacks("links", SCALARS),
    supported_key("logging", ValueShape::Table(LOGGING)),
    key_ignored_by_stacks("mac_address", ValueShape::Scalar),
    supported_key("mem_limit", BYTES),
    supported_key("mem_reservation", BYTES),
    key_ignored_by_stacks("mem_swappiness", BYTES),
    key_ignored_by_stacks("memswap_limit", BYTES),
    unsupported_key("models", ValueShape::Any),
    key_ignored_by_stacks("network_mode", ValueShape::Scalar),
    supported_key("networks", ValueShape::Either(&[SCALARS, ValueShape::Names(&ValueShape::Table(SERVICE_NETWORK))])),
    key_ignored_by_stacks("oom_kill_disable", FLAG),
    supported_key("oom_score_adj", INTEGER),
    key_ignored_by_stacks("pid", ValueShape::Scalar),
    supported_key("pids_limit", INTEGER),
    key_ignored_by_stacks("platform", ValueShape::Scalar),
    supported_key("ports", ValueShape::List(&ValueShape::Either(&[ValueShape::Scalar, ValueShape::Table(PORT)]))),
    key_ignored_by_stacks("post_start", HOOKS),
    key_ignored_by_stacks("pre_start", ValueShape::List(&ValueShape::Any)),
    key_ignored_by_stacks("pre_stop", HOOKS),
    key_ignored_by_stacks("privileged", FLAG),
    supported_key("profiles", SCALARS),
    unsupported_key("provider", ValueShape::Any),
    key_ignored_by_stacks("pull_policy", ValueShape::Scalar),
    unsupported_key("pull_refresh_after", ValueShape::Scalar),
    supported_key("read_only", FLAG),
    supported_key("restart", ValueShape::Scalar),
    key_ignored_by_stacks("runtime", ValueShape::Scalar),
    supported_key("scale", INTEGER),
    supported_key(
        "secrets",
        ValueShape::List(&ValueShape::Either(&[ValueShape::Scalar, ValueShape::Table(FILE_REFERENCE)])),
    ),
    key_ignored_by_stacks("security_opt", SCALARS),
    key_ignored_by_stacks("shm_size", BYTES),
    supported_key("stdin_open", FLAG),
    supported_key("stop_grace_period", DURATION),
    supported_key("stop_signal", ValueShape::Scalar),
    key_ignored_by_stacks("storage_opt", ValueShape::Names(&ValueShape::Scalar)),
    supported_key("sysctls", ValueShape::Pairs),
    supported_key("tmpfs", ValueShape::Words),
    supported_key("tty", FLAG),
    supported_key("ulimits", ULIMITS),
    unsupported_key("use_api_socket", FLAG),
    supported_key("user", ValueShape::Scalar),
    key_ignored_by_stacks("userns_mode", ValueShape::Scalar),
    key_ignored_by_stacks("uts", ValueShape::Scalar),
    unsupported_key("volume_driver", ValueShape::Scalar),
    supported_key("volumes", ValueShape::List(&ValueShape::Either(&[ValueShape::Scalar, ValueShape::Table(MOUNT)]))),
    key_ignored_by_stacks("volumes_from", SCALARS),
    supported_key("working_dir", ValueShape::Scalar),
];

pub(crate) const BUILD_SECTION: ValueShape = ValueShape::Either(&[ValueShape::Scalar, ValueShape::Table(BUILD)]);

const BUILD: &[ComposeKeyDefinition] = &[
    key_ignored_by_stacks("additional_contexts", ValueShape::Pairs),
    key_ignored_by_stacks("args", ValueShape::Pairs),
    key_ignored_by_stacks("cache_from", SCALARS),
    key_ignored_by_stacks("cache_to", SCALARS),
    key_ignored_by_stacks("context", ValueShape::Scalar),
    key_ignored_by_stacks("dockerfile", ValueShape::Scalar),
    key_ignored_by_stacks("dockerfile_inline", ValueShape::Scalar),
    unsupported_key("entitlements", SCALARS),
    key_ignored_by_stacks("extra_hosts", ValueShape::Either(&[SCALARS, ValueShape::Names(&ValueShape::Words)])),
    unsupported_key("isolation", ValueShape::Scalar),
    key_ignored_by_stacks("labels", ValueShape::Pairs),
    key_ignored_by_stacks("network", ValueShape::Scalar),
    key_ignored_by_stacks("no_cache", FLAG),
    key_ignored_by_stacks("no_cache_filter", ValueShape::Words),
    key_ignored_by_stacks("platforms", SCALARS),
    unsupported_key("privileged", FLAG),
    unsupported_key("provenance", ValueShape::Scalar),
    key_ignored_by_stacks("pull", FLAG),
    unsupported_key("sbom", ValueShape::Scalar),
    key_ignored_by_stacks(
        "secrets",
        ValueShape::List(&ValueShape::Either(&[ValueShape::Scalar, ValueShape::Table(FILE_REFERENCE)])),
    ),
    key_ignored_by_stacks("shm_size", BYTES),
    key_ignored_by_stacks("ssh", ValueShape::Pairs),
    key_ignored_by_stacks("tags", SCALARS),
    key_ignored_by_stacks("target", ValueShape::Scalar),
    key_ignored_by_stacks("ulimits", ULIMITS),
];

const HOOKS: ValueShape = ValueShape::List(&ValueShape::Table(HOOK));

const HOOK: &[ComposeKeyDefinition] = &[
    key_ignored_by_stacks("command", ValueShape::Words),
    key_ignored_by_stacks("environment", ValueShape::Pairs),
    key_ignored_by_stacks("privileged", FLAG),
    key_ignored_by_stacks("user", ValueShape::Scalar),
    key_ignored_by_stacks("working_dir", ValueShape::Scalar),
];

const WATCH: &[ComposeKeyDefinition] = &[
    key_ignored_by_stacks("action", ValueShape::Scalar),
    key_ignored_by_stacks("exec", ValueShape::Table(HOOK)),
    key_ignored_by_stacks("ignore", ValueShape::Words),
    key_ignored_by_stacks("include", ValueShape::Words),
    key_ignored_by_stacks("initial_sync", FLAG),
    key_ignored_by_stacks("path", ValueShape::Scalar),
    key_ignored_by_stacks("target", ValueShape::Scalar),
];

const FILE_REFERENCE: &[ComposeKeyDefinition] = &[
    supported_key("source", ValueShape::Scalar),
    supported_key("target", ValueShape::Scalar),
    supported_key("uid", ValueShape::Scalar),
    supported_key("gid", ValueShape::Scalar),
    supported_key("mode", MODE),
];

const BLKIO: &[ComposeKeyDefinition] = &[
    key_ignored_by_stacks("device_read_bps", RATES),
    key_ignored_by_stacks("device_read_iops", RATES),
    key_ignored_by_stacks("device_write_bps", RATES),
    key_ignored_by_stacks("device_write_iops", RATES),
    key_ignored_by_stacks("weight", INTEGER),
    key_ignored_by_stacks(
        "weight_device",
        ValueShape::List(&ValueShape::Table(&[
            key_ignored_by_stacks("path", ValueShape::Scalar),
            key_ignored_by_stacks("weight", INTEGER),
        ])),
    ),
];

const RATES: ValueShape = ValueShape::List(&ValueShape::Table(&[
    key_ignored_by_stacks("path", ValueShape::Scalar),
    key_ignored_by_stacks("rate", BYTES),
]));

const DEPENDENCY: &[ComposeKeyDefinition] = &[
    supported_key("condition", ValueShape::Scalar),
    key_ignored_by_stacks("restart", FLAG),
    supported_key("required", FLAG),
];

const ENV_FILE: &[ComposeKeyDefinition] = &[
    supported_key("path", ValueShape::Scalar),
    supported_key("required", FLAG),
    supported_key("format", ValueShape::Scalar),
];

const EXTENDS: &[ComposeKeyDefinition] =
    &[supported_key("service", ValueShape::Scalar), supported_key("file", ValueShape::Scalar)];

const HEALTHCHECK: &[ComposeKeyDefinition] = &[
    supported_key("disable", FLAG),
    supported_key("interval", DURATION),
    supported_key("retries", INTEGER),
    supported_key("start_interval", DURATION),
    supported_key("start_period", DURATION),
    supported_key("test", ValueShape::Words),
    supported_key("timeout", DURATION),
];

const LOGGING: &[ComposeKeyDefinition] =
    &[supported_key("driver", ValueShape::Scalar), supported_key("options", ValueShape::Names(&ValueShape::Scalar))];

const SERVICE_NETWORK: &[ComposeKeyDefinition] = &[
    supported_key("aliases", SCALARS),
    key_ignored_by_stacks("driver_opts", ValueShape::Names(&ValueShape::Scalar)),
    key_ignored_by_stacks("gw_priority", INTEGER),
    unsupported_key("interface_name", ValueShape::Scalar),
    key_ignored_by_stacks("ipv4_address", ValueShape::Scalar),
    key_ignored_by_stacks("ipv6_address", ValueShape::Scalar),
    key_ignored_by_stacks("link_local_ips", SCALARS),
    key_ignored_by_stacks("mac_address", ValueShape::Scalar),
    key_ignored_by_stacks("priority", INTEGER),
];

const PORT: &[ComposeKeyDefinition] = &[
    unsupported_key("app_protocol", ValueShape::Scalar),
    supported_key("host_ip", ValueShape::Scalar),
    supported_key("mode", ValueShape::Scalar),
    supported_key("name", ValueShape::Scalar),
    supported_key("protocol", ValueShape::Scalar),
    supported_key("published", ValueShape::Scalar),
    supported_key("target", INTEGER),
];

const ULIMITS: ValueShape = ValueShape::Names(&ValueShape::Either(&[ValueShape::Scalar, ValueShape::Table(ULIMIT)]));

const ULIMIT: &[ComposeKeyDefinition] = &[supported_key("hard", INTEGER), supported_key("soft", INTEGER)];

const MOUNT: &[ComposeKeyDefinition] = &[
    supported_key(
        "bind",
        ValueShape::Table(&[
            key_ignored_by_stacks("create_host_path", FLAG),
            supported_key("propagation", ValueShape::Scalar),
            key_ignored_by_stacks("recursive", ValueShape::Scalar),
            key_ignored_by_stacks("selinux", ValueShape::Scalar),
        ]),
    ),
    supported_key("consistency", ValueShape::Scalar),
    supported_key("image", ValueShape::Table(&[supported_key("subpath", ValueShape::Scalar)])),
    supported_key("read_only", FLAG),
    supported_key("source", ValueShape::Scalar),
    supported_key("target", ValueShape::Scalar),
    supported_key("tmpfs", ValueShape::Table(&[supported_key("mode", INTEGER), supported_key("size", BYTES)])),
    supported_key("type", ValueShape::Scalar),
    supported_key(
        "volume",
        ValueShape::Table(&[
            supported_key("labels", ValueShape::Pairs),
            supported_key("nocopy", FLAG),
            supported_key("subpath", ValueShape::Scalar),
        ]),
    ),
];

const DEPLOY: &[ComposeKeyDefinition] = &[
    supported_key("endpoint_mode", ValueShape::Scalar),
    supported_key("labels", ValueShape::Pairs),
    supported_key("mode", ValueShape::Scalar),
    supported_key(
        "placement",
        ValueShape::Table(&[
            supported_key("constraints", SCALARS),
            supported_key("max_replicas_per_node", INTEGER),
            supported_key(
                "preferences",
                ValueShape::List(&ValueShape::Table(&[supported_key("spread", ValueShape::Scalar)])),
            ),
        ]),
    ),
    supported_key("replicas", INTEGER),
    supported_key(
        "resources",
        ValueShape::Table(&[
            supported_key("limits", ValueShape::Table(LIMITS)),
            supported_key("reservations", ValueShape::Table(RESERVATIONS)),
        ]),
    ),
    supported_key(
        "restart_policy",
        ValueShape::Table(&[
            supported_key("condition", ValueShape::Scalar),
            supported_key("delay", DURATION),
            supported_key("max_attempts", INTEGER),
            supported_key("window", DURATION),
        ]),
    ),
    supported_key("rollback_config", ValueShape::Table(UPDATE)),
    supported_key("update_config", ValueShape::Table(UPDATE)),
];

const LIMITS: &[ComposeKeyDefinition] =
    &[supported_key("cpus", NUMBER), supported_key("memory", BYTES), supported_key("pids", INTEGER)];

const RESERVATIONS: &[ComposeKeyDefinition] = &[
    supported_key("cpus", NUMBER),
    key_ignored_by_stacks("devices", ValueShape::List(&ValueShape::Any)),
    supported_key(
        "generic_resources",
        ValueShape::List(&ValueShape::Table(&[supported_key(
            "discrete_resource_spec",
            ValueShape::Table(&[supported_key("kind", ValueShape::Scalar), supported_key("value", INTEGER)]),
        )])),
    ),
    supported_key("memory", BYTES),
];

const UPDATE: &[ComposeKeyDefinition] = &[
    supported_key("delay", DURATION),
    supported_key("failure_action", ValueShape::Scalar),
    supported_key("max_failure_ratio", NUMBER),
    supported_key("monitor", DURATION),
    supported_key("order", ValueShape::Scalar),
    supported_key("parallelism", INTEGER),
];

const NETWORK: &[ComposeKeyDefinition] = &[
    supported_key("attachable", FLAG),
    supported_key("driver", ValueShape::Scalar),
    supported_key("driver_opts", ValueShape::Names(&ValueShape::Scalar)),
    key_ignored_by_stacks("enable_ipv4", FLAG),
    supported_key("enable_ipv6", FLAG),
    supported_key("external", EXTERNAL),
    supported_key("internal", FLAG),
    supported_key(
        "ipam",
        ValueShape::Table(&[
            supported_key(
                "config",
                ValueShape::List(&ValueShape::Table(&[
                    supported_key("aux_addresses", ValueShape::Names(&ValueShape::Scalar)),
                    supported_key("gateway", ValueShape::Scalar),
                    supported_key("ip_range", ValueShape::Scalar),
                    supported_key("subnet", ValueShape::Scalar),
                ])),
            ),
            supported_key("driver", ValueShape::Scalar),
            supported_key("options", ValueShape::Names(&ValueShape::Scalar)),
        ]),
    ),
    supported_key("labels", ValueShape::Pairs),
    supported_key("name", ValueShape::Scalar),
];

const VOLUME: &[ComposeKeyDefinition] = &[
    supported_key("driver", ValueShape::Scalar),
    supported_key("driver_opts", ValueShape::Names(&ValueShape::Scalar)),
    supported_key("external", EXTERNAL),
    supported_key("labels", ValueShape::Pairs),
    supported_key("name", ValueShape::Scalar),
];

const SECRET: &[ComposeKeyDefinition] = &[
    supported_key("content", ValueShape::Scalar),
    supported_key("driver", ValueShape::Scalar),
    supported_key("driver_opts", ValueShape::Names(&ValueShape::Scalar)),
    supported_key("environment", ValueShape::Scalar),
    supported_key("external", EXTERNAL),
    supported_key("file", ValueShape::Scalar),
    supported_key("labels", ValueShape::Pairs),
    supported_key("name", ValueShape::Scalar),
    supported_key("template_driver", ValueShape::Scalar),
];

const CONFIG: &[ComposeKeyDefinition] = &[
    supported_key("content", ValueShape::Scalar),
    supported_key("environment", ValueShape::Scalar),
    supported_key("external", EXTERNAL),
    supported_key("file", ValueShape::Scalar),
    supported_key("labels", ValueShape::Pairs),
    supported_key("name", ValueShape::Scalar),
    supported_key("template_driver", ValueShape::Scalar),
];
