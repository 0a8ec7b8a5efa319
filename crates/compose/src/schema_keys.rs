//! The keys of the Compose Specification.

use crate::schema_types::{KeySupport, ScalarType, SchemaKey, ValueShape};

const fn supported_key(name: &'static str, shape: ValueShape) -> SchemaKey {
    SchemaKey { name, shape, used: KeySupport::Both }
}

/// Declares a key that local projects support and swarm stacks ignore.
const fn single_host_only_key(name: &'static str, shape: ValueShape) -> SchemaKey {
    SchemaKey { name, shape, used: KeySupport::Local }
}

const fn unsupported_key(name: &'static str, shape: ValueShape) -> SchemaKey {
    SchemaKey { name, shape, used: KeySupport::Unsupported }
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
    single_host_only_key("name", ValueShape::Scalar),
    supported_key("include", ValueShape::List(&ValueShape::Either(&[ValueShape::Scalar, ValueShape::Table(INCLUDE)]))),
    supported_key("services", ValueShape::Names(&ValueShape::Table(SERVICE))),
    supported_key("networks", ValueShape::Names(&ValueShape::Table(NETWORK))),
    supported_key("volumes", ValueShape::Names(&ValueShape::Table(VOLUME))),
    supported_key("secrets", ValueShape::Names(&ValueShape::Table(SECRET))),
    supported_key("configs", ValueShape::Names(&ValueShape::Table(CONFIG))),
    unsupported_key("models", ValueShape::Any),
]);

const INCLUDE: &[SchemaKey] = &[
    supported_key("path", ValueShape::Words),
    supported_key("env_file", ValueShape::Words),
    supported_key("project_directory", ValueShape::Scalar),
];

const EXTERNAL: ValueShape =
    ValueShape::Either(&[FLAG, ValueShape::Table(&[supported_key("name", ValueShape::Scalar)])]);

