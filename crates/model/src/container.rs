//! Container configuration ([`ContainerConfig`], [`HostConfig`]) and runtime state.

mod devices;
mod injected_file;
mod mount;
mod unreadable_record;

use crate::id::{AttachmentId, ContainerId, EndpointId, NetworkId};
use crate::network::{PortAndProtocol, PortBinding};
use crate::project_paths::{ANONYMOUS, PER_REPLICA_SUFFIX, VOLUME_PATH_LABEL};
use crate::stored::{Stored, UnknownFields};
use crate::time::Timestamp;
pub use devices::{BlockIoRateKind, DeviceIoRateLimit, DeviceMapping, DeviceRequest};
pub use injected_file::InjectedFile;
pub use mount::{BindRecursion, ImageMountSource, Mount, MountKind, MountPoint, OverlayfsMountPoint};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;
pub use unreadable_record::UnreadableContainerRecord;

/// The host-independent part of a container's configuration, which also appears in image configs.
#[derive(Debug, Clone, PartialEq, Default, Stored)]
pub struct ContainerConfig {
    pub hostname: String,
    pub domainname: String,
    /// The user to run as, in the form `user[:group]` with names or numeric ids. Empty means root.
    pub user: String,
    pub attach_stdin: bool,
    pub attach_stdout: bool,
    pub attach_stderr: bool,
    pub exposed_ports: BTreeSet<PortAndProtocol>,
    pub tty: bool,
    pub open_stdin: bool,
    /// Close stdin when the first attached client goes away.
    pub stdin_once: bool,
    /// Environment variables as `KEY=value`. A bare `KEY` unsets the variable that the image defines.
    pub env: Vec<String>,
    pub cmd: Option<Vec<String>>,
    pub entrypoint: Option<Vec<String>>,
    /// The image reference as the user typed it.
    pub image: String,
    /// Mount points that get an anonymous volume.
    pub volumes: BTreeSet<String>,
    pub working_dir: String,
    pub labels: BTreeMap<String, String>,
    /// Stop signal by name or number. Empty means the image's signal, or SIGTERM.
    pub stop_signal: String,
    /// Seconds between the stop signal and SIGKILL; `None` is 10.
    pub stop_timeout_s: Option<i64>,
    pub healthcheck: Option<HealthConfig>,
    pub shell: Option<Vec<String>>,
    pub on_build: Vec<String>,
    pub network_disabled: bool,
    pub mac_address: String,
    pub unknown: UnknownFields,
}

/// A container's health check. A duration or retry count of zero means the image's value, or else the default.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct HealthConfig {
    /// The health check command, as `["CMD", ...]` or `["CMD-SHELL", line]`. An empty list uses the image's check, and
    /// `["NONE"]` disables it.
    pub test: Vec<String>,
    pub interval: Duration,
    pub timeout: Duration,
    pub start_period: Duration,
    pub start_interval: Duration,
    pub retries: u32,
    pub unknown: UnknownFields,
}

