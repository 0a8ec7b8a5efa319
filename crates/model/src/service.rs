//! Services: what should run, how many, where and how it changes.

mod pending_update;
mod port_config;
mod watched_update;

use crate::access::Reference;
use crate::autoscaling::ScalingDecision;
use crate::cluster::ObjectMeta;
use crate::container::{HealthConfig, Mount, MountKind, Ulimit};
use crate::feature_level::FeatureLevel;
use crate::host_privileges::HostPrivileges;
use crate::id::{ConfigId, NetworkId, NodeId, SecretId, ServiceId};
use crate::job_schedule::{BackupStatus, JobSchedule};
use crate::network::NetworkSpec;
use crate::node::Platform;
use crate::node_images_and_volumes::PinnedImageRef;
use crate::request_watch::RequestWatch;
use crate::stored::{Stored, UnknownFields};
use crate::time::Timestamp;
use ipnet::IpNet;
pub use pending_update::PendingUpdate;
pub use port_config::{PortConfig, PublishMode};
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
    /// Names of the API fields that the client omitted from its request. In this spec, those fields are filled in with
    /// their default values.
    #[stored(sparse)]
    pub left_out: BTreeSet<String>,
    /// The nodes whose locally built images are deployed automatically (`--follow-tag`), as a map from the node name in
    /// the service's label to the node id. A name is resolved only once, so that a node cannot take another's place by
    /// changing its host name.
    #[stored(sparse)]
    pub followed_nodes: BTreeMap<String, NodeId>,
    pub unknown: UnknownFields,
}

/// Service label that enables session affinity, for which the API has no field.
pub const AFFINITY_LABEL: &str = "skep.session-affinity";
/// Value of [`AFFINITY_LABEL`] that identifies clients by source address.
pub const AFFINITY_BY_ADDRESS: &str = "client-address";
/// Service label in which `skep service stop` keeps the replica count for `skep service start`.
pub const STOPPED_REPLICAS_LABEL: &str = "skep.stopped-replicas";
/// Service label that holds the ID of a backup while `skep service restore` replaces the volumes. The service cannot
/// start meanwhile, because its volumes may be from different times. An update removes it by giving it an empty value.
pub const UNFINISHED_RESTORE_LABEL: &str = "skep.unfinished-restore";