pub(crate) const SERVICE: &[SchemaKey] = &[
    single_host_only_key("annotations", ValueShape::Pairs),
    single_host_only_key("attach", FLAG),
    single_host_only_key("blkio_config", ValueShape::Table(BLKIO)),
    SchemaKey {
        name: "build",
        shape: ValueShape::Either(&[ValueShape::Scalar, ValueShape::Table(BUILD)]),
        used: KeySupport::Unread,
    },
    supported_key("cap_add", SCALARS),
    supported_key("cap_drop", SCALARS),
    single_host_only_key("cgroup", ValueShape::Scalar),
    single_host_only_key("cgroup_parent", ValueShape::Scalar),
    single_host_only_key("cgroupns_mode", ValueShape::Scalar),
    supported_key("command", ValueShape::Words),
    supported_key(
        "configs",
        ValueShape::List(&ValueShape::Either(&[ValueShape::Scalar, ValueShape::Table(FILE_REFERENCE)])),
    ),
    single_host_only_key("container_name", ValueShape::Scalar),
    unsupported_key("cpu_count", INTEGER),
    unsupported_key("cpu_percent", NUMBER),
    single_host_only_key("cpu_period", INTEGER),
    single_host_only_key("cpu_quota", INTEGER),
    unsupported_key("cpu_rt_period", ValueShape::Scalar),
    unsupported_key("cpu_rt_runtime", ValueShape::Scalar),
    single_host_only_key("cpu_shares", INTEGER),
    supported_key("cpus", NUMBER),
    single_host_only_key("cpuset", ValueShape::Scalar),
    unsupported_key("credential_spec", ValueShape::Any),
    supported_key("depends_on", ValueShape::Either(&[SCALARS, ValueShape::Names(&ValueShape::Table(DEPENDENCY))])),
    supported_key("deploy", ValueShape::Table(DEPLOY)),
    single_host_only_key(
        "develop",
        ValueShape::Table(&[single_host_only_key("watch", ValueShape::List(&ValueShape::Table(WATCH)))]),
    ),
    single_host_only_key("device_cgroup_rules", SCALARS),
    single_host_only_key("devices", ValueShape::List(&ValueShape::Any)),
    supported_key("dns", ValueShape::Words),
    supported_key("dns_opt", SCALARS),
    supported_key("dns_search", ValueShape::Words),
    single_host_only_key("domainname", ValueShape::Scalar),
    supported_key("entrypoint", ValueShape::Words),
    supported_key(
        "env_file",
        ValueShape::Either(&[
            ValueShape::Scalar,
            ValueShape::List(&ValueShape::Either(&[ValueShape::Scalar, ValueShape::Table(ENV_FILE)])),
        ]),
    ),
    supported_key("environment", ValueShape::Pairs),
    single_host_only_key("expose", SCALARS),
    supported_key("extends", ValueShape::Either(&[ValueShape::Scalar, ValueShape::Table(EXTENDS)])),
    single_host_only_key("external_links", SCALARS),
    supported_key("extra_hosts", ValueShape::Either(&[SCALARS, ValueShape::Names(&ValueShape::Words)])),
    single_host_only_key("gpus", ValueShape::Any),
    supported_key("group_add", SCALARS),
    supported_key("healthcheck", ValueShape::Table(HEALTHCHECK)),
    supported_key("hostname", ValueShape::Scalar),
    supported_key("image", ValueShape::Scalar),
    supported_key("init", FLAG),
    single_host_only_key("ipc", ValueShape::Scalar),
    supported_key("isolation", ValueShape::Scalar),
    single_host_only_key("label_file", ValueShape::Words),
    supported_key("labels", ValueShape::Pairs),
    single_host_only_key("links", SCALARS),
    supported_key("logging", ValueShape::Table(LOGGING)),
    single_host_only_key("mac_address", ValueShape::Scalar),
    supported_key("mem_limit", BYTES),
    supported_key("mem_reservation", BYTES),
    single_host_only_key("mem_swappiness", BYTES),
    single_host_only_key("memswap_limit", BYTES),
    unsupported_key("models", ValueShape::Any),
    single_host_only_key("network_mode", ValueShape::Scalar),
    supported_key("networks", ValueShape::Either(&[SCALARS, ValueShape::Names(&ValueShape::Table(SERVICE_NETWORK))])),
    single_host_only_key("oom_kill_disable", FLAG),
    supported_key("oom_score_adj", INTEGER),
    single_host_only_key("pid", ValueShape::Scalar),
    supported_key("pids_limit", INTEGER),
    single_host_only_key("platform", ValueShape::Scalar),
    supported_key("ports", ValueShape::List(&ValueShape::Either(&[ValueShape::Scalar, ValueShape::Table(PORT)]))),
    single_host_only_key("post_start", HOOKS),
    single_host_only_key("pre_start", ValueShape::List(&ValueShape::Any)),
    single_host_only_key("pre_stop", HOOKS),
    single_host_only_key("privileged", FLAG),
    supported_key("profiles", SCALARS),
    unsupported_key("provider", ValueShape::Any),
    single_host_only_key("pull_policy", ValueShape::Scalar),
    unsupported_key("pull_refresh_after", ValueShape::Scalar),
    supported_key("read_only", FLAG),
    supported_key("restart", ValueShape::Scalar),
    single_host_only_key("runtime", ValueShape::Scalar),
    supported_key("scale", INTEGER),
    supported_key(
        "secrets",
        ValueShape::List(&ValueShape::Either(&[ValueShape::Scalar, ValueShape::Table(FILE_REFERENCE)])),
    ),
    single_host_only_key("security_opt", SCALARS),
    single_host_only_key("shm_size", BYTES),
    supported_key("stdin_open", FLAG),
    supported_key("stop_grace_period", DURATION),
    supported_key("stop_signal", ValueShape::Scalar),
    single_host_only_key("storage_opt", ValueShape::Names(&ValueShape::Scalar)),
    supported_key("sysctls", ValueShape::Pairs),
    supported_key("tmpfs", ValueShape::Words),
    supported_key("tty", FLAG),
    supported_key("ulimits", ULIMITS),
    unsupported_key("use_api_socket", FLAG),
    supported_key("user", ValueShape::Scalar),
    single_host_only_key("userns_mode", ValueShape::Scalar),
    single_host_only_key("uts", ValueShape::Scalar),
    unsupported_key("volume_driver", ValueShape::Scalar),
    supported_key("volumes", ValueShape::List(&ValueShape::Either(&[ValueShape::Scalar, ValueShape::Table(MOUNT)]))),
    single_host_only_key("volumes_from", SCALARS),
    supported_key("working_dir", ValueShape::Scalar),
];

