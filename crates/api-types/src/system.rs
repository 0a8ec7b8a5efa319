//! The daemon: `/version`, `/info`, disk usage and pruning.

use crate::container::ContainerSummary;
use crate::image::{ImageDeleteEntry, ImageSummary};
use crate::swarm::ClusterInfo;
use crate::volume::Volume;
use crate::{is_default, wire};
use serde_json::Value;
use std::collections::BTreeMap;

wire! {
    /// Response of `/version`.
    pub VersionInfo {
        platform: VersionPlatform,
        components: Vec<ComponentVersion>,
        version: String,
        api_version: String,
        #[serde(rename = "MinAPIVersion")]
        min_api_version: String,
        git_commit: String,
        go_version: String,
        os: String,
        arch: String,
        kernel_version: String,
        build_time: String,
    }
}

wire! {
    pub VersionPlatform {
        name: String,
    }
}

wire! {
    pub ComponentVersion {
        name: String,
        version: String,
        details: BTreeMap<String, Value>,
    }
}

wire! {
    /// Response of `/info`, with fields in Docker's order.
    pub Info {
        #[serde(rename = "ID")]
        id: String,
        containers: usize,
        containers_running: usize,
        containers_paused: usize,
        containers_stopped: usize,
        images: usize,
        driver: String,
        driver_status: Vec<(String, String)>,
        plugins: Plugins,
        memory_limit: bool,
        swap_limit: bool,
        cpu_cfs_period: bool,
        cpu_cfs_quota: bool,
        #[serde(rename = "CPUShares")]
        cpu_shares: bool,
        #[serde(rename = "CPUSet")]
        cpu_set: bool,
        pids_limit: bool,
        #[serde(rename = "IPv4Forwarding")]
        ipv4_forwarding: bool,
        bridge_nf_iptables: bool,
        bridge_nf_ip6tables: bool,
        debug: bool,
        n_fd: i64,
        oom_kill_disable: bool,
        n_goroutines: usize,
        system_time: String,
        logging_driver: String,
        cgroup_driver: String,
        cgroup_version: String,
        n_events_listener: usize,
        kernel_version: String,
        operating_system: String,
        #[serde(rename = "OSVersion")]
        os_version: String,
        #[serde(rename = "OSType")]
        os_type: String,
        architecture: String,
        index_server_address: String,
        registry_config: RegistryConfig,
        #[serde(rename = "NCPU")]
        ncpu: usize,
        mem_total: u64,
        generic_resources: Option<Value>,
        docker_root_dir: String,
        http_proxy: String,
        https_proxy: String,
        no_proxy: String,
        name: String,
        labels: Vec<String>,
        experimental_build: bool,
        server_version: String,
        runtimes: Value,
        default_runtime: String,
        swarm: SwarmInfo,
        live_restore_enabled: bool,
        isolation: String,
        init_binary: String,
        containerd_commit: Value,
        runc_commit: Value,
        init_commit: Value,
        security_options: Vec<String>,
        firewall_backend: Value,
        #[serde(rename = "CDISpecDirs")]
        cdi_spec_dirs: Vec<String>,
        warnings: Option<Vec<String>>,
    }
}

wire! {
    /// The names of the available drivers.
    pub Plugins {
        authorization: Option<Vec<String>>,
        log: Vec<String>,
        network: Vec<String>,
        volume: Vec<String>,
    }
}

wire! {
    pub RegistryConfig {
        index_configs: BTreeMap<String, Value>,
        #[serde(rename = "InsecureRegistryCIDRs")]
        insecure_registry_cidrs: Vec<String>,
        mirrors: Vec<String>,
    }
}

wire! {
    /// The `Swarm` section of `/info`. Only managers report `nodes`, `managers` and `cluster`.
    pub SwarmInfo {
        #[serde(rename = "NodeID")]
        node_id: String,
        node_addr: String,
        local_node_state: String,
        control_available: bool,
        error: String,
        remote_managers: Option<Vec<RemoteManager>>,
        #[serde(skip_serializing_if = "is_default")]
        nodes: usize,
        /// The major and minor skep version of the swarm's oldest node. This field is a skep extension.
        #[serde(skip_serializing_if = "is_default")]
        feature_level: Option<String>,
        #[serde(skip_serializing_if = "is_default")]
        managers: usize,
        #[serde(skip_serializing_if = "is_default")]
        cluster: Option<ClusterInfo>,
    }
}

wire! {
    pub RemoteManager {
        #[serde(rename = "NodeID")]
        node_id: String,
        addr: String,
    }
}

wire! {
    /// Response of `/system/df`. Sizes are in bytes.
    pub DiskUsage {
        layers_size: i64,
        images: Vec<ImageSummary>,
        containers: Vec<ContainerSummary>,
        volumes: Vec<Volume>,
        build_cache: Vec<BuildCacheRecord>,
    }
}

wire! {
    pub BuildCacheRecord {
        #[serde(rename = "ID")]
        id: String,
        in_use: bool,
        size: i64,
        usage_count: i64,
    }
}

wire! {
    /// Response of the prune endpoints. Each endpoint fills in only the list of deleted objects for its own object
    /// type.
    pub PruneReport {
        containers_deleted: Vec<String>,
        networks_deleted: Vec<String>,
        volumes_deleted: Vec<String>,
        images_deleted: Vec<ImageDeleteEntry>,
        caches_deleted: Vec<String>,
        space_reclaimed: f64,
    }
}

wire! {
    /// A line of `GET /events`.
    pub Event {
        #[serde(rename = "Type")]
        kind: String,
        action: String,
        actor: EventActor,
        #[serde(rename = "timeNano")]
        time_nano: i64,
    }
}

wire! {
    /// The object that an event is about.
    pub EventActor {
        #[serde(rename = "ID")]
        id: String,
        attributes: BTreeMap<String, String>,
    }
}