/// The host-dependent part of a container's configuration.
#[derive(Debug, Clone, PartialEq, Default, Stored)]
pub struct HostConfig {
    /// Mounts in `-v` syntax, `source:target[:options]`, where the source is a host path or a volume name.
    pub binds: Vec<String>,
    pub mounts: Vec<Mount>,
    /// Overlayfs mounts built from host directories.
    #[stored(sparse)]
    pub overlays: Vec<OverlayfsMountPoint>,
    /// Mount options of each tmpfs, by target path.
    pub tmpfs: BTreeMap<String, String>,
    /// `default`, `bridge`, `host`, `none`, `container:ID` or a network's name or id.
    pub network_mode: String,
    pub port_bindings: BTreeMap<PortAndProtocol, Vec<PortBinding>>,
    pub publish_all_ports: bool,
    pub restart_policy: RestartPolicy,
    pub auto_remove: bool,
    pub privileged: bool,
    pub readonly_rootfs: bool,
    pub cap_add: Vec<String>,
    pub cap_drop: Vec<String>,
    pub group_add: Vec<String>,
    pub dns: Vec<IpAddr>,
    pub dns_search: Vec<String>,
    pub dns_options: Vec<String>,
    /// Extra `/etc/hosts` entries as `name:ip`. The value `host-gateway` in place of the IP stands for the bridge's
    /// address.
    pub extra_hosts: Vec<String>,
    pub security_opt: Vec<String>,
    /// Size of /dev/shm in bytes; 0 means 64 MiB.
    pub shm_size: u64,
    pub sysctls: BTreeMap<String, String>,
    pub ulimits: Vec<Ulimit>,
    /// Run a minimal init as PID 1; `None` is the daemon's default (off).
    pub init: Option<bool>,
    pub resources: Resources,
    pub oom_score_adj: i32,
    pub pid_mode: String,
    pub ipc_mode: String,
    pub uts_mode: String,
    pub cgroupns_mode: String,
    pub userns_mode: String,
    pub log_config: LogConfig,
    pub devices: Vec<DeviceMapping>,
    pub device_cgroup_rules: Vec<String>,
    /// Devices requested with `--gpus` or by CDI name.
    #[stored(sparse)]
    pub device_requests: Vec<DeviceRequest>,
    pub cgroup_parent: String,
    pub volumes_from: Vec<String>,
    /// Driver for volumes that do not specify one; empty means `local`.
    #[stored(sparse)]
    pub volume_driver: String,
    /// Paths to mask. `None` means the default list; an empty list masks nothing.
    pub masked_paths: Option<Vec<String>>,
    pub readonly_paths: Option<Vec<String>>,
    pub annotations: BTreeMap<String, String>,
    pub runtime: String,
    /// Isolation technology as the client sent it: `default` or empty.
    #[stored(sparse)]
    pub isolation: String,
    /// Height and width of the terminal at creation.
    pub console_size: (u16, u16),
    pub unknown: UnknownFields,
}

/// Resource limits; zero means unlimited throughout.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct Resources {
    pub memory_bytes: i64,
    /// Memory plus swap; -1 is unlimited swap, 0 is twice the memory.
    pub memory_swap_bytes: i64,
    pub memory_reservation_bytes: i64,
    /// CPU limit in billionths of a CPU.
    pub nano_cpus: i64,
    pub cpu_shares: i64,
    pub cpu_period_us: i64,
    pub cpu_quota_us: i64,
    pub cpuset_cpus: String,
    pub cpuset_mems: String,
    /// Maximum number of processes; -1 and 0 mean unlimited.
    pub pids_limit: i64,
    pub oom_kill_disable: bool,
    pub blkio_weight: u16,
    #[stored(sparse)]
    pub device_rates: Vec<DeviceIoRateLimit>,
    /// Memory swappiness, 0 to 100. Only supported on cgroup v1.
    #[stored(sparse)]
    pub memory_swappiness: Option<u8>,
    pub unknown: UnknownFields,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct Ulimit {
    pub name: String,
    pub soft: i64,
    pub hard: i64,
    pub unknown: UnknownFields,
}

#[derive(Debug, Clone, PartialEq, Eq, Stored)]
pub struct LogConfig {
    /// Log driver name, such as `json-file` or `none`.
    pub driver: String,
    pub options: BTreeMap<String, String>,
    pub unknown: UnknownFields,
}

impl Default for LogConfig {
    fn default() -> Self {
        Self { driver: "json-file".into(), options: BTreeMap::new(), unknown: UnknownFields::NONE }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, Stored)]
