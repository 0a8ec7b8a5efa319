//! The spec of a service, as clients send it. Durations are in nanoseconds.

use crate::container::{Healthcheck, Ulimit};
use crate::mount::{Driver, Mount};
use crate::{EmptyJsonObject, is_default, wire};
use serde_json::Value;
use std::collections::BTreeMap;

wire! {
    pub ServiceSpec {
        #[serde(skip_serializing_if = "is_default")]
        name: String,
        labels: BTreeMap<String, String>,
        task_template: TaskSpec,
        mode: Mode,
        #[serde(skip_serializing_if = "is_default")]
        update_config: Option<UpdateConfig>,
        #[serde(skip_serializing_if = "is_default")]
        rollback_config: Option<UpdateConfig>,
        // Clients before API 1.25 specify the networks here.
        #[serde(skip_serializing_if = "is_default")]
        networks: Vec<NetworkAttachment>,
        #[serde(skip_serializing_if = "is_default")]
        endpoint_spec: Option<EndpointSpec>,
    }
}

impl ServiceSpec {
    /// Returns the container spec, after adding an empty one if there is none.
    pub fn container_mut(&mut self) -> &mut ContainerSpec {
        self.task_template.container_spec.get_or_insert_default()
    }

    /// Returns the placement, after adding an empty one if there is none.
    pub fn placement_mut(&mut self) -> &mut Placement {
        self.task_template.placement.get_or_insert_default()
    }
}

wire! {
    pub Mode {
        #[serde(skip_serializing_if = "is_default")]
        replicated: Option<Replicated>,
        #[serde(skip_serializing_if = "is_default")]
        global: Option<EmptyJsonObject>,
        #[serde(skip_serializing_if = "is_default")]
        replicated_job: Option<ReplicatedJob>,
        #[serde(skip_serializing_if = "is_default")]
        global_job: Option<EmptyJsonObject>,
    }
}

impl Mode {
    /// Without a count, the daemon runs one replica.
    pub fn replicated(replicas: Option<u64>) -> Self {
        Self { replicated: Some(Replicated { replicas }), ..Self::default() }
    }

    pub fn global() -> Self {
        Self { global: Some(EmptyJsonObject), ..Self::default() }
    }

    /// Without counts, the daemon runs one task once.
    pub fn replicated_job(max_concurrent: Option<u64>, total_completions: Option<u64>) -> Self {
        Self { replicated_job: Some(ReplicatedJob { max_concurrent, total_completions }), ..Self::default() }
    }

    pub fn global_job() -> Self {
        Self { global_job: Some(EmptyJsonObject), ..Self::default() }
    }

    pub fn is_job(&self) -> bool {
        self.replicated_job.is_some() || self.global_job.is_some()
    }
}

wire! {
    pub Replicated {
        #[serde(skip_serializing_if = "is_default")]
        replicas: Option<u64>,
    }
}

wire! {
    pub ReplicatedJob {
        #[serde(skip_serializing_if = "is_default")]
        max_concurrent: Option<u64>,
        #[serde(skip_serializing_if = "is_default")]
        total_completions: Option<u64>,
    }
}

wire! {
    pub UpdateConfig {
        parallelism: u64,
        #[serde(skip_serializing_if = "is_default")]
        delay: i64,
        #[serde(skip_serializing_if = "is_default")]
        failure_action: String,
        #[serde(skip_serializing_if = "is_default")]
        monitor: i64,
        max_failure_ratio: f32,
        order: String,
    }
}

wire! {
    pub EndpointSpec {
        #[serde(skip_serializing_if = "is_default")]
        mode: String,
        #[serde(skip_serializing_if = "is_default")]
        ports: Vec<PortConfig>,
    }
}

wire! {
    pub PortConfig {
        #[serde(skip_serializing_if = "is_default")]
        name: String,
        #[serde(skip_serializing_if = "is_default")]
        protocol: String,
        #[serde(skip_serializing_if = "is_default")]
        target_port: u32,
        #[serde(skip_serializing_if = "is_default")]
        published_port: u32,
        #[serde(skip_serializing_if = "is_default")]
        publish_mode: String,
    }
}

impl PortConfig {
    /// The mode `ingress` on the loopback addresses only. It is a mode rather than a field, because Docker's client drops
    /// an unknown field in an update, and an older manager ignores it. Either would make the port public.
    pub const LOOPBACK: &str = "loopback";
    /// The mode `host` on the loopback addresses only.
    pub const HOST_LOOPBACK: &str = "host-loopback";

    /// Whether the port is published only on the nodes of the tasks.
    pub fn is_host_mode(&self) -> bool {
        matches!(self.publish_mode.as_str(), "host" | Self::HOST_LOOPBACK)
    }

    pub fn is_loopback(&self) -> bool {
        matches!(self.publish_mode.as_str(), Self::LOOPBACK | Self::HOST_LOOPBACK)
    }

    /// Returns the address that lists show before the published port.
    pub fn shown_address(&self) -> &'static str {
        if self.is_loopback() { "127.0.0.1" } else { "*" }
    }
}