const BUILD: &[SchemaKey] = &[
    single_host_only_key("additional_contexts", ValueShape::Pairs),
    single_host_only_key("args", ValueShape::Pairs),
    single_host_only_key("cache_from", SCALARS),
    single_host_only_key("cache_to", SCALARS),
    single_host_only_key("context", ValueShape::Scalar),
    single_host_only_key("dockerfile", ValueShape::Scalar),
    single_host_only_key("dockerfile_inline", ValueShape::Scalar),
    unsupported_key("entitlements", SCALARS),
    single_host_only_key("extra_hosts", ValueShape::Either(&[SCALARS, ValueShape::Names(&ValueShape::Words)])),
    unsupported_key("isolation", ValueShape::Scalar),
    single_host_only_key("labels", ValueShape::Pairs),
    single_host_only_key("network", ValueShape::Scalar),
    single_host_only_key("no_cache", FLAG),
    single_host_only_key("no_cache_filter", ValueShape::Words),
    single_host_only_key("platforms", SCALARS),
    unsupported_key("privileged", FLAG),
    unsupported_key("provenance", ValueShape::Scalar),
    single_host_only_key("pull", FLAG),
    unsupported_key("sbom", ValueShape::Scalar),
    single_host_only_key(
        "secrets",
        ValueShape::List(&ValueShape::Either(&[ValueShape::Scalar, ValueShape::Table(FILE_REFERENCE)])),
    ),
    single_host_only_key("shm_size", BYTES),
    single_host_only_key("ssh", ValueShape::Pairs),
    single_host_only_key("tags", SCALARS),
    single_host_only_key("target", ValueShape::Scalar),
    single_host_only_key("ulimits", ULIMITS),
];

const HOOKS: ValueShape = ValueShape::List(&ValueShape::Table(HOOK));

const HOOK: &[SchemaKey] = &[
    single_host_only_key("command", ValueShape::Words),
    single_host_only_key("environment", ValueShape::Pairs),
    single_host_only_key("privileged", FLAG),
    single_host_only_key("user", ValueShape::Scalar),
    single_host_only_key("working_dir", ValueShape::Scalar),
];

const WATCH: &[SchemaKey] = &[
    single_host_only_key("action", ValueShape::Scalar),
    single_host_only_key("exec", ValueShape::Table(HOOK)),
    single_host_only_key("ignore", ValueShape::Words),
    single_host_only_key("include", ValueShape::Words),
    single_host_only_key("initial_sync", FLAG),
    single_host_only_key("path", ValueShape::Scalar),
    single_host_only_key("target", ValueShape::Scalar),
];

const FILE_REFERENCE: &[SchemaKey] = &[
    supported_key("source", ValueShape::Scalar),
    supported_key("target", ValueShape::Scalar),
    supported_key("uid", ValueShape::Scalar),
    supported_key("gid", ValueShape::Scalar),
    supported_key("mode", MODE),
];

const BLKIO: &[SchemaKey] = &[
    single_host_only_key("device_read_bps", RATES),
    single_host_only_key("device_read_iops", RATES),
    single_host_only_key("device_write_bps", RATES),
    single_host_only_key("device_write_iops", RATES),
    single_host_only_key("weight", INTEGER),
    single_host_only_key(
        "weight_device",
        ValueShape::List(&ValueShape::Table(&[
            single_host_only_key("path", ValueShape::Scalar),
            single_host_only_key("weight", INTEGER),
        ])),
    ),
];

const RATES: ValueShape = ValueShape::List(&ValueShape::Table(&[
    single_host_only_key("path", ValueShape::Scalar),
    single_host_only_key("rate", BYTES),
]));

const DEPENDENCY: &[SchemaKey] = &[
    supported_key("condition", ValueShape::Scalar),
    single_host_only_key("restart", FLAG),
    supported_key("required", FLAG),
];

const ENV_FILE: &[SchemaKey] = &[
    supported_key("path", ValueShape::Scalar),
    supported_key("required", FLAG),
    supported_key("format", ValueShape::Scalar),
];

const EXTENDS: &[SchemaKey] =
    &[supported_key("service", ValueShape::Scalar), supported_key("file", ValueShape::Scalar)];

const HEALTHCHECK: &[SchemaKey] = &[
    supported_key("disable", FLAG),
    supported_key("interval", DURATION),
    supported_key("retries", INTEGER),
    supported_key("start_interval", DURATION),
    supported_key("start_period", DURATION),
    supported_key("test", ValueShape::Words),
    supported_key("timeout", DURATION),
];

const LOGGING: &[SchemaKey] =
    &[supported_key("driver", ValueShape::Scalar), supported_key("options", ValueShape::Names(&ValueShape::Scalar))];