#[serde(rename_all = "kebab-case")]
pub enum RestartMode {
    #[default]
    No,
    Always,
    UnlessStopped,
    OnFailure,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct RestartPolicy {
    pub mode: RestartMode,
    /// Maximum number of restarts in `OnFailure` mode; 0 means unlimited.
    pub maximum_retry_count: u32,
    pub unknown: UnknownFields,
}

/// The user's settings for one network endpoint.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct EndpointConfig {
    pub aliases: Vec<String>,
    pub links: Vec<String>,
    pub ipv4_address: Option<IpAddr>,
    pub ipv6_address: Option<IpAddr>,
    pub mac_address: String,
    pub driver_opts: BTreeMap<String, String>,
    /// `gw-priority`: the network with the highest priority provides the default route.
    #[stored(sparse)]
    pub gateway_priority: i64,
    /// The id under which the managers allocated this standalone container's addresses on a swarm network. Empty for
    /// local networks and for task containers.
    pub attachment: AttachmentId,
    pub unknown: UnknownFields,
}

/// All parameters for creating a container.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerSpec {
    /// Container name without the leading slash. If empty, the engine generates one.
    pub name: String,
    pub config: ContainerConfig,
    pub host: HostConfig,
    /// Endpoint settings by network name or id.
    pub networks: BTreeMap<String, EndpointConfig>,
    /// The managed plugin that runs in this container. Empty for user containers.
    pub plugin: String,
    /// If set, no anonymous volumes are created for the image's `VOLUME` paths. Files written there go to the
    /// container's writable layer like any others.
    #[serde(skip)]
    pub without_image_volumes: bool,
    /// If set, the mounts below a read-only bind mount stay writable, as clients before API 1.44 expect.
    #[serde(skip)]
    pub keeps_submounts_writable: bool,
    /// If set, the container need not outlive a reboot, and is stored in memory if the disk is full.
    #[serde(skip)]
    pub is_replaceable: bool,
    /// Id of the image to use, regardless of which local image has the name in `config`.
    #[serde(skip)]
    pub image_id: Option<String>,
    /// Files whose content is injected from memory before the container starts, such as secrets and configs. The
    /// content is never written to disk.
    #[serde(skip)]
    pub files: Vec<InjectedFile>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, Stored)]
#[serde(rename_all = "lowercase")]
pub enum ContainerStatus {
    #[default]
    Created,
    Running,
    Paused,
    Restarting,
    Removing,
    Exited,
    Dead,
}

impl ContainerStatus {
    /// Whether the container counts as running, which includes paused and restarting.
    pub fn is_running(self) -> bool {
        matches!(self, Self::Running | Self::Paused | Self::Restarting)
    }

    /// Lower-case word as the API prints it.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Created => "created",
            Self::Running => "running",
            Self::Paused => "paused",
            Self::Restarting => "restarting",
            Self::Removing => "removing",
            Self::Exited => "exited",
            Self::Dead => "dead",
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, Stored)]
#[serde(rename_all = "lowercase")]
pub enum HealthStatus {
    #[default]
    None,
    Starting,
    Healthy,
    Unhealthy,
}

#[derive(Debug, Clone, PartialEq, Default, Stored)]
pub struct Health {
    pub status: HealthStatus,
    pub failing_streak: u32,
    /// The last five probe results at most, oldest first.
    pub log: Vec<HealthProbe>,
    pub unknown: UnknownFields,
}

#[derive(Debug, Clone, PartialEq, Default, Stored)]
pub struct HealthProbe {
    pub start: Timestamp,
    pub end: Timestamp,
    pub exit_code: i32,
    pub output: String,
    pub unknown: UnknownFields,
}

#[derive(Debug, Clone, PartialEq, Default, Stored)]
pub struct ContainerState {
    pub status: ContainerStatus,
    pub oom_killed: bool,
    /// PID of the main process, or 0 when not running.
    pub pid: u32,
    pub exit_code: i32,
    pub error: String,
    pub started_at: Timestamp,
    pub finished_at: Timestamp,
    pub health: Option<Health>,
    pub unknown: UnknownFields,
}

