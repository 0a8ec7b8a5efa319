//! Services: what should run, how many, where and how it changes.

use crate::cluster::Meta;
use crate::container::{HealthConfig, Mount, Ulimit};
use crate::host_access::HostAccess;
use crate::id::{ConfigId, NetworkId, NodeId, SecretId, ServiceId};
use crate::inventory::ImagePin;
use crate::level::Level;
use crate::network::{NetworkSpec, Protocol};
use crate::node::Platform;
use crate::schedule::{BackupStatus, Schedule};
use crate::stored::{Stored, Unknown};
use crate::time::Timestamp;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

#[derive(Debug, Clone, PartialEq, Default, Stored)]
pub struct ServiceSpec {
    pub name: String,
    pub labels: BTreeMap<String, String>,
    pub task: TaskSpec,
    pub mode: ServiceMode,
    pub update: Option<UpdateConfig>,
    pub rollback: Option<UpdateConfig>,
    pub endpoint: EndpointSpec,
    /// Parts of the API's form that the client did not send; what they stand for is in the fields above.
    #[stored(sparse)]
    pub left_out: BTreeSet<String>,
    /// Nodes whose builds `--follow-tag` rolls out, by the name in the label. Each name is bound to an id once,
    /// because a node can change its own host name.
    #[stored(sparse)]
    pub followed_nodes: BTreeMap<String, NodeId>,
    pub unknown: Unknown,
}

/// Label of a service whose clients each stay with one of its tasks; the API has no field for it.
pub const AFFINITY_LABEL: &str = "skep.session-affinity";
/// The label's value: who has the same address is the same client.
pub const AFFINITY_BY_ADDRESS: &str = "client-address";

impl ServiceSpec {
    /// All connections of one client go to one task, for as long as that is there.
    pub fn has_affinity(&self) -> bool {
        self.labels.get(AFFINITY_LABEL).is_some_and(|value| value == AFFINITY_BY_ADDRESS)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Stored)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum ServiceMode {
    Replicated { replicas: u64 },
    Global,
    ReplicatedJob { max_concurrent: u64, total_completions: u64 },
    GlobalJob,
}

impl Default for ServiceMode {
    fn default() -> Self {
        Self::Replicated { replicas: 1 }
    }
}

impl ServiceMode {
    /// Its tasks are to end, not to stay.
    pub fn is_job(self) -> bool {
        matches!(self, Self::ReplicatedJob { .. } | Self::GlobalJob)
    }

    /// One task per node that may have one, instead of numbered slots.
    pub fn is_per_node(self) -> bool {
        matches!(self, Self::Global | Self::GlobalJob)
    }
}

/// How often a job was started.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct JobStatus {
    /// Raised by every update: all tasks run again. Tasks carry it.
    pub iteration: u64,
    pub last_execution: Timestamp,
    pub unknown: Unknown,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, Stored)]
#[serde(rename_all = "lowercase")]
pub enum FailureAction {
    #[default]
    Pause,
    Continue,
    Rollback,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, Stored)]
#[serde(rename_all = "kebab-case")]
pub enum UpdateOrder {
    #[default]
    StopFirst,
    StartFirst,
}

#[derive(Debug, Clone, PartialEq, Stored)]
pub struct UpdateConfig {
    /// Slots changed at a time; 0 is all.
    pub parallelism: u64,
    pub delay: Duration,
    pub failure_action: FailureAction,
    pub monitor: Duration,
    pub max_failure_ratio: f32,
    pub order: UpdateOrder,
    pub unknown: Unknown,
}

impl Default for UpdateConfig {
    fn default() -> Self {
        Self {
            parallelism: 1,
            delay: Duration::ZERO,
            failure_action: FailureAction::Pause,
            monitor: Duration::from_secs(5),
            max_failure_ratio: 0.0,
            order: UpdateOrder::StopFirst,
            unknown: Unknown::NONE,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, Stored)]
#[serde(rename_all = "lowercase")]
pub enum EndpointMode {
    #[default]
    Vip,
    DnsRr,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize, Stored)]
#[serde(rename_all = "lowercase")]
pub enum PublishMode {
    /// On every node, balanced over all tasks.
    #[default]
    Ingress,
    /// On the task's own node only.
    Host,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default, Stored)]
