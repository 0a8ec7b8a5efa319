//! The keys of the Compose Specification.

use crate::shape::{Key, Shape, Type, Use};

const fn yes(name: &'static str, shape: Shape) -> Key {
    Key { name, shape, used: Use::Both }
}

/// Declares a key that local projects support and swarm stacks ignore.
const fn no(name: &'static str, shape: Shape) -> Key {
    Key { name, shape, used: Use::Local }
}

const fn never(name: &'static str, shape: Shape) -> Key {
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
    yes("version", Shape::Scalar),
    no("name", Shape::Scalar),
    yes("include", Shape::List(&Shape::Either(&[Shape::Scalar, Shape::Table(INCLUDE)]))),
    yes("services", Shape::Names(&Shape::Table(SERVICE))),
    yes("networks", Shape::Names(&Shape::Table(NETWORK))),
    yes("volumes", Shape::Names(&Shape::Table(VOLUME))),
    yes("secrets", Shape::Names(&Shape::Table(SECRET))),
    yes("configs", Shape::Names(&Shape::Table(CONFIG))),
    never("models", Shape::Any),
]);

const INCLUDE: &[Key] =
    &[yes("path", Shape::Words), yes("env_file", Shape::Words), yes("project_directory", Shape::Scalar)];

const EXTERNAL: Shape = Shape::Either(&[FLAG, Shape::Table(&[yes("name", Shape::Scalar)])]);

