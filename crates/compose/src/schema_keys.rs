//! The keys of the Compose Specification.

use crate::shape::{Key, KeySupport, Shape, Type};

const fn supported_key(name: &'static str, shape: Shape) -> Key {
    Key { name, shape, used: KeySupport::Both }
}

/// Declares a key that local projects support and swarm stacks ignore.
const fn local_only_key(name: &'static str, shape: Shape) -> Key {
    Key { name, shape, used: KeySupport::Local }
}

const fn unsupported_key(name: &'static str, shape: Shape) -> Key {
    Key { name, shape, used: KeySupport::Unsupported }
}

const FLAG: Shape = Shape::Typed(Type::Flag);
const INTEGER: Shape = Shape::Typed(Type::Integer);
const NUMBER: Shape = Shape::Typed(Type::Number);
const BYTES: Shape = Shape::Typed(Type::Bytes);
const DURATION: Shape = Shape::Typed(Type::Duration);
const MODE: Shape = Shape::Typed(Type::Mode);
const SCALARS: Shape = Shape::List(&Shape::Scalar);

pub(crate) const ROOT: Shape = Shape::Table(&[
    supported_key("version", Shape::Scalar),
    local_only_key("name", Shape::Scalar),
    supported_key("include", Shape::List(&Shape::Either(&[Shape::Scalar, Shape::Table(INCLUDE)]))),
    supported_key("services", Shape::Names(&Shape::Table(SERVICE))),
    supported_key("networks", Shape::Names(&Shape::Table(NETWORK))),
    supported_key("volumes", Shape::Names(&Shape::Table(VOLUME))),
    supported_key("secrets", Shape::Names(&Shape::Table(SECRET))),
    supported_key("configs", Shape::Names(&Shape::Table(CONFIG))),
    unsupported_key("models", Shape::Any),
]);

const INCLUDE: &[Key] = &[
    supported_key("path", Shape::Words),
    supported_key("env_file", Shape::Words),
    supported_key("project_directory", Shape::Scalar),
];

const EXTERNAL: Shape = Shape::Either(&[FLAG, Shape::Table(&[supported_key("name", Shape::Scalar)])]);