pub struct PortConfig {
    pub name: String,
    pub protocol: Protocol,
    pub target_port: u16,
    /// 0 in a spec lets the swarm choose from 30000-32767.
    pub published_port: u16,
    pub publish_mode: PublishMode,
    pub unknown: Unknown,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct EndpointSpec {
    pub mode: EndpointMode,
    pub ports: Vec<PortConfig>,
    pub unknown: Unknown,
}

/// Ports and VIPs allocated to a service.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct ServiceEndpoint {
    /// The spec this was allocated for.
    pub spec: EndpointSpec,
    /// With published ports filled in.
    pub ports: Vec<PortConfig>,
    pub virtual_ips: Vec<VirtualIp>,
    pub unknown: Unknown,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct VirtualIp {
    pub network: NetworkId,
    pub address: IpNet,
    pub unknown: Unknown,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, Stored)]
#[serde(rename_all = "snake_case")]
pub enum UpdateState {
    #[default]
    Updating,
    Paused,
    Completed,
    RollbackStarted,
    RollbackPaused,
    RollbackCompleted,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct UpdateStatus {
    pub state: UpdateState,
    pub started_at: Timestamp,
    pub completed_at: Timestamp,
    pub message: String,
    pub unknown: Unknown,
}

/// A service as stored.
#[derive(Debug, Clone, PartialEq, Default, Stored)]
pub struct Service {
    pub id: ServiceId,
    pub meta: Meta,
    pub spec: ServiceSpec,
    /// Store version at which `spec.task` or `spec.endpoint` last changed; tasks carry it.
    pub spec_version: u64,
    pub previous_spec: Option<Box<ServiceSpec>>,
    pub endpoint: ServiceEndpoint,
    pub update_status: Option<UpdateStatus>,
    /// Set for jobs only.
    pub job_status: Option<JobStatus>,
    /// Removal was asked for; goes once its tasks are down.
    pub pending_delete: bool,
    /// Restarts made per slot (or node, for global), with their times: the facts
    /// that `max_attempts` and `window` count, kept over a change of leader.
    pub restarts: BTreeMap<String, Vec<Timestamp>>,
    /// Lowest level that understands `spec`. An older manager leaves the service as it is.
    #[stored(sparse)]
    pub level: Level,
    /// Set for jobs that run by the clock.
    #[stored(sparse)]
    pub schedule: Option<Schedule>,
    /// Node with each slot's volumes, by the slot's number. Managers before level 0.4 place tasks by it.
    #[stored(sparse)]
    pub homes: BTreeMap<String, NodeId>,
    /// Its updates stop a task that writes to a volume first, unless a label says otherwise. Not set for a service
    /// from before level 0.4, which keeps its order.
    #[stored(sparse)]
    pub has_single_writer: bool,
    #[stored(sparse)]
    pub backup: Option<BackupStatus>,
    /// Image last rolled out because its tag moved; one that failed is not tried again.
    #[stored(sparse)]
    pub followed: String,
    /// When the build that the service runs got its tag, if that is later than its pin says. An older build is not
    /// rolled out.
    #[stored(sparse)]
    pub followed_build_at: Timestamp,
    /// Present failures of the leader's upkeep, by topic: `backup`, `certificate of HOST`.
    #[stored(sparse)]
    pub troubles: BTreeMap<String, String>,
    pub unknown: Unknown,
}

#[derive(Debug, Clone, PartialEq, Default, Stored)]
pub struct TaskSpec {
    pub container: TaskContainer,
    pub resources: TaskResources,
    pub restart: RestartConfig,
    pub placement: Placement,
    pub networks: Vec<NetworkAttachmentConfig>,
    /// Driver name and options; `None` is the node's default.
    pub log_driver: Option<(String, BTreeMap<String, String>)>,
    /// Raised to replace every task without any other change.
    pub force_update: u64,
    pub unknown: Unknown,
}

impl TaskSpec {
    /// Equal, and with the same credentials: one may stand for the other.
    pub fn is_same(&self, other: &Self) -> bool {
        self == other && self.container.pull_auth.is_same(&other.container.pull_auth)
    }
}

/// The container of a task: the fields a service may set.
#[derive(Debug, Clone, PartialEq, Default, Stored)]
pub struct TaskContainer {
    pub image: String,
    pub labels: BTreeMap<String, String>,
    /// Replaces the image's entrypoint.
    pub command: Vec<String>,
    pub args: Vec<String>,
    pub hostname: String,
    pub env: Vec<String>,
    pub dir: String,
    pub user: String,
    pub groups: Vec<String>,
    pub init: Option<bool>,
    pub stop_signal: String,
    /// `None` is 10 s.
    pub stop_grace_period: Option<Duration>,
    pub tty: bool,
    pub open_stdin: bool,
    pub read_only: bool,
    pub mounts: Vec<Mount>,
    pub healthcheck: Option<HealthConfig>,
    /// `ip name...`
    pub hosts: Vec<String>,
    pub dns_nameservers: Vec<String>,
    pub dns_search: Vec<String>,
    pub dns_options: Vec<String>,
    pub secrets: Vec<SecretReference>,
    pub configs: Vec<ConfigReference>,
    pub sysctls: BTreeMap<String, String>,
    pub capability_add: Vec<String>,
    pub capability_drop: Vec<String>,
    pub ulimits: Vec<Ulimit>,
    pub oom_score_adj: i32,
    /// As `--security-opt` says it.
    pub security_opt: Vec<String>,
    /// How nodes log in to pull the image; nothing else of the task depends on it.
    pub pull_auth: PullAuth,
    #[stored(sparse)]
    pub image_pin: Option<ImagePin>,
    #[stored(sparse)]
    pub host_access: HostAccess,
    pub unknown: Unknown,
}

/// Credentials for an image's registry. They live in the replicated store and in agents'
/// memory, and are in no answer and no error. Two are always equal: a service whose
/// password changed is the same service, and its tasks go on.
#[derive(Clone, Default, Stored)]
pub struct PullAuth {
    pub username: String,
    pub password: String,
    /// In place of a password.
    pub identity_token: String,
    pub unknown: Unknown,
}

impl PullAuth {
    pub fn is_empty(&self) -> bool {
        self.username.is_empty() && self.password.is_empty() && self.identity_token.is_empty()
    }