wire! {
    pub TaskSpec {
        #[serde(skip_serializing_if = "is_default")]
        container_spec: Option<ContainerSpec>,
        #[serde(skip_serializing_if = "is_default")]
        plugin_spec: Option<Value>,
        #[serde(skip_serializing_if = "is_default")]
        network_attachment_spec: Option<Value>,
        #[serde(skip_serializing_if = "is_default")]
        resources: Option<Resources>,
        #[serde(skip_serializing_if = "is_default")]
        restart_policy: Option<RestartPolicy>,
        #[serde(skip_serializing_if = "is_default")]
        placement: Option<Placement>,
        #[serde(skip_serializing_if = "is_default")]
        networks: Vec<NetworkAttachment>,
        #[serde(skip_serializing_if = "is_default")]
        log_driver: Option<Driver>,
        force_update: u64,
        #[serde(skip_serializing_if = "is_default")]
        runtime: String,
    }
}

impl TaskSpec {
    /// Returns the container's image, or an empty string if the task is not a container.
    pub fn image(&self) -> &str {
        self.container_spec.as_ref().map_or("", |container| &container.image)
    }

    pub fn mounts(&self) -> &[Mount] {
        self.container_spec.as_ref().map_or(&[], |container| &container.mounts)
    }

    pub fn constraints(&self) -> &[String] {
        self.placement.as_ref().map_or(&[], |placement| &placement.constraints)
    }

    pub fn platforms(&self) -> &[Platform] {
        self.placement.as_ref().map_or(&[], |placement| &placement.platforms)
    }

    /// Returns the reservations, after adding empty ones if there are none.
    pub fn reservations_mut(&mut self) -> &mut Reservations {
        self.resources.get_or_insert_default().reservations.get_or_insert_default()
    }

    /// Returns the limits, after adding empty ones if there are none.
    pub fn limits_mut(&mut self) -> &mut Limits {
        self.resources.get_or_insert_default().limits.get_or_insert_default()
    }

    /// Whether the task is a container with a terminal.
    pub fn has_tty(&self) -> bool {
        self.container_spec.as_ref().is_some_and(|container| container.tty)
    }
}

wire! {
    pub Resources {
        #[serde(skip_serializing_if = "is_default")]
        limits: Option<Limits>,
        #[serde(skip_serializing_if = "is_default")]
        reservations: Option<Reservations>,
        #[serde(skip_serializing_if = "is_default")]
        swap_bytes: Option<i64>,
        #[serde(skip_serializing_if = "is_default")]
        memory_swappiness: Option<i64>,
    }
}

wire! {
    pub Limits {
        #[serde(rename = "NanoCPUs", skip_serializing_if = "is_default")]
        nano_cpus: i64,
        #[serde(skip_serializing_if = "is_default")]
        memory_bytes: i64,
        #[serde(skip_serializing_if = "is_default")]
        pids: i64,
    }
}

wire! {
    pub Reservations {
        #[serde(rename = "NanoCPUs", skip_serializing_if = "is_default")]
        nano_cpus: i64,
        #[serde(skip_serializing_if = "is_default")]
        memory_bytes: i64,
        #[serde(skip_serializing_if = "is_default")]
        generic_resources: Vec<GenericResource>,
    }
}

wire! {
    pub GenericResource {
        #[serde(skip_serializing_if = "is_default")]
        named_resource_spec: Option<Value>,
        #[serde(skip_serializing_if = "is_default")]
        discrete_resource_spec: Option<DiscreteResource>,
    }
}

impl GenericResource {
    pub fn discrete(kind: String, value: i64) -> Self {
        Self { named_resource_spec: None, discrete_resource_spec: Some(DiscreteResource { kind, value }) }
    }
}

wire! {
    pub DiscreteResource {
        kind: String,
        value: i64,
    }
}

wire! {
    pub RestartPolicy {
        #[serde(skip_serializing_if = "is_default")]
        condition: String,
        #[serde(skip_serializing_if = "is_default")]
        delay: Option<i64>,
        #[serde(skip_serializing_if = "is_default")]
        max_attempts: Option<u64>,
        #[serde(skip_serializing_if = "is_default")]
        window: Option<i64>,
    }
}

impl RestartPolicy {
    /// The policy of a task that runs once.
    pub fn never() -> Self {
        Self { condition: "none".into(), ..Self::default() }
    }
}

wire! {
    pub Placement {
        #[serde(skip_serializing_if = "is_default")]
        constraints: Vec<String>,
        #[serde(skip_serializing_if = "is_default")]
        preferences: Vec<PlacementPreference>,
        #[serde(skip_serializing_if = "is_default")]
        max_replicas: u64,
        #[serde(skip_serializing_if = "is_default")]
        platforms: Vec<Platform>,
    }
}

wire! {
    pub PlacementPreference {
        #[serde(skip_serializing_if = "is_default")]
        spread: Option<Spread>,
    }
}