pub(crate) const SERVICE: &[Key] = &[
    no("annotations", Shape::Pairs),
    no("attach", FLAG),
    no("blkio_config", Shape::Table(BLKIO)),
    Key { name: "build", shape: Shape::Either(&[Shape::Scalar, Shape::Table(BUILD)]), used: Use::Unread },
    yes("cap_add", SCALARS),
    yes("cap_drop", SCALARS),
    no("cgroup", Shape::Scalar),
    no("cgroup_parent", Shape::Scalar),
    no("cgroupns_mode", Shape::Scalar),
    yes("command", Shape::Words),
    yes("configs", Shape::List(&Shape::Either(&[Shape::Scalar, Shape::Table(FILE_REFERENCE)]))),
    no("container_name", Shape::Scalar),
    never("cpu_count", INTEGER),
    never("cpu_percent", NUMBER),
    no("cpu_period", INTEGER),
    no("cpu_quota", INTEGER),
    never("cpu_rt_period", Shape::Scalar),
    never("cpu_rt_runtime", Shape::Scalar),
    no("cpu_shares", INTEGER),
    yes("cpus", NUMBER),
    no("cpuset", Shape::Scalar),
    never("credential_spec", Shape::Any),
    yes("depends_on", Shape::Either(&[SCALARS, Shape::Names(&Shape::Table(DEPENDENCY))])),
    yes("deploy", Shape::Table(DEPLOY)),
    no("develop", Shape::Table(&[no("watch", Shape::List(&Shape::Table(WATCH)))])),
    no("device_cgroup_rules", SCALARS),
    no("devices", Shape::List(&Shape::Any)),
    yes("dns", Shape::Words),
    yes("dns_opt", SCALARS),
    yes("dns_search", Shape::Words),
    no("domainname", Shape::Scalar),
    yes("entrypoint", Shape::Words),
    yes(
        "env_file",
        Shape::Either(&[Shape::Scalar, Shape::List(&Shape::Either(&[Shape::Scalar, Shape::Table(ENV_FILE)]))]),
    ),
    yes("environment", Shape::Pairs),
    no("expose", SCALARS),
    yes("extends", Shape::Either(&[Shape::Scalar, Shape::Table(EXTENDS)])),
    no("external_links", SCALARS),
    yes("extra_hosts", Shape::Either(&[SCALARS, Shape::Names(&Shape::Words)])),
    no("gpus", Shape::Any),
    yes("group_add", SCALARS),
    yes("healthcheck", Shape::Table(HEALTHCHECK)),
    yes("hostname", Shape::Scalar),
    yes("image", Shape::Scalar),
    yes("init", FLAG),
    no("ipc", Shape::Scalar),
    yes("isolation", Shape::Scalar),
    no("label_file", Shape::Words),
    yes("labels", Shape::Pairs),
    no("links", SCALARS),
    yes("logging", Shape::Table(LOGGING)),
    no("mac_address", Shape::Scalar),
    yes("mem_limit", BYTES),
    yes("mem_reservation", BYTES),
    no("mem_swappiness", BYTES),
    no("memswap_limit", BYTES),
    never("models", Shape::Any),
    no("network_mode", Shape::Scalar),
    yes("networks", Shape::Either(&[SCALARS, Shape::Names(&Shape::Table(SERVICE_NETWORK))])),
    no("oom_kill_disable", FLAG),
    yes("oom_score_adj", INTEGER),
    no("pid", Shape::Scalar),
    yes("pids_limit", INTEGER),
    no("platform", Shape::Scalar),
    yes("ports", Shape::List(&Shape::Either(&[Shape::Scalar, Shape::Table(PORT)]))),
    no("post_start", HOOKS),
    no("pre_start", Shape::List(&Shape::Any)),
    no("pre_stop", HOOKS),
    no("privileged", FLAG),
    yes("profiles", SCALARS),
    never("provider", Shape::Any),
    no("pull_policy", Shape::Scalar),
    never("pull_refresh_after", Shape::Scalar),
    yes("read_only", FLAG),
    yes("restart", Shape::Scalar),
    no("runtime", Shape::Scalar),
    yes("scale", INTEGER),
    yes("secrets", Shape::List(&Shape::Either(&[Shape::Scalar, Shape::Table(FILE_REFERENCE)]))),
    no("security_opt", SCALARS),
    no("shm_size", BYTES),
    yes("stdin_open", FLAG),
    yes("stop_grace_period", DURATION),
    yes("stop_signal", Shape::Scalar),
    no("storage_opt", Shape::Names(&Shape::Scalar)),
    yes("sysctls", Shape::Pairs),
    yes("tmpfs", Shape::Words),
    yes("tty", FLAG),
    yes("ulimits", ULIMITS),
    never("use_api_socket", FLAG),
    yes("user", Shape::Scalar),
    no("userns_mode", Shape::Scalar),
    no("uts", Shape::Scalar),
    never("volume_driver", Shape::Scalar),
    yes("volumes", Shape::List(&Shape::Either(&[Shape::Scalar, Shape::Table(MOUNT)]))),
    no("volumes_from", SCALARS),
    yes("working_dir", Shape::Scalar),
];

const BUILD: &[Key] = &[
    no("additional_contexts", Shape::Pairs),
    no("args", Shape::Pairs),
    no("cache_from", SCALARS),
    no("cache_to", SCALARS),
    no("context", Shape::Scalar),
    no("dockerfile", Shape::Scalar),
    no("dockerfile_inline", Shape::Scalar),
    never("entitlements", SCALARS),
    no("extra_hosts", Shape::Either(&[SCALARS, Shape::Names(&Shape::Words)])),
    never("isolation", Shape::Scalar),
    no("labels", Shape::Pairs),
    no("network", Shape::Scalar),
    no("no_cache", FLAG),
    no("no_cache_filter", Shape::Words),
    no("platforms", SCALARS),
    never("privileged", FLAG),
    never("provenance", Shape::Scalar),
    no("pull", FLAG),
    never("sbom", Shape::Scalar),
    no("secrets", Shape::List(&Shape::Either(&[Shape::Scalar, Shape::Table(FILE_REFERENCE)]))),
    no("shm_size", BYTES),
    no("ssh", Shape::Pairs),
    no("tags", SCALARS),
    no("target", Shape::Scalar),
    no("ulimits", ULIMITS),
];

const HOOKS: Shape = Shape::List(&Shape::Table(HOOK));