const SERVICE_NETWORK: &[SchemaKey] = &[
    supported_key("aliases", SCALARS),
    single_host_only_key("driver_opts", ValueShape::Names(&ValueShape::Scalar)),
    single_host_only_key("gw_priority", INTEGER),
    unsupported_key("interface_name", ValueShape::Scalar),
    single_host_only_key("ipv4_address", ValueShape::Scalar),
    single_host_only_key("ipv6_address", ValueShape::Scalar),
    single_host_only_key("link_local_ips", SCALARS),
    single_host_only_key("mac_address", ValueShape::Scalar),
    single_host_only_key("priority", INTEGER),
];

const PORT: &[SchemaKey] = &[
    unsupported_key("app_protocol", ValueShape::Scalar),
    supported_key("host_ip", ValueShape::Scalar),
    supported_key("mode", ValueShape::Scalar),
    supported_key("name", ValueShape::Scalar),
    supported_key("protocol", ValueShape::Scalar),
    supported_key("published", ValueShape::Scalar),
    supported_key("target", INTEGER),
];

const ULIMITS: ValueShape = ValueShape::Names(&ValueShape::Either(&[ValueShape::Scalar, ValueShape::Table(ULIMIT)]));

const ULIMIT: &[SchemaKey] = &[supported_key("hard", INTEGER), supported_key("soft", INTEGER)];

const MOUNT: &[SchemaKey] = &[
    supported_key(
        "bind",
        ValueShape::Table(&[
            single_host_only_key("create_host_path", FLAG),
            supported_key("propagation", ValueShape::Scalar),
            single_host_only_key("recursive", ValueShape::Scalar),
            single_host_only_key("selinux", ValueShape::Scalar),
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

const DEPLOY: &[SchemaKey] = &[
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

const LIMITS: &[SchemaKey] =
    &[supported_key("cpus", NUMBER), supported_key("memory", BYTES), supported_key("pids", INTEGER)];

const RESERVATIONS: &[SchemaKey] = &[
    supported_key("cpus", NUMBER),
    single_host_only_key("devices", ValueShape::List(&ValueShape::Any)),
    supported_key(
        "generic_resources",
        ValueShape::List(&ValueShape::Table(&[supported_key(
            "discrete_resource_spec",
            ValueShape::Table(&[supported_key("kind", ValueShape::Scalar), supported_key("value", INTEGER)]),
        )])),
    ),
    supported_key("memory", BYTES),
];

const UPDATE: &[SchemaKey] = &[
    supported_key("delay", DURATION),
    supported_key("failure_action", ValueShape::Scalar),
    supported_key("max_failure_ratio", NUMBER),
    supported_key("monitor", DURATION),
    supported_key("order", ValueShape::Scalar),
    supported_key("parallelism", INTEGER),
];

const NETWORK: &[SchemaKey] = &[
    supported_key("attachable", FLAG),
    supported_key("driver", ValueShape::Scalar),
    supported_key("driver_opts", ValueShape::Names(&ValueShape::Scalar)),
    single_host_only_key("enable_ipv4", FLAG),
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

const VOLUME: &[SchemaKey] = &[
    supported_key("driver", ValueShape::Scalar),
    supported_key("driver_opts", ValueShape::Names(&ValueShape::Scalar)),
    supported_key("external", EXTERNAL),
    supported_key("labels", ValueShape::Pairs),
    supported_key("name", ValueShape::Scalar),
];

const SECRET: &[SchemaKey] = &[
    supported_key("driver", ValueShape::Scalar),
    supported_key("driver_opts", ValueShape::Names(&ValueShape::Scalar)),
    supported_key("environment", ValueShape::Scalar),
    supported_key("external", EXTERNAL),
    supported_key("file", ValueShape::Scalar),
    supported_key("labels", ValueShape::Pairs),
    supported_key("name", ValueShape::Scalar),
    supported_key("template_driver", ValueShape::Scalar),
];

const CONFIG: &[SchemaKey] = &[
    supported_key("content", ValueShape::Scalar),
    supported_key("environment", ValueShape::Scalar),
    supported_key("external", EXTERNAL),
    supported_key("file", ValueShape::Scalar),
    supported_key("labels", ValueShape::Pairs),
    supported_key("name", ValueShape::Scalar),
    supported_key("template_driver", ValueShape::Scalar),
];