impl PlacementPreference {
    pub fn spread(spread_descriptor: String) -> Self {
        Self { spread: Some(Spread { spread_descriptor }) }
    }
}

wire! {
    pub Spread {
        spread_descriptor: String,
    }
}

wire! {
    pub Platform {
        #[serde(skip_serializing_if = "is_default")]
        architecture: String,
        #[serde(rename = "OS", skip_serializing_if = "is_default")]
        os: String,
    }
}

wire! {
    pub NetworkAttachment {
        #[serde(skip_serializing_if = "is_default")]
        target: String,
        #[serde(skip_serializing_if = "is_default")]
        aliases: Vec<String>,
        #[serde(skip_serializing_if = "is_default")]
        driver_opts: BTreeMap<String, String>,
    }
}

wire! {
    pub ContainerSpec {
        #[serde(skip_serializing_if = "is_default")]
        image: String,
        #[serde(skip_serializing_if = "is_default")]
        labels: BTreeMap<String, String>,
        #[serde(skip_serializing_if = "is_default")]
        command: Vec<String>,
        #[serde(skip_serializing_if = "is_default")]
        args: Vec<String>,
        #[serde(skip_serializing_if = "is_default")]
        hostname: String,
        #[serde(skip_serializing_if = "is_default")]
        env: Vec<String>,
        #[serde(skip_serializing_if = "is_default")]
        dir: String,
        #[serde(skip_serializing_if = "is_default")]
        user: String,
        #[serde(skip_serializing_if = "is_default")]
        groups: Vec<String>,
        #[serde(skip_serializing_if = "is_default")]
        privileges: Option<Privileges>,
        #[serde(skip_serializing_if = "is_default")]
        init: Option<bool>,
        #[serde(skip_serializing_if = "is_default")]
        stop_signal: String,
        #[serde(rename = "TTY", skip_serializing_if = "is_default")]
        tty: bool,
        #[serde(skip_serializing_if = "is_default")]
        open_stdin: bool,
        #[serde(skip_serializing_if = "is_default")]
        read_only: bool,
        #[serde(skip_serializing_if = "is_default")]
        mounts: Vec<Mount>,
        #[serde(skip_serializing_if = "is_default")]
        stop_grace_period: Option<i64>,
        #[serde(skip_serializing_if = "is_default")]
        healthcheck: Option<Healthcheck>,
        #[serde(skip_serializing_if = "is_default")]
        hosts: Vec<String>,
        #[serde(rename = "DNSConfig", skip_serializing_if = "is_default")]
        dns_config: Option<DnsConfig>,
        #[serde(skip_serializing_if = "is_default")]
        secrets: Vec<SecretReference>,
        #[serde(skip_serializing_if = "is_default")]
        configs: Vec<ConfigReference>,
        #[serde(skip_serializing_if = "is_default")]
        isolation: String,
        #[serde(skip_serializing_if = "is_default")]
        sysctls: BTreeMap<String, String>,
        #[serde(skip_serializing_if = "is_default")]
        capability_add: Vec<String>,
        #[serde(skip_serializing_if = "is_default")]
        capability_drop: Vec<String>,
        #[serde(skip_serializing_if = "is_default")]
        ulimits: Vec<Ulimit>,
        #[serde(skip_serializing_if = "is_default")]
        oom_score_adj: i32,
    }
}

wire! {
    pub Privileges {
        #[serde(skip_serializing_if = "is_default")]
        credential_spec: Option<Value>,
        #[serde(rename = "SELinuxContext", skip_serializing_if = "is_default")]
        selinux_context: Option<Value>,
        #[serde(skip_serializing_if = "is_default")]
        seccomp: Option<PrivilegeMode>,
        #[serde(skip_serializing_if = "is_default")]
        app_armor: Option<PrivilegeMode>,
        #[serde(skip_serializing_if = "is_default")]
        no_new_privileges: bool,
    }
}

wire! {
    pub PrivilegeMode {
        mode: String,
        #[serde(skip_serializing_if = "is_default")]
        profile: Option<Value>,
    }
}

wire! {
    pub DnsConfig {
        #[serde(skip_serializing_if = "is_default")]
        nameservers: Vec<String>,
        #[serde(skip_serializing_if = "is_default")]
        search: Vec<String>,
        #[serde(skip_serializing_if = "is_default")]
        options: Vec<String>,
    }
}

wire! {
    pub FileTarget {
        name: String,
        #[serde(rename = "UID")]
        uid: String,
        #[serde(rename = "GID")]
        gid: String,
        mode: u32,
    }
}

wire! {
    pub SecretReference {
        file: Option<FileTarget>,
        #[serde(rename = "SecretID")]
        secret_id: String,
        secret_name: String,
    }
}

wire! {
    pub ConfigReference {
        #[serde(skip_serializing_if = "is_default")]
        file: Option<FileTarget>,
        #[serde(skip_serializing_if = "is_default")]
        runtime: Option<Value>,
        #[serde(rename = "ConfigID")]
        config_id: String,
        config_name: String,
    }
}