const HOOK: &[Key] = &[
    no("command", Shape::Words),
    no("environment", Shape::Pairs),
    no("privileged", FLAG),
    no("user", Shape::Scalar),
    no("working_dir", Shape::Scalar),
];

const WATCH: &[Key] = &[
    no("action", Shape::Scalar),
    no("exec", Shape::Table(HOOK)),
    no("ignore", Shape::Words),
    no("include", Shape::Words),
    no("initial_sync", FLAG),
    no("path", Shape::Scalar),
    no("target", Shape::Scalar),
];

const FILE_REFERENCE: &[Key] = &[
    yes("source", Shape::Scalar),
    yes("target", Shape::Scalar),
    yes("uid", Shape::Scalar),
    yes("gid", Shape::Scalar),
    yes("mode", MODE),
];

const BLKIO: &[Key] = &[
    no("device_read_bps", RATES),
    no("device_read_iops", RATES),
    no("device_write_bps", RATES),
    no("device_write_iops", RATES),
    no("weight", INTEGER),
    no("weight_device", Shape::List(&Shape::Table(&[no("path", Shape::Scalar), no("weight", INTEGER)]))),
];

const RATES: Shape = Shape::List(&Shape::Table(&[no("path", Shape::Scalar), no("rate", BYTES)]));

const DEPENDENCY: &[Key] = &[yes("condition", Shape::Scalar), no("restart", FLAG), yes("required", FLAG)];

const ENV_FILE: &[Key] = &[yes("path", Shape::Scalar), yes("required", FLAG), yes("format", Shape::Scalar)];

const EXTENDS: &[Key] = &[yes("service", Shape::Scalar), yes("file", Shape::Scalar)];

const HEALTHCHECK: &[Key] = &[
    yes("disable", FLAG),
    yes("interval", DURATION),
    yes("retries", INTEGER),
    yes("start_interval", DURATION),
    yes("start_period", DURATION),
    yes("test", Shape::Words),
    yes("timeout", DURATION),
];

const LOGGING: &[Key] = &[yes("driver", Shape::Scalar), yes("options", Shape::Names(&Shape::Scalar))];

const SERVICE_NETWORK: &[Key] = &[
    yes("aliases", SCALARS),
    no("driver_opts", Shape::Names(&Shape::Scalar)),
    no("gw_priority", INTEGER),
    never("interface_name", Shape::Scalar),
    no("ipv4_address", Shape::Scalar),
    no("ipv6_address", Shape::Scalar),
    no("link_local_ips", SCALARS),
    no("mac_address", Shape::Scalar),
    no("priority", INTEGER),
];

const PORT: &[Key] = &[
    never("app_protocol", Shape::Scalar),
    yes("host_ip", Shape::Scalar),
    yes("mode", Shape::Scalar),
    yes("name", Shape::Scalar),
    yes("protocol", Shape::Scalar),
    yes("published", Shape::Scalar),
    yes("target", INTEGER),
];

const ULIMITS: Shape = Shape::Names(&Shape::Either(&[Shape::Scalar, Shape::Table(ULIMIT)]));

const ULIMIT: &[Key] = &[yes("hard", INTEGER), yes("soft", INTEGER)];

const MOUNT: &[Key] = &[
    yes(
        "bind",
        Shape::Table(&[
            no("create_host_path", FLAG),
            yes("propagation", Shape::Scalar),
            no("recursive", Shape::Scalar),
            no("selinux", Shape::Scalar),
        ]),
    ),
    yes("consistency", Shape::Scalar),
    yes("image", Shape::Table(&[yes("subpath", Shape::Scalar)])),
    yes("read_only", FLAG),
    yes("source", Shape::Scalar),
    yes("target", Shape::Scalar),
    yes("tmpfs", Shape::Table(&[yes("mode", INTEGER), yes("size", BYTES)])),
    yes("type", Shape::Scalar),
    yes("volume", Shape::Table(&[yes("labels", Shape::Pairs), yes("nocopy", FLAG), yes("subpath", Shape::Scalar)])),
];