pub(crate) const SERVICE: &[Key] = &[
    local_only_key("annotations", Shape::Pairs),
    local_only_key("attach", FLAG),
    local_only_key("blkio_config", Shape::Table(BLKIO)),
    Key { name: "build", shape: Shape::Either(&[Shape::Scalar, Shape::Table(BUILD)]), used: KeySupport::Unread },
    supported_key("cap_add", SCALARS),
    supported_key("cap_drop", SCALARS),
    local_only_key("cgroup", Shape::Scalar),
    local_only_key("cgroup_parent", Shape::Scalar),
    local_only_key("cgroupns_mode", Shape::Scalar),
    supported_key("command", Shape::Words),
    supported_key("configs", Shape::List(&Shape::Either(&[Shape::Scalar, Shape::Table(FILE_REFERENCE)]))),
    local_only_key("container_name", Shape::Scalar),
    unsupported_key("cpu_count", INTEGER),
    unsupported_key("cpu_percent", NUMBER),
    local_only_key("cpu_period", INTEGER),
    local_only_key("cpu_quota", INTEGER),
    unsupported_key("cpu_rt_period", Shape::Scalar),
    unsupported_key("cpu_rt_runtime", Shape::Scalar),
    local_only_key("cpu_shares", INTEGER),
    supported_key("cpus", NUMBER),
    local_only_key("cpuset", Shape::Scalar),
    unsupported_key("credential_spec", Shape::Any),
    supported_key("depends_on", Shape::Either(&[SCALARS, Shape::Names(&Shape::Table(DEPENDENCY))])),
    supported_key("deploy", Shape::Table(DEPLOY)),
    local_only_key("develop", Shape::Table(&[local_only_key("watch", Shape::List(&Shape::Table(WATCH)))])),
    local_only_key("device_cgroup_rules", SCALARS),
    local_only_key("devices", Shape::List(&Shape::Any)),
    supported_key("dns", Shape::Words),
    supported_key("dns_opt", SCALARS),
    supported_key("dns_search", Shape::Words),
    local_only_key("domainname", Shape::Scalar),
    supported_key("entrypoint", Shape::Words),
    supported_key(
        "env_file",
        Shape::Either(&[Shape::Scalar, Shape::List(&Shape::Either(&[Shape::Scalar, Shape::Table(ENV_FILE)]))]),
    ),
    supported_key("environment", Shape::Pairs),
    local_only_key("expose", SCALARS),
    supported_key("extends", Shape::Either(&[Shape::Scalar, Shape::Table(EXTENDS)])),
    local_only_key("external_links", SCALARS),
    supported_key("extra_hosts", Shape::Either(&[SCALARS, Shape::Names(&Shape::Words)])),
    local_only_key("gpus", Shape::Any),
    supported_key("group_add", SCALARS),
    supported_key("healthcheck", Shape::Table(HEALTHCHECK)),
    supported_key("hostname", Shape::Scalar),
    supported_key("image", Shape::Scalar),
    supported_key("init", FLAG),
    local_only_key("ipc", Shape::Scalar),
    supported_key("isolation", Shape::Scalar),
    local_only_key("label_file", Shape::Words),
    supported_key("labels", Shape::Pairs),
    local_only_key("links", SCALARS),
    supported_key("logging", Shape::Table(LOGGING)),
    local_only_key("mac_address", Shape::Scalar),
    supported_key("mem_limit", BYTES),
    supported_key("mem_reservation", BYTES),
    local_only_key("mem_swappiness", BYTES),
    local_only_key("memswap_limit", BYTES),
    unsupported_key("models", Shape::Any),
    local_only_key("network_mode", Shape::Scalar),
    supported_key("networks", Shape::Either(&[SCALARS, Shape::Names(&Shape::Table(SERVICE_NETWORK))])),
    local_only_key("oom_kill_disable", FLAG),
    supported_key("oom_score_adj", INTEGER),
    local_only_key("pid", Shape::Scalar),
    supported_key("pids_limit", INTEGER),
    local_only_key("platform", Shape::Scalar),
    supported_key("ports", Shape::List(&Shape::Either(&[Shape::Scalar, Shape::Table(PORT)]))),
    local_only_key("post_start", HOOKS),
    local_only_key("pre_start", Shape::List(&Shape::Any)),
    local_only_key("pre_stop", HOOKS),
    local_only_key("privileged", FLAG),
    supported_key("profiles", SCALARS),
    unsupported_key("provider", Shape::Any),
    local_only_key("pull_policy", Shape::Scalar),
    unsupported_key("pull_refresh_after", Shape::Scalar),
    supported_key("read_only", FLAG),
    supported_key("restart", Shape::Scalar),
    local_only_key("runtime", Shape::Scalar),
    supported_key("scale", INTEGER),
    supported_key("secrets", Shape::List(&Shape::Either(&[Shape::Scalar, Shape::Table(FILE_REFERENCE)]))),
    local_only_key("security_opt", SCALARS),
    local_only_key("shm_size", BYTES),
    supported_key("stdin_open", FLAG),
    supported_key("stop_grace_period", DURATION),
    supported_key("stop_signal", Shape::Scalar),
    local_only_key("storage_opt", Shape::Names(&Shape::Scalar)),
    supported_key("sysctls", Shape::Pairs),
    supported_key("tmpfs", Shape::Words),
    supported_key("tty", FLAG),
    supported_key("ulimits", ULIMITS),
    unsupported_key("use_api_socket", FLAG),
    supported_key("user", Shape::Scalar),
    local_only_key("userns_mode", Shape::Scalar),
    local_only_key("uts", Shape::Scalar),
    unsupported_key("volume_driver", Shape::Scalar),
    supported_key("volumes", Shape::List(&Shape::Either(&[Shape::Scalar, Shape::Table(MOUNT)]))),
    local_only_key("volumes_from", SCALARS),
    supported_key("working_dir", Shape::Scalar),
];

const BUILD: &[Key] = &[
    local_only_key("additional_contexts", Shape::Pairs),
    local_only_key("args", Shape::Pairs),
    local_only_key("cache_from", SCALARS),
    local_only_key("cache_to", SCALARS),
    local_only_key("context", Shape::Scalar),
    local_only_key("dockerfile", Shape::Scalar),
    local_only_key("dockerfile_inline", Shape::Scalar),
    unsupported_key("entitlements", SCALARS),
    local_only_key("extra_hosts", Shape::Either(&[SCALARS, Shape::Names(&Shape::Words)])),
    unsupported_key("isolation", Shape::Scalar),
    local_only_key("labels", Shape::Pairs),
    local_only_key("network", Shape::Scalar),
    local_only_key("no_cache", FLAG),
    local_only_key("no_cache_filter", Shape::Words),
    local_only_key("platforms", SCALARS),
    unsupported_key("privileged", FLAG),
    unsupported_key("provenance", Shape::Scalar),
    local_only_key("pull", FLAG),
    unsupported_key("sbom", Shape::Scalar),
    local_only_key("secrets", Shape::List(&Shape::Either(&[Shape::Scalar, Shape::Table(FILE_REFERENCE)]))),
    local_only_key("shm_size", BYTES),
    local_only_key("ssh", Shape::Pairs),
    local_only_key("tags", SCALARS),
    local_only_key("target", Shape::Scalar),
    local_only_key("ulimits", ULIMITS),
];