    /// Compares the credentials, which `==` ignores.
    pub fn is_same(&self, other: &Self) -> bool {
        let Self { username, password, identity_token, unknown } = other;
        (&self.username, &self.password, &self.identity_token, &self.unknown)
            == (username, password, identity_token, unknown)
    }
}

impl PartialEq for PullAuth {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for PullAuth {}

impl std::fmt::Debug for PullAuth {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("PullAuth { .. }")
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct FileTarget {
    /// Relative names go below /run/secrets (secrets) or / (configs).
    pub name: String,
    pub uid: String,
    pub gid: String,
    pub mode: u32,
    pub unknown: Unknown,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct SecretReference {
    pub secret_id: SecretId,
    pub secret_name: String,
    pub file: FileTarget,
    pub unknown: Unknown,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct ConfigReference {
    pub config_id: ConfigId,
    pub config_name: String,
    pub file: FileTarget,
    pub unknown: Unknown,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct TaskResources {
    pub limit_nano_cpus: i64,
    pub limit_memory_bytes: i64,
    pub limit_pids: i64,
    pub reserve_nano_cpus: i64,
    pub reserve_memory_bytes: i64,
    pub reserve_generic: BTreeMap<String, i64>,
    pub unknown: Unknown,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, Stored)]
#[serde(rename_all = "kebab-case")]
pub enum RestartCondition {
    None,
    OnFailure,
    #[default]
    Any,
}

#[derive(Debug, Clone, PartialEq, Eq, Stored)]
pub struct RestartConfig {
    pub condition: RestartCondition,
    pub delay: Duration,
    /// 0 is unlimited.
    pub max_attempts: u64,
    /// Attempts older than this do not count; zero counts all.
    pub window: Duration,
    pub unknown: Unknown,
}

impl Default for RestartConfig {
    fn default() -> Self {
        Self {
            condition: RestartCondition::Any,
            delay: Duration::from_secs(5),
            max_attempts: 0,
            window: Duration::ZERO,
            unknown: Unknown::NONE,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct Placement {
    /// `node.labels.disk == ssd`
    pub constraints: Vec<String>,
    /// Labels to spread over, in order (`node.labels.zone`).
    pub spread: Vec<String>,
    /// 0 is unlimited.
    pub max_replicas_per_node: u64,
    pub platforms: Vec<Platform>,
    pub unknown: Unknown,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct NetworkAttachmentConfig {
    /// Network id once stored; name or id in a request.
    pub target: String,
    pub aliases: Vec<String>,
    pub driver_opts: BTreeMap<String, String>,
    pub unknown: Unknown,
}

/// A network of the swarm as stored.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct ClusterNetwork {
    pub id: NetworkId,
    pub meta: Meta,
    /// With subnet and gateway filled in once allocated.
    pub spec: NetworkSpec,
    /// 0 until allocated, then from 4096.
    pub vni: u32,
    /// A driver that every node has by itself (`host`, `bridge`): nothing is allocated.
    pub node_local: bool,
    pub pending_delete: bool,
    /// Serial allocation: the last address handed out, so that one just freed is not reused at once.
    pub last_address: Option<std::net::IpAddr>,
    /// The same for IPv6.
    pub last_address_ipv6: Option<std::net::IpAddr>,
    pub unknown: Unknown,
}
