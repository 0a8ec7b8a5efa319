//! The keys of the Compose Specification.

use crate::shape::{Key, Shape, Type, Use};

const fn supported(name: &'static str, shape: Shape) -> Key {
    Key { name, shape, used: Use::Both }
}

/// Declares a key that local projects support and swarm stacks ignore.
const fn local_only(name: &'static str, shape: Shape) -> Key {
    Key { name, shape, used: Use::Local }
}

const fn unsupported(name: &'static str, shape: Shape) -> Key {
    Key { name, shape, used: Use::Nobody }
}

const FLAG: Shape = Shape::Typed(Type::Flag);
const INTEGER: Shape = Shape::Typed(Type::Integer);
const NUMBER: Shape = Shape::Typed(Type::Number);
const BYTES: Shape = Shape::Typed(Type::Bytes);
const DURATION: Shape = Shape::Typed(Type::Duration);
const MODE: Shape = Shape::Typed(Type::Mode);
const SCALARS: Shape = Shape::List(&Shape::Scalar);

pub(crate) const ROOT: Shape = Shape::Table(&[
    supported("version", Shape::Scalar),
    local_only("name", Shape::Scalar),
    supported("include", Shape::List(&Shape::Either(&[Shape::Scalar, Shape::Table(INCLUDE)]))),
    supported("services", Shape::Names(&Shape::Table(SERVICE))),
    supported("networks", Shape::Names(&Shape::Table(NETWORK))),
    supported("volumes", Shape::Names(&Shape::Table(VOLUME))),
    supported("secrets", Shape::Names(&Shape::Table(SECRET))),
    supported("configs", Shape::Names(&Shape::Table(CONFIG))),
    unsupported("models", Shape::Any),
]);

const INCLUDE: &[Key] = &[
    supported("path", Shape::Words),
    supported("env_file", Shape::Words),
    supported("project_directory", Shape::Scalar),
];

const EXTERNAL: Shape = Shape::Either(&[FLAG, Shape::Table(&[supported("name", Shape::Scalar)])]);