const HOOKS: Shape = Shape::List(&Shape::Table(HOOK));

const HOOK: &[Key] = &[
    local_only_key("command", Shape::Words),
    local_only_key("environment", Shape::Pairs),
    local_only_key("privileged", FLAG),
    local_only_key("user", Shape::Scalar),
    local_only_key("working_dir", Shape::Scalar),
];

const WATCH: &[Key] = &[
    local_only_key("action", Shape::Scalar),
    local_only_key("exec", Shape::Table(HOOK)),
    local_only_key("ignore", Shape::Words),
    local_only_key("include", Shape::Words),
    local_only_key("initial_sync", FLAG),
    local_only_key("path", Shape::Scalar),
    local_only_key("target", Shape::Scalar),
];

const FILE_REFERENCE: &[Key] = &[
    supported_key("source", Shape::Scalar),
    supported_key("target", Shape::Scalar),
    supported_key("uid", Shape::Scalar),
    supported_key("gid", Shape::Scalar),
    supported_key("mode", MODE),
];

const BLKIO: &[Key] = &[
    local_only_key("device_read_bps", RATES),
    local_only_key("device_read_iops", RATES),
    local_only_key("device_write_bps", RATES),
    local_only_key("device_write_iops", RATES),
    local_only_key("weight", INTEGER),
    local_only_key(
        "weight_device",
        Shape::List(&Shape::Table(&[local_only_key("path", Shape::Scalar), local_only_key("weight", INTEGER)])),
    ),
];

const RATES: Shape =
    Shape::List(&Shape::Table(&[local_only_key("path", Shape::Scalar), local_only_key("rate", BYTES)]));

const DEPENDENCY: &[Key] =
    &[supported_key("condition", Shape::Scalar), local_only_key("restart", FLAG), supported_key("required", FLAG)];

const ENV_FILE: &[Key] =
    &[supported_key("path", Shape::Scalar), supported_key("required", FLAG), supported_key("format", Shape::Scalar)];

const EXTENDS: &[Key] = &[supported_key("service", Shape::Scalar), supported_key("file", Shape::Scalar)];

const HEALTHCHECK: &[Key] = &[
    supported_key("disable", FLAG),
    supported_key("interval", DURATION),
    supported_key("retries", INTEGER),
    supported_key("start_interval", DURATION),
    supported_key("start_period", DURATION),
    supported_key("test", Shape::Words),
    supported_key("timeout", DURATION),
];

const LOGGING: &[Key] =
    &[supported_key("driver", Shape::Scalar), supported_key("options", Shape::Names(&Shape::Scalar))];

const SERVICE_NETWORK: &[Key] = &[
    supported_key("aliases", SCALARS),
    local_only_key("driver_opts", Shape::Names(&Shape::Scalar)),
    local_only_key("gw_priority", INTEGER),
    unsupported_key("interface_name", Shape::Scalar),
    local_only_key("ipv4_address", Shape::Scalar),
    local_only_key("ipv6_address", Shape::Scalar),
    local_only_key("link_local_ips", SCALARS),
    local_only_key("mac_address", Shape::Scalar),
    local_only_key("priority", INTEGER),
];

const PORT: &[Key] = &[
    unsupported_key("app_protocol", Shape::Scalar),
    supported_key("host_ip", Shape::Scalar),
    supported_key("mode", Shape::Scalar),
    supported_key("name", Shape::Scalar),
    supported_key("protocol", Shape::Scalar),
    supported_key("published", Shape::Scalar),
    supported_key("target", INTEGER),
];

const ULIMITS: Shape = Shape::Names(&Shape::Either(&[Shape::Scalar, Shape::Table(ULIMIT)]));

const ULIMIT: &[Key] = &[supported_key("hard", INTEGER), supported_key("soft", INTEGER)];

const MOUNT: &[Key] = &[
    supported_key(
        "bind",
        Shape::Table(&[
            local_only_key("create_host_path", FLAG),
            supported_key("propagation", Shape::Scalar),
            local_only_key("recursive", Shape::Scalar),
            local_only_key("selinux", Shape::Scalar),
        ]),
    ),
    supported_key("consistency", Shape::Scalar),
    supported_key("image", Shape::Table(&[supported_key("subpath", Shape::Scalar)])),
    supported_key("read_only", FLAG),
    supported_key("source", Shape::Scalar),
    supported_key("target", Shape::Scalar),
    supported_key("tmpfs", Shape::Table(&[supported_key("mode", INTEGER), supported_key("size", BYTES)])),
    supported_key("type", Shape::Scalar),
    supported_key(
        "volume",
        Shape::Table(&[
            supported_key("labels", Shape::Pairs),
            supported_key("nocopy", FLAG),
            supported_key("subpath", Shape::Scalar),
        ]),
    ),
];

