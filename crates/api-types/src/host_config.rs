//! The settings of a container that depend on its host.

use crate::mount::Mount;
use crate::{is_default, wire};
use serde_json::Value;
use std::collections::BTreeMap;

wire! {
    pub HostConfig {
        binds: Option<Vec<String>>,
        #[serde(rename = "ContainerIDFile")]
        container_id_file: String,
        log_config: LogConfig,
        network_mode: String,
        port_bindings: PortBindings,
        restart_policy: ContainerRestartPolicy,
        auto_remove: bool,
        volume_driver: String,
        volumes_from: Option<Vec<String>>,
        console_size: Option<(u16, u16)>,
        #[serde(skip_serializing_if = "is_default")]
        annotations: BTreeMap<String, String>,
        cap_add: Option<Vec<String>>,
        cap_drop: Option<Vec<String>>,
        cgroupns_mode: String,
        dns: Vec<String>,
        dns_options: Vec<String>,
        dns_search: Vec<String>,
        extra_hosts: Option<Vec<String>>,
        group_add: Option<Vec<String>>,
        ipc_mode: String,
        cgroup: String,
        links: Option<Vec<String>>,
        oom_score_adj: i32,
        pid_mode: String,
        privileged: bool,
        publish_all_ports: bool,
        readonly_rootfs: bool,
        security_opt: Option<Vec<String>>,
        #[serde(skip_serializing_if = "is_default")]
        storage_opt: BTreeMap<String, String>,
        #[serde(skip_serializing_if = "is_default")]
        tmpfs: BTreeMap<String, String>,
        #[serde(rename = "UTSMode")]
        uts_mode: String,
        userns_mode: String,
        shm_size: i64,
        #[serde(skip_serializing_if = "is_default")]
        sysctls: BTreeMap<String, String>,
        runtime: String,
        isolation: String,
        cpu_shares: i64,
        memory: i64,
        nano_cpus: i64,
        cgroup_parent: String,
        blkio_weight: u16,
        blkio_weight_device: Option<Vec<Value>>,
        blkio_device_read_bps: Option<Vec<ThrottleDevice>>,
        blkio_device_write_bps: Option<Vec<ThrottleDevice>>,
        #[serde(rename = "BlkioDeviceReadIOps")]
        blkio_device_read_iops: Option<Vec<ThrottleDevice>>,
        #[serde(rename = "BlkioDeviceWriteIOps")]
        blkio_device_write_iops: Option<Vec<ThrottleDevice>>,
        cpu_period: i64,
        cpu_quota: i64,
        cpu_realtime_period: i64,
        cpu_realtime_runtime: i64,
        cpuset_cpus: String,
        cpuset_mems: String,
        devices: Vec<DeviceMapping>,
        device_cgroup_rules: Option<Vec<String>>,
        device_requests: Option<Vec<DeviceRequest>>,
        #[serde(skip_serializing_if = "is_default")]
        kernel_memory: i64,
        #[serde(rename = "KernelMemoryTCP", skip_serializing_if = "is_default")]
        kernel_memory_tcp: i64,
        memory_reservation: i64,
        memory_swap: i64,
        memory_swappiness: Option<i64>,
        oom_kill_disable: Option<bool>,
        pids_limit: Option<i64>,
        ulimits: Vec<Ulimit>,
        cpu_count: i64,
        cpu_percent: i64,
        #[serde(rename = "IOMaximumIOps")]
        io_maximum_iops: u64,
        #[serde(rename = "IOMaximumBandwidth")]
        io_maximum_bandwidth: u64,
        #[serde(skip_serializing_if = "is_default")]
        mounts: Vec<Mount>,
        masked_paths: Option<Vec<String>>,
        readonly_paths: Option<Vec<String>>,
        #[serde(skip_serializing_if = "is_default")]
        init: Option<bool>,
    }
}

impl HostConfig {
    /// Returns the modes that can name another container, whose namespace is then shared.
    pub fn namespace_modes(&self) -> [&String; 3] {
        [&self.network_mode, &self.pid_mode, &self.ipc_mode]
    }

    pub fn namespace_modes_mut(&mut self) -> [&mut String; 3] {
        [&mut self.network_mode, &mut self.pid_mode, &mut self.ipc_mode]
    }
}

/// Host bindings by container port, such as `80/tcp`.
pub type PortBindings = BTreeMap<String, Option<Vec<PortBinding>>>;

wire! {
    pub LogConfig {
        #[serde(rename = "Type")]
        kind: String,
        config: BTreeMap<String, String>,
    }
}

wire! {
    pub ContainerRestartPolicy {
        name: String,
        maximum_retry_count: i64,
    }
}

impl ContainerRestartPolicy {
    /// A policy without a limit on retries.
    pub fn named(name: &str) -> Self {
        Self { name: name.into(), maximum_retry_count: 0 }
    }
}

wire! {
    pub DeviceRequest {
        driver: String,
        count: i64,
        #[serde(rename = "DeviceIDs")]
        device_ids: Option<Vec<String>>,
        capabilities: Option<Vec<Vec<String>>>,
        options: BTreeMap<String, String>,
    }
}

impl DeviceRequest {
    /// Requests `count` GPUs, or all of them for -1.
    pub fn gpus(count: i64) -> Self {
        Self { count, capabilities: Some(vec![vec!["gpu".into()]]), ..Self::default() }
    }
}

wire! {
    pub ThrottleDevice {
        path: String,
        rate: u64,
    }
}

wire! {
    pub DeviceMapping {
        path_on_host: String,
        path_in_container: String,
        cgroup_permissions: String,
    }
}

wire! {
    pub Ulimit {
        name: String,
        hard: i64,
        soft: i64,
    }
}

wire! {
    pub PortBinding {
        host_ip: String,
        host_port: String,
    }
}