pub(crate) const SERVICE: &[Key] = &[
    local_only("annotations", Shape::Pairs),
    local_only("attach", FLAG),
    local_only("blkio_config", Shape::Table(BLKIO)),
    Key { name: "build", shape: Shape::Either(&[Shape::Scalar, Shape::Table(BUILD)]), used: Use::Unread },
    supported("cap_add", SCALARS),
    supported("cap_drop", SCALARS),
    local_only("cgroup", Shape::Scalar),
    local_only("cgroup_parent", Shape::Scalar),
    local_only("cgroupns_mode", Shape::Scalar),
    supported("command", Shape::Words),
    supported("configs", Shape::List(&Shape::Either(&[Shape::Scalar, Shape::Table(FILE_REFERENCE)]))),
    local_only("container_name", Shape::Scalar),
    unsupported("cpu_count", INTEGER),
    unsupported("cpu_percent", NUMBER),
    local_only("cpu_period", INTEGER),
    local_only("cpu_quota", INTEGER),
    unsupported("cpu_rt_period", Shape::Scalar),
    unsupported("cpu_rt_runtime", Shape::Scalar),
    local_only("cpu_shares", INTEGER),
    supported("cpus", NUMBER),
    local_only("cpuset", Shape::Scalar),
    unsupported("credential_spec", Shape::Any),
    supported("depends_on", Shape::Either(&[SCALARS, Shape::Names(&Shape::Table(DEPENDENCY))])),
    supported("deploy", Shape::Table(DEPLOY)),
    local_only("develop", Shape::Table(&[local_only("watch", Shape::List(&Shape::Table(WATCH)))])),
    local_only("device_cgroup_rules", SCALARS),
    local_only("devices", Shape::List(&Shape::Any)),
    supported("dns", Shape::Words),
    supported("dns_opt", SCALARS),
    supported("dns_search", Shape::Words),
    local_only("domainname", Shape::Scalar),
    supported("entrypoint", Shape::Words),
    supported(
        "env_file",
        Shape::Either(&[Shape::Scalar, Shape::List(&Shape::Either(&[Shape::Scalar, Shape::Table(ENV_FILE)]))]),
    ),
    supported("environment", Shape::Pairs),
    local_only("expose", SCALARS),
    supported("extends", Shape::Either(&[Shape::Scalar, Shape::Table(EXTENDS)])),
    local_only("external_links", SCALARS),
    supported("extra_hosts", Shape::Either(&[SCALARS, Shape::Names(&Shape::Words)])),
    local_only("gpus", Shape::Any),
    supported("group_add", SCALARS),
    supported("healthcheck", Shape::Table(HEALTHCHECK)),
    supported("hostname", Shape::Scalar),
    supported("image", Shape::Scalar),
    supported("init", FLAG),
    local_only("ipc", Shape::Scalar),
    supported("isolation", Shape::Scalar),
    local_only("label_file", Shape::Words),
    supported("labels", Shape::Pairs),
    local_only("links", SCALARS),
    supported("logging", Shape::Table(LOGGING)),
    local_only("mac_address", Shape::Scalar),
    supported("mem_limit", BYTES),
    supported("mem_reservation", BYTES),
    local_only("mem_swappiness", BYTES),
    local_only("memswap_limit", BYTES),
    unsupported("models", Shape::Any),
    local_only("network_mode", Shape::Scalar),
    supported("networks", Shape::Either(&[SCALARS, Shape::Names(&Shape::Table(SERVICE_NETWORK))])),
    local_only("oom_kill_disable", FLAG),
    supported("oom_score_adj", INTEGER),
    local_only("pid", Shape::Scalar),
    supported("pids_limit", INTEGER),
    local_only("platform", Shape::Scalar),
    supported("ports", Shape::List(&Shape::Either(&[Shape::Scalar, Shape::Table(PORT)]))),
    local_only("post_start", HOOKS),
    local_only("pre_start", Shape::List(&Shape::Any)),
    local_only("pre_stop", HOOKS),
    local_only("privileged", FLAG),
    supported("profiles", SCALARS),
    unsupported("provider", Shape::Any),
    local_only("pull_policy", Shape::Scalar),
    unsupported("pull_refresh_after", Shape::Scalar),
    supported("read_only", FLAG),
    supported("restart", Shape::Scalar),
    local_only("runtime", Shape::Scalar),
    supported("scale", INTEGER),
    supported("secrets", Shape::List(&Shape::Either(&[Shape::Scalar, Shape::Table(FILE_REFERENCE)]))),
    local_only("security_opt", SCALARS),
    local_only("shm_size", BYTES),
    supported("stdin_open", FLAG),
    supported("stop_grace_period", DURATION),
    supported("stop_signal", Shape::Scalar),
    local_only("storage_opt", Shape::Names(&Shape::Scalar)),
    supported("sysctls", Shape::Pairs),
    supported("tmpfs", Shape::Words),
    supported("tty", FLAG),
    supported("ulimits", ULIMITS),
    unsupported("use_api_socket", FLAG),
    supported("user", Shape::Scalar),
    local_only("userns_mode", Shape::Scalar),
    local_only("uts", Shape::Scalar),
    unsupported("volume_driver", Shape::Scalar),
    supported("volumes", Shape::List(&Shape::Either(&[Shape::Scalar, Shape::Table(MOUNT)]))),
    local_only("volumes_from", SCALARS),
    supported("working_dir", Shape::Scalar),
];

const BUILD: &[Key] = &[
    local_only("additional_contexts", Shape::Pairs),
    local_only("args", Shape::Pairs),
    local_only("cache_from", SCALARS),
    local_only("cache_to", SCALARS),
    local_only("context", Shape::Scalar),
    local_only("dockerfile", Shape::Scalar),
    local_only("dockerfile_inline", Shape::Scalar),
    unsupported("entitlements", SCALARS),
    local_only("extra_hosts", Shape::Either(&[SCALARS, Shape::Names(&Shape::Words)])),
    unsupported("isolation", Shape::Scalar),
    local_only("labels", Shape::Pairs),
    local_only("network", Shape::Scalar),
    local_only("no_cache", FLAG),
    local_only("no_cache_filter", Shape::Words),
    local_only("platforms", SCALARS),
    unsupported("privileged", FLAG),
    unsupported("provenance", Shape::Scalar),
    local_only("pull", FLAG),
    unsupported("sbom", Shape::Scalar),
    local_only("secrets", Shape::List(&Shape::Either(&[Shape::Scalar, Shape::Table(FILE_REFERENCE)]))),
    local_only("shm_size", BYTES),
    local_only("ssh", Shape::Pairs),
    local_only("tags", SCALARS),
    local_only("target", Shape::Scalar),
    local_only("ulimits", ULIMITS),
];