const DEPLOY: &[Key] = &[
    supported_key("endpoint_mode", Shape::Scalar),
    supported_key("labels", Shape::Pairs),
    supported_key("mode", Shape::Scalar),
    supported_key(
        "placement",
        Shape::Table(&[
            supported_key("constraints", SCALARS),
            supported_key("max_replicas_per_node", INTEGER),
            supported_key("preferences", Shape::List(&Shape::Table(&[supported_key("spread", Shape::Scalar)]))),
        ]),
    ),
    supported_key("replicas", INTEGER),
    supported_key(
        "resources",
        Shape::Table(&[
            supported_key("limits", Shape::Table(LIMITS)),
            supported_key("reservations", Shape::Table(RESERVATIONS)),
        ]),
    ),
    supported_key(
        "restart_policy",
        Shape::Table(&[
            supported_key("condition", Shape::Scalar),
            supported_key("delay", DURATION),
            supported_key("max_attempts", INTEGER),
            supported_key("window", DURATION),
        ]),
    ),
    supported_key("rollback_config", Shape::Table(UPDATE)),
    supported_key("update_config", Shape::Table(UPDATE)),
];

const LIMITS: &[Key] = &[supported_key("cpus", NUMBER), supported_key("memory", BYTES), supported_key("pids", INTEGER)];

const RESERVATIONS: &[Key] = &[
    supported_key("cpus", NUMBER),
    local_only_key("devices", Shape::List(&Shape::Any)),
    supported_key(
        "generic_resources",
        Shape::List(&Shape::Table(&[supported_key(
            "discrete_resource_spec",
            Shape::Table(&[supported_key("kind", Shape::Scalar), supported_key("value", INTEGER)]),
        )])),
    ),
    supported_key("memory", BYTES),
];

const UPDATE: &[Key] = &[
    supported_key("delay", DURATION),
    supported_key("failure_action", Shape::Scalar),
    supported_key("max_failure_ratio", NUMBER),
    supported_key("monitor", DURATION),
    supported_key("order", Shape::Scalar),
    supported_key("parallelism", INTEGER),
];

const NETWORK: &[Key] = &[
    supported_key("attachable", FLAG),
    supported_key("driver", Shape::Scalar),
    supported_key("driver_opts", Shape::Names(&Shape::Scalar)),
    local_only_key("enable_ipv4", FLAG),
    supported_key("enable_ipv6", FLAG),
    supported_key("external", EXTERNAL),
    supported_key("internal", FLAG),
    supported_key(
        "ipam",
        Shape::Table(&[
            supported_key(
                "config",
                Shape::List(&Shape::Table(&[
                    supported_key("aux_addresses", Shape::Names(&Shape::Scalar)),
                    supported_key("gateway", Shape::Scalar),
                    supported_key("ip_range", Shape::Scalar),
                    supported_key("subnet", Shape::Scalar),
                ])),
            ),
            supported_key("driver", Shape::Scalar),
            supported_key("options", Shape::Names(&Shape::Scalar)),
        ]),
    ),
    supported_key("labels", Shape::Pairs),
    supported_key("name", Shape::Scalar),
];

const VOLUME: &[Key] = &[
    supported_key("driver", Shape::Scalar),
    supported_key("driver_opts", Shape::Names(&Shape::Scalar)),
    supported_key("external", EXTERNAL),
    supported_key("labels", Shape::Pairs),
    supported_key("name", Shape::Scalar),
];

const SECRET: &[Key] = &[
    supported_key("driver", Shape::Scalar),
    supported_key("driver_opts", Shape::Names(&Shape::Scalar)),
    supported_key("environment", Shape::Scalar),
    supported_key("external", EXTERNAL),
    supported_key("file", Shape::Scalar),
    supported_key("labels", Shape::Pairs),
    supported_key("name", Shape::Scalar),
    supported_key("template_driver", Shape::Scalar),
];

const CONFIG: &[Key] = &[
    supported_key("content", Shape::Scalar),
    supported_key("environment", Shape::Scalar),
    supported_key("external", EXTERNAL),
    supported_key("file", Shape::Scalar),
    supported_key("labels", Shape::Pairs),
    supported_key("name", Shape::Scalar),
    supported_key("template_driver", Shape::Scalar),
];