/// The current state of a container's network endpoint.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct EndpointInfo {
    pub network_id: NetworkId,
    pub endpoint_id: EndpointId,
    pub gateway: Option<IpAddr>,
    pub ip_address: Option<IpAddr>,
    pub ip_prefix_len: u8,
    pub ipv6_gateway: Option<IpAddr>,
    pub ipv6_address: Option<IpAddr>,
    pub ipv6_prefix_len: u8,
    pub mac_address: String,
    /// The user's settings.
    pub config: EndpointConfig,
    /// DNS names that resolve to this endpoint on its network.
    pub dns_names: Vec<String>,
    pub unknown: UnknownFields,
}

/// The full state of a container, as returned by `inspect` and stored on disk.
#[derive(Debug, Clone, PartialEq, Default, Stored)]
pub struct ContainerInfo {
    pub id: ContainerId,
    /// Set when the stored record cannot be read. The other fields then hold whatever could be recovered.
    #[stored(skip)]
    pub unreadable: Option<UnreadableContainerRecord>,
    /// The managed plugin that runs in this container. Empty for user containers.
    #[stored(sparse)]
    pub plugin: String,
    /// Container name without the leading slash.
    pub name: String,
    pub created: Timestamp,
    /// The resolved executable of the container's process. Its arguments are in `args`.
    pub path: String,
    pub args: Vec<String>,
    pub state: ContainerState,
    /// `sha256:...` of the image config.
    pub image_id: String,
    pub config: ContainerConfig,
    pub host: HostConfig,
    pub mounts: Vec<MountPoint>,
    /// Endpoints by network name.
    pub endpoints: BTreeMap<String, EndpointInfo>,
    /// The host addresses and ports to which each published container port is actually bound while the container runs.
    pub ports: BTreeMap<PortAndProtocol, Vec<PortBinding>>,
    pub log_path: String,
    pub hostname_path: String,
    pub hosts_path: String,
    pub resolv_conf_path: String,
    pub sandbox_key: String,
    /// The start time, in clock ticks since the boot, of the process whose PID is part of `sandbox_key`.
    #[stored(sparse)]
    pub sandbox_start_ticks: u64,
    pub restart_count: u32,
    /// The last stop was asked for by a user, so `unless-stopped` does not restart it.
    pub manually_stopped: bool,
    /// Name of the AppArmor profile that confines the container if the host has AppArmor. Empty for plugins and for
    /// containers created by skep before 0.4, which stay unconfined.
    #[stored(sparse)]
    pub apparmor_profile: String,
    pub exec_ids: Vec<String>,
    /// The overlayfs lower directories of the container's root file system, joined with `:`.
    pub lower_dir: String,
    pub merged_dir: String,
    pub upper_dir: String,
    pub work_dir: String,
    pub unknown: UnknownFields,
}

/// A process that `exec` runs in a container.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ExecConfig {
    pub cmd: Vec<String>,
    pub env: Vec<String>,
    pub user: String,
    pub working_dir: String,
    pub tty: bool,
    pub attach_stdin: bool,
    pub attach_stdout: bool,
    pub attach_stderr: bool,
    pub privileged: bool,
    pub detach_keys: String,
    pub console_size: (u16, u16),
}

/// An exec as `GET /exec/ID/json` shows it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ExecInfo {
    pub id: String,
    pub container_id: ContainerId,
    pub config: ExecConfig,
    pub running: bool,
    /// Exit code, or `None` until the process has exited.
    pub exit_code: Option<i32>,
    /// The process ID, which is kept after the exit. It is 0 until the process has started.
    pub pid: u32,
}

/// Gives each replica its own anonymous volumes. Those of the first replica stay the same.
pub fn separate_anonymous_volumes(mounts: &mut [Mount]) {
    for mount in mounts {
        let is_anonymous = mount.volume_labels.get(VOLUME_PATH_LABEL).is_some_and(|path| path == ANONYMOUS);
        if is_anonymous && !mount.source.ends_with(PER_REPLICA_SUFFIX) {
            mount.source.push_str(PER_REPLICA_SUFFIX);
        }
    }
}