impl ServiceSpec {
    /// Whether all connections from one client go to the same task while that task exists.
    pub fn has_session_affinity(&self) -> bool {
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
    /// Whether tasks run to completion instead of running indefinitely.
    pub fn is_job(self) -> bool {
        matches!(self, Self::ReplicatedJob { .. } | Self::GlobalJob)
    }

    /// Whether the service runs one task on each eligible node (a global mode) instead of a given number of replicas.
    pub fn is_one_task_per_node(self) -> bool {
        matches!(self, Self::Global | Self::GlobalJob)
    }
}

/// A job's current iteration and last start time.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct JobStatus {
    /// The sequence number of the job's current run. Every service update increments it, which runs the job again. Each
    /// task records the number of its run.
    pub iteration: u64,
    pub last_execution: Timestamp,
    pub unknown: UnknownFields,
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
    /// Number of replicas that are updated at a time; 0 means all.
    pub parallelism: u64,
    pub delay: Duration,
    pub failure_action: FailureAction,
    pub monitor: Duration,
    pub max_failure_ratio: f32,
    pub order: UpdateOrder,
    pub unknown: UnknownFields,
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
            unknown: UnknownFields::NONE,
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

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct EndpointSpec {
    pub mode: EndpointMode,
    pub ports: Vec<PortConfig>,
    pub unknown: UnknownFields,
}

/// Ports and VIPs allocated to a service.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct ServiceEndpoint {
    /// The endpoint spec for which these ports and VIPs were allocated.
    pub spec: EndpointSpec,
    /// The spec's ports, with the published ports allocated.
    pub ports: Vec<PortConfig>,
    pub virtual_ips: Vec<VirtualIp>,
    pub unknown: UnknownFields,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct VirtualIp {
    pub network: NetworkId,
    pub address: IpNet,
    pub unknown: UnknownFields,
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
    pub unknown: UnknownFields,
}

/// A service as stored.
#[derive(Debug, Clone, PartialEq, Default, Stored)]
pub struct Service {
    pub id: ServiceId,
    pub meta: ObjectMeta,
    pub spec: ServiceSpec,
    /// Store version at which `spec.task` or `spec.endpoint` last changed. Each task records it.
    pub spec_version: u64,
    pub previous_spec: Option<Box<ServiceSpec>>,
    /// Whether a limited identity has replaced `previous_spec`. Only then may one restore what an administrator had
    /// allowed in it.
    #[stored(sparse)]
    pub is_previous_replaced_by_identity: bool,
    /// What the names in the settings of `spec` and `previous_spec` stand for, by `KIND/NAME`. Managers before 0.5
    /// record none.
    #[stored(sparse)]
    pub references: BTreeMap<String, Reference>,
    pub endpoint: ServiceEndpoint,
    pub update_status: Option<UpdateStatus>,
    /// The job's current iteration and last start time. `None` if the service is not a job.
    pub job_status: Option<JobStatus>,
    /// Whether removal was requested. The service is deleted once its tasks are down.
    pub pending_delete: bool,
    /// When each replica was restarted, by replica number, or by node id for a global service. The restart policy's
    /// `max_attempts` and `window` are checked against these times, which are stored so that they survive a leader
    /// change.
    pub restarts: BTreeMap<String, Vec<Timestamp>>,
    /// The oldest `major.minor` version of skep that understands `spec`. Managers older than that leave the service
    /// untouched.
    #[stored(sparse)]
    pub level: FeatureLevel,
    /// The job's schedule and recent runs. `None` unless the service is a scheduled job.
    #[stored(sparse)]
    pub schedule: Option<JobSchedule>,
    /// The node that has each replica's volumes, by replica number. Kept for managers older than skep 0.4, which use it
    /// to schedule tasks on the node of their volumes.
    #[stored(sparse)]
    pub homes: BTreeMap<String, NodeId>,
    /// Whether a rolling update must stop a task that writes to a volume before starting its replacement, even with the
    /// `start-first` order. The `skep.volumes` label can override this. False for services created before skep 0.4,
    /// which keep their update order.
    #[stored(sparse)]
    pub has_single_writer: bool,
    #[stored(sparse)]
    pub backup: Option<BackupStatus>,
    /// The last image that `--follow-tag` rolled out automatically after the service's tag had changed to point to it.
    /// It is recorded so that an image whose rollout failed is not tried again.
    #[stored(sparse)]
    pub followed: String,
    /// If the service's image was tagged again after it was deployed, the time of that tagging. `--follow-tag` does not
    /// roll out images that were tagged before this time.
    #[stored(sparse)]
    pub followed_build_at: Timestamp,
    /// Current failures of the leader's maintenance jobs, by topic, such as `backup` or `certificate of HOST`.
    #[stored(sparse)]
    pub troubles: BTreeMap<String, String>,
    /// The autoscaler's last change of the replica count.
    #[stored(sparse)]
    pub last_scaling: Option<ScalingDecision>,
    /// Read it through [`Service::last_request_watch`].
    #[stored(sparse)]
    pub request_watch: Option<Box<RequestWatch>>,
    /// Read it through [`Service::waiting_update`] and [`Service::abandoned_update`].
    #[stored(sparse)]
    pub pending_update: Option<Box<PendingUpdate>>,
    pub unknown: UnknownFields,
}

#[derive(Debug, Clone, PartialEq, Default, Stored)]
pub struct TaskSpec {
    pub container: TaskContainerSpec,
    pub resources: TaskResources,
    pub restart: RestartConfig,
    pub placement: Placement,
    pub networks: Vec<NetworkAttachmentConfig>,
    /// Log driver name and options; `None` means the node's default.
    pub log_driver: Option<(String, BTreeMap<String, String>)>,
    /// Counter that is incremented to replace all tasks without any other change.
    pub force_update: u64,
    pub unknown: UnknownFields,
}

impl TaskSpec {
    /// Whether the specs are interchangeable: equal, including the registry credentials that `==` ignores.
    pub fn eq_including_credentials(&self, other: &Self) -> bool {
        self == other && self.container.pull_auth.has_same_credentials(&other.container.pull_auth)
    }
}

/// The container of a task: the fields a service may set.
#[derive(Debug, Clone, PartialEq, Default, Stored)]
pub struct TaskContainerSpec {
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
    /// Time between the stop signal and SIGKILL; `None` means 10 s.
    pub stop_grace_period: Option<Duration>,
    pub tty: bool,
    pub open_stdin: bool,
    pub read_only: bool,
    pub mounts: Vec<Mount>,
    pub healthcheck: Option<HealthConfig>,
    /// Extra `/etc/hosts` entries, each as `ip name...`.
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
    /// Security options in `--security-opt` syntax.
    pub security_opt: Vec<String>,
    /// Registry credentials with which nodes pull the image. They affect only the pull, not the container.
    pub pull_auth: PullCredentials,
    #[stored(sparse)]
    pub image_pin: Option<PinnedImageRef>,
    #[stored(sparse)]
    pub host_access: HostPrivileges,
    pub unknown: UnknownFields,
}

impl TaskContainerSpec {
    /// Lists the container's own image and those that it mounts, each with the build that it is pinned to, if any.
    pub fn images(&self) -> impl Iterator<Item = (&str, Option<&PinnedImageRef>)> {
        let mounted = self.mounts.iter().filter(|mount| mount.kind == MountKind::Image);
        let own = (self.image.as_str(), self.image_pin.as_ref());
        std::iter::once(own).chain(mounted.map(|mount| (mount.source.as_str(), None)))
    }
}

/// Registry credentials for pulling a service's image. They exist only in the replicated store and in agents' memory,
/// and never appear in API responses or errors. `==` is always true for this type, so that a password change does not
/// count as a spec change and restart the service's tasks.
#[derive(Clone, Default, Stored)]
pub struct PullCredentials {
    pub username: String,
    pub password: String,
    /// Token used instead of a password.
    pub identity_token: String,
    pub unknown: UnknownFields,
}

impl PullCredentials {
    pub fn is_empty(&self) -> bool {
        self.username.is_empty() && self.password.is_empty() && self.identity_token.is_empty()
    }