const HOOKS: Shape = Shape::List(&Shape::Table(HOOK));

const HOOK: &[Key] = &[
    local_only("command", Shape::Words),
    local_only("environment", Shape::Pairs),
    local_only("privileged", FLAG),
    local_only("user", Shape::Scalar),
    local_only("working_dir", Shape::Scalar),
];

const WATCH: &[Key] = &[
    local_only("action", Shape::Scalar),
    local_only("exec", Shape::Table(HOOK)),
    local_only("ignore", Shape::Words),
    local_only("include", Shape::Words),
    local_only("initial_sync", FLAG),
    local_only("path", Shape::Scalar),
    local_only("target", Shape::Scalar),
];

const FILE_REFERENCE: &[Key] = &[
    supported("source", Shape::Scalar),
    supported("target", Shape::Scalar),
    supported("uid", Shape::Scalar),
    supported("gid", Shape::Scalar),
    supported("mode", MODE),
];

const BLKIO: &[Key] = &[
    local_only("device_read_bps", RATES),
    local_only("device_read_iops", RATES),
    local_only("device_write_bps", RATES),
    local_only("device_write_iops", RATES),
    local_only("weight", INTEGER),
    local_only(
        "weight_device",
        Shape::List(&Shape::Table(&[local_only("path", Shape::Scalar), local_only("weight", INTEGER)])),
    ),
];

const RATES: Shape = Shape::List(&Shape::Table(&[local_only("path", Shape::Scalar), local_only("rate", BYTES)]));

const DEPENDENCY: &[Key] =
    &[supported("condition", Shape::Scalar), local_only("restart", FLAG), supported("required", FLAG)];

const ENV_FILE: &[Key] =
    &[supported("path", Shape::Scalar), supported("required", FLAG), supported("format", Shape::Scalar)];

const EXTENDS: &[Key] = &[supported("service", Shape::Scalar), supported("file", Shape::Scalar)];

const HEALTHCHECK: &[Key] = &[
    supported("disable", FLAG),
    supported("interval", DURATION),
    supported("retries", INTEGER),
    supported("start_interval", DURATION),
    supported("start_period", DURATION),
    supported("test", Shape::Words),
    supported("timeout", DURATION),
];

const LOGGING: &[Key] = &[supported("driver", Shape::Scalar), supported("options", Shape::Names(&Shape::Scalar))];

const SERVICE_NETWORK: &[Key] = &[
    supported("aliases", SCALARS),
    local_only("driver_opts", Shape::Names(&Shape::Scalar)),
    local_only("gw_priority", INTEGER),
    unsupported("interface_name", Shape::Scalar),
    local_only("ipv4_address", Shape::Scalar),
    local_only("ipv6_address", Shape::Scalar),
    local_only("link_local_ips", SCALARS),
    local_only("mac_address", Shape::Scalar),
    local_only("priority", INTEGER),
];

const PORT: &[Key] = &[
    unsupported("app_protocol", Shape::Scalar),
    supported("host_ip", Shape::Scalar),
    supported("mode", Shape::Scalar),
    supported("name", Shape::Scalar),
    supported("protocol", Shape::Scalar),
    supported("published", Shape::Scalar),
    supported("target", INTEGER),
];

const ULIMITS: Shape = Shape::Names(&Shape::Either(&[Shape::Scalar, Shape::Table(ULIMIT)]));

const ULIMIT: &[Key] = &[supported("hard", INTEGER), supported("soft", INTEGER)];

const MOUNT: &[Key] = &[
    supported(
        "bind",
        Shape::Table(&[
            local_only("create_host_path", FLAG),
            supported("propagation", Shape::Scalar),
            local_only("recursive", Shape::Scalar),
            local_only("selinux", Shape::Scalar),
        ]),
    ),
    supported("consistency", Shape::Scalar),
    supported("image", Shape::Table(&[supported("subpath", Shape::Scalar)])),
    supported("read_only", FLAG),
    supported("source", Shape::Scalar),
    supported("target", Shape::Scalar),
    supported("tmpfs", Shape::Table(&[supported("mode", INTEGER), supported("size", BYTES)])),
    supported("type", Shape::Scalar),
    supported(
        "volume",
        Shape::Table(&[
            supported("labels", Shape::Pairs),
            supported("nocopy", FLAG),
            supported("subpath", Shape::Scalar),
        ]),
    ),
];