const DEPLOY: &[Key] = &[
    yes("endpoint_mode", Shape::Scalar),
    yes("labels", Shape::Pairs),
    yes("mode", Shape::Scalar),
    yes(
        "placement",
        Shape::Table(&[
            yes("constraints", SCALARS),
            yes("max_replicas_per_node", INTEGER),
            yes("preferences", Shape::List(&Shape::Table(&[yes("spread", Shape::Scalar)]))),
        ]),
    ),
    yes("replicas", INTEGER),
    yes(
        "resources",
        Shape::Table(&[yes("limits", Shape::Table(LIMITS)), yes("reservations", Shape::Table(RESERVATIONS))]),
    ),
    yes(
        "restart_policy",
        Shape::Table(&[
            yes("condition", Shape::Scalar),
            yes("delay", DURATION),
            yes("max_attempts", INTEGER),
            yes("window", DURATION),
        ]),
    ),
    yes("rollback_config", Shape::Table(UPDATE)),
    yes("update_config", Shape::Table(UPDATE)),
];

const LIMITS: &[Key] = &[yes("cpus", NUMBER), yes("memory", BYTES), yes("pids", INTEGER)];

const RESERVATIONS: &[Key] = &[
    yes("cpus", NUMBER),
    no("devices", Shape::List(&Shape::Any)),
    yes(
        "generic_resources",
        Shape::List(&Shape::Table(&[yes(
            "discrete_resource_spec",
            Shape::Table(&[yes("kind", Shape::Scalar), yes("value", INTEGER)]),
        )])),
    ),
    yes("memory", BYTES),
];

const UPDATE: &[Key] = &[
    yes("delay", DURATION),
    yes("failure_action", Shape::Scalar),
    yes("max_failure_ratio", NUMBER),
    yes("monitor", DURATION),
    yes("order", Shape::Scalar),
    yes("parallelism", INTEGER),
];

const NETWORK: &[Key] = &[
    yes("attachable", FLAG),
    yes("driver", Shape::Scalar),
    yes("driver_opts", Shape::Names(&Shape::Scalar)),
    no("enable_ipv4", FLAG),
    yes("enable_ipv6", FLAG),
    yes("external", EXTERNAL),
    yes("internal", FLAG),
    yes(
        "ipam",
        Shape::Table(&[
            yes(
                "config",
                Shape::List(&Shape::Table(&[
                    yes("aux_addresses", Shape::Names(&Shape::Scalar)),
                    yes("gateway", Shape::Scalar),
                    yes("ip_range", Shape::Scalar),
                    yes("subnet", Shape::Scalar),
                ])),
            ),
            yes("driver", Shape::Scalar),
            yes("options", Shape::Names(&Shape::Scalar)),
        ]),
    ),
    yes("labels", Shape::Pairs),
    yes("name", Shape::Scalar),
];

const VOLUME: &[Key] = &[
    yes("driver", Shape::Scalar),
    yes("driver_opts", Shape::Names(&Shape::Scalar)),
    yes("external", EXTERNAL),
    yes("labels", Shape::Pairs),
    yes("name", Shape::Scalar),
];

const SECRET: &[Key] = &[
    yes("driver", Shape::Scalar),
    yes("driver_opts", Shape::Names(&Shape::Scalar)),
    yes("environment", Shape::Scalar),
    yes("external", EXTERNAL),
    yes("file", Shape::Scalar),
    yes("labels", Shape::Pairs),
    yes("name", Shape::Scalar),
    yes("template_driver", Shape::Scalar),
];

const CONFIG: &[Key] = &[
    yes("content", Shape::Scalar),
    yes("environment", Shape::Scalar),
    yes("external", EXTERNAL),
    yes("file", Shape::Scalar),
    yes("labels", Shape::Pairs),
    yes("name", Shape::Scalar),
    yes("template_driver", Shape::Scalar),
];
