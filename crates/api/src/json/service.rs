//! API types for services. The conversions are in `service_to_model` and `service_from_model`.

use super::config::Healthcheck;
use super::host_config::Ulimit;
use super::mount::{Driver, Mount};
use super::swarm::{Meta, Version};
use super::{Empty, is_default, wire};
use serde::Serialize;
use serde_json::Value;
use std::collections::BTreeMap;

wire!(
    ServiceSpec {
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
);

wire!(
    Mode {
        #[serde(skip_serializing_if = "is_default")]
        replicated: Option<Replicated>,
        #[serde(skip_serializing_if = "is_default")]
        global: Option<Empty>,
        #[serde(skip_serializing_if = "is_default")]
        replicated_job: Option<ReplicatedJob>,
        #[serde(skip_serializing_if = "is_default")]
        global_job: Option<Empty>,
    }
);
wire!(Replicated { #[serde(skip_serializing_if = "is_default")] replicas: Option<u64> });
wire!(
    ReplicatedJob {
        #[serde(skip_serializing_if = "is_default")]
        max_concurrent: Option<u64>,
        #[serde(skip_serializing_if = "is_default")]
        total_completions: Option<u64>,
    }
);

wire!(UpdateConfig {
    parallelism: u64,
    #[serde(skip_serializing_if = "is_default")]
    delay: i64,
    #[serde(skip_serializing_if = "is_default")]
    failure_action: String,
    #[serde(skip_serializing_if = "is_default")]
    monitor: i64,
    max_failure_ratio: f32,
    order: String,
});

wire!(
    EndpointSpec {
        #[serde(skip_serializing_if = "is_default")]
        mode: String,
        #[serde(skip_serializing_if = "is_default")]
        ports: Vec<PortConfig>,
    }
);
wire!(PortConfig {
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
});

wire!(
    TaskSpec {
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
);

wire!(
    Resources {
        #[serde(skip_serializing_if = "is_default")]
        limits: Option<Limits>,
        #[serde(skip_serializing_if = "is_default")]
        reservations: Option<Reservations>,
        #[serde(skip_serializing_if = "is_default")]
        swap_bytes: Option<i64>,
        #[serde(skip_serializing_if = "is_default")]
        memory_swappiness: Option<i64>,
    }
);
wire!(Limits {
    #[serde(rename = "NanoCPUs", skip_serializing_if = "is_default")]
    nano_cpus: i64,
    #[serde(skip_serializing_if = "is_default")]
    memory_bytes: i64,
    #[serde(skip_serializing_if = "is_default")]
    pids: i64,
});
wire!(
    Reservations {
        #[serde(rename = "NanoCPUs", skip_serializing_if = "is_default")]
        nano_cpus: i64,
        #[serde(skip_serializing_if = "is_default")]
        memory_bytes: i64,
        #[serde(skip_serializing_if = "is_default")]
        generic_resources: Vec<GenericResource>,
    }
);
wire!(
    GenericResource {
        #[serde(skip_serializing_if = "is_default")]
        named_resource_spec: Option<Value>,
        #[serde(skip_serializing_if = "is_default")]
        discrete_resource_spec: Option<DiscreteResource>,
    }
);
wire!(DiscreteResource { kind: String, value: i64 });

wire!(
    RestartPolicy {
        #[serde(skip_serializing_if = "is_default")]
        condition: String,
        #[serde(skip_serializing_if = "is_default")]
        delay: Option<i64>,
        #[serde(skip_serializing_if = "is_default")]
        max_attempts: Option<u64>,
        #[serde(skip_serializing_if = "is_default")]
        window: Option<i64>,
    }
);

wire!(
    Placement {
        #[serde(skip_serializing_if = "is_default")]
        constraints: Vec<String>,
        #[serde(skip_serializing_if = "is_default")]
        preferences: Vec<Preference>,
        #[serde(skip_serializing_if = "is_default")]
        max_replicas: u64,
        #[serde(skip_serializing_if = "is_default")]
        platforms: Vec<Platform>,
    }
);
wire!(Preference { #[serde(skip_serializing_if = "is_default")] spread: Option<Spread> });
wire!(Spread { spread_descriptor: String });
wire!(Platform {
    #[serde(skip_serializing_if = "is_default")]
    architecture: String,
    #[serde(rename = "OS", skip_serializing_if = "is_default")]
    os: String,
});
wire!(
    NetworkAttachment {
        #[serde(skip_serializing_if = "is_default")]
        target: String,
        #[serde(skip_serializing_if = "is_default")]
        aliases: Vec<String>,
        #[serde(skip_serializing_if = "is_default")]
        driver_opts: BTreeMap<String, String>,
    }
);

wire!(
    ContainerSpec {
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
);
wire!(
    Privileges {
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
);
wire!(PrivilegeMode { mode: String, #[serde(skip_serializing_if = "is_default")] profile: Option<Value> });
wire!(
    DnsConfig {
        #[serde(skip_serializing_if = "is_default")]
        nameservers: Vec<String>,
        #[serde(skip_serializing_if = "is_default")]
        search: Vec<String>,
        #[serde(skip_serializing_if = "is_default")]
        options: Vec<String>,
    }
);
wire!(FileTarget {
    name: String,
    #[serde(rename = "UID")]
    uid: String,
    #[serde(rename = "GID")]
    gid: String,
    mode: u32
});
wire!(
    SecretReference {
        file: Option<FileTarget>,
        #[serde(rename = "SecretID")]
        secret_id: String,
        secret_name: String,
    }
);
wire!(
    ConfigReference {
        #[serde(skip_serializing_if = "is_default")]
        file: Option<FileTarget>,
        #[serde(skip_serializing_if = "is_default")]
        runtime: Option<Value>,
        #[serde(rename = "ConfigID")]
        config_id: String,
        config_name: String,
    }
);

/// A stored service, as returned by the API.
#[derive(Debug, Serialize)]
pub(crate) struct Service {
    #[serde(rename = "ID")]
    pub(crate) id: String,
    #[serde(flatten)]
    pub(crate) meta: Meta,
    #[serde(rename = "Spec")]
    pub(crate) spec: ServiceSpec,
    #[serde(rename = "PreviousSpec", skip_serializing_if = "Option::is_none")]
    pub(crate) previous_spec: Option<ServiceSpec>,
    #[serde(rename = "Endpoint")]
    pub(crate) endpoint: Endpoint,
    #[serde(rename = "UpdateStatus", skip_serializing_if = "Option::is_none")]
    pub(crate) update_status: Option<UpdateStatus>,
    #[serde(rename = "ServiceStatus", skip_serializing_if = "Option::is_none")]
    pub(crate) status: Option<ServiceStatus>,
    #[serde(rename = "JobStatus", skip_serializing_if = "Option::is_none")]
    pub(crate) job_status: Option<JobStatus>,
    /// skep-specific state that has no field in Docker's API.
    #[serde(rename = "Skep", skip_serializing_if = "Option::is_none")]
    pub(crate) own: Option<Value>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Endpoint {
    pub(crate) spec: EndpointSpec,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) ports: Vec<PortConfig>,
    #[serde(rename = "VirtualIPs", skip_serializing_if = "is_default")]
    pub(crate) virtual_ips: Vec<VirtualIp>,
}

#[derive(Debug, PartialEq, Serialize)]
pub(crate) struct VirtualIp {
    #[serde(rename = "NetworkID")]
    pub(crate) network_id: String,
    #[serde(rename = "Addr")]
    pub(crate) addr: String,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct UpdateStatus {
    pub(crate) state: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) started_at: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) completed_at: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) message: String,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct JobStatus {
    pub(crate) job_iteration: Version,
    pub(crate) last_execution: String,
}

#[derive(Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ServiceStatus {
    pub(crate) running_tasks: u64,
    pub(crate) desired_tasks: u64,
    pub(crate) completed_tasks: u64,
}