const DEPLOY: &[Key] = &[
    supported("endpoint_mode", Shape::Scalar),
    supported("labels", Shape::Pairs),
    supported("mode", Shape::Scalar),
    supported(
        "placement",
        Shape::Table(&[
            supported("constraints", SCALARS),
            supported("max_replicas_per_node", INTEGER),
            supported("preferences", Shape::List(&Shape::Table(&[supported("spread", Shape::Scalar)]))),
        ]),
    ),
    supported("replicas", INTEGER),
    supported(
        "resources",
        Shape::Table(&[
            supported("limits", Shape::Table(LIMITS)),
            supported("reservations", Shape::Table(RESERVATIONS)),
        ]),
    ),
    supported(
        "restart_policy",
        Shape::Table(&[
            supported("condition", Shape::Scalar),
            supported("delay", DURATION),
            supported("max_attempts", INTEGER),
            supported("window", DURATION),
        ]),
    ),
    supported("rollback_config", Shape::Table(UPDATE)),
    supported("update_config", Shape::Table(UPDATE)),
];

const LIMITS: &[Key] = &[supported("cpus", NUMBER), supported("memory", BYTES), supported("pids", INTEGER)];

const RESERVATIONS: &[Key] = &[
    supported("cpus", NUMBER),
    local_only("devices", Shape::List(&Shape::Any)),
    supported(
        "generic_resources",
        Shape::List(&Shape::Table(&[supported(
            "discrete_resource_spec",
            Shape::Table(&[supported("kind", Shape::Scalar), supported("value", INTEGER)]),
        )])),
    ),
    supported("memory", BYTES),
];

const UPDATE: &[Key] = &[
    supported("delay", DURATION),
    supported("failure_action", Shape::Scalar),
    supported("max_failure_ratio", NUMBER),
    supported("monitor", DURATION),
    supported("order", Shape::Scalar),
    supported("parallelism", INTEGER),
];

const NETWORK: &[Key] = &[
    supported("attachable", FLAG),
    supported("driver", Shape::Scalar),
    supported("driver_opts", Shape::Names(&Shape::Scalar)),
    local_only("enable_ipv4", FLAG),
    supported("enable_ipv6", FLAG),
    supported("external", EXTERNAL),
    supported("internal", FLAG),
    supported(
        "ipam",
        Shape::Table(&[
            supported(
                "config",
                Shape::List(&Shape::Table(&[
                    supported("aux_addresses", Shape::Names(&Shape::Scalar)),
                    supported("gateway", Shape::Scalar),
                    supported("ip_range", Shape::Scalar),
                    supported("subnet", Shape::Scalar),
                ])),
            ),
            supported("driver", Shape::Scalar),
            supported("options", Shape::Names(&Shape::Scalar)),
        ]),
    ),
    supported("labels", Shape::Pairs),
    supported("name", Shape::Scalar),
];

const VOLUME: &[Key] = &[
    supported("driver", Shape::Scalar),
    supported("driver_opts", Shape::Names(&Shape::Scalar)),
    supported("external", EXTERNAL),
    supported("labels", Shape::Pairs),
    supported("name", Shape::Scalar),
];

const SECRET: &[Key] = &[
    supported("driver", Shape::Scalar),
    supported("driver_opts", Shape::Names(&Shape::Scalar)),
    supported("environment", Shape::Scalar),
    supported("external", EXTERNAL),
    supported("file", Shape::Scalar),
    supported("labels", Shape::Pairs),
    supported("name", Shape::Scalar),
    supported("template_driver", Shape::Scalar),
];

const CONFIG: &[Key] = &[
    supported("content", Shape::Scalar),
    supported("environment", Shape::Scalar),
    supported("external", EXTERNAL),
    supported("file", Shape::Scalar),
    supported("labels", Shape::Pairs),
    supported("name", Shape::Scalar),
    supported("template_driver", Shape::Scalar),
];