    /// Compares the credentials, which `==` ignores.
    pub fn has_same_credentials(&self, other: &Self) -> bool {
        let Self { username, password, identity_token, unknown } = other;
        (&self.username, &self.password, &self.identity_token, &self.unknown)
            == (username, password, identity_token, unknown)
    }
}

impl PartialEq for PullCredentials {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for PullCredentials {}

impl std::fmt::Debug for PullCredentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("PullAuth { .. }")
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct SecretOrConfigTarget {
    /// Path of the file in the container. A relative path is resolved against /run/secrets for a secret and / for a
    /// config.
    pub name: String,
    pub uid: String,
    pub gid: String,
    pub mode: u32,
    pub unknown: UnknownFields,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct SecretReference {
    pub secret_id: SecretId,
    pub secret_name: String,
    pub file: SecretOrConfigTarget,
    pub unknown: UnknownFields,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct ConfigReference {
    pub config_id: ConfigId,
    pub config_name: String,
    pub file: SecretOrConfigTarget,
    pub unknown: UnknownFields,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct TaskResources {
    pub limit_nano_cpus: i64,
    pub limit_memory_bytes: i64,
    pub limit_pids: i64,
    /// The swap that a task may use in addition to its memory limit; -1 is unlimited. `None` is as much as the limit.
    #[stored(sparse)]
    pub swap_bytes: Option<i64>,
    /// Memory swappiness, 0 to 100. Only cgroup v1 has it.
    #[stored(sparse)]
    pub memory_swappiness: Option<u8>,
    pub reserve_nano_cpus: i64,
    pub reserve_memory_bytes: i64,
    pub reserve_generic: BTreeMap<String, i64>,
    pub unknown: UnknownFields,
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
    /// Maximum number of restarts; 0 means unlimited.
    pub max_attempts: u64,
    /// Only restarts within this window count towards `max_attempts`; zero counts all.
    pub window: Duration,
    pub unknown: UnknownFields,
}

impl Default for RestartConfig {
    fn default() -> Self {
        Self {
            condition: RestartCondition::Any,
            delay: Duration::from_secs(5),
            max_attempts: 0,
            window: Duration::ZERO,
            unknown: UnknownFields::NONE,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct Placement {
    /// Constraint expressions such as `node.labels.disk == ssd`.
    pub constraints: Vec<String>,
    /// The node labels, such as `node.labels.zone`, across whose values the tasks are spread evenly. Earlier labels
    /// take precedence.
    pub spread: Vec<String>,
    /// Maximum number of replicas on one node; 0 means unlimited.
    pub max_replicas_per_node: u64,
    pub platforms: Vec<Platform>,
    pub unknown: UnknownFields,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct NetworkAttachmentConfig {
    /// The network to attach to. A request may give its name or id; the stored spec always has the id.
    pub target: String,
    pub aliases: Vec<String>,
    pub driver_opts: BTreeMap<String, String>,
    pub unknown: UnknownFields,
}

/// A network of the swarm as stored.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct ClusterNetwork {
    pub id: NetworkId,
    pub meta: ObjectMeta,
    /// The network's spec, with subnet and gateway filled in once allocated.
    pub spec: NetworkSpec,
    /// VXLAN network identifier, starting at 4096; 0 until allocated.
    pub vni: u32,
    /// Whether the driver is node-local (`host`, `bridge`), so that nothing is allocated.
    pub node_local: bool,
    pub pending_delete: bool,
    /// The last IPv4 address allocated. Allocation is sequential, so a freed address is not reused immediately.
    pub last_address: Option<std::net::IpAddr>,
    /// The last IPv6 address allocated.
    pub last_address_ipv6: Option<std::net::IpAddr>,
    /// The stacks, or patterns, whose identities may attach services to the network without owning it.
    #[stored(sparse)]
    pub shared_with: BTreeSet<String>,
    pub unknown: UnknownFields,
}
