//! The API's backend: handles that the daemon wires together.

use async_trait::async_trait;
use ipnet::IpNet;
use skep_engine::Engine;
use skep_manager::Control;
use skep_model::cluster::ClusterSpec;
use skep_model::https::RequestCounts;
use skep_model::id::{AttachmentId, NetworkId, NodeId};
use skep_model::net_trace::ServiceTrace;
use skep_model::netstate::NetdStatus;
use skep_model::node::{AttachmentWish, Availability};
use skep_model::service::Service;
use skep_model::{Error, Result};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::watch;

/// Everything a request may reach.
#[derive(Clone)]
pub struct Backend {
    pub engine: Engine,
    pub swarm: Arc<dyn Swarm>,
    pub network: Arc<dyn NodeNetwork>,
    pub system: watch::Receiver<SystemInfo>,
}

/// Facts about this daemon, which change when its configuration is read again.
#[derive(Debug, Clone, Default)]
pub struct SystemInfo {
    /// Stable id of this engine, kept in the data root.
    pub id: String,
    pub hostname: String,
    pub data_root: PathBuf,
    pub labels: BTreeMap<String, String>,
    /// Generic resources that tasks may reserve here: counts and names by kind.
    pub counted_resources: BTreeMap<String, i64>,
    pub named_resources: BTreeMap<String, BTreeSet<String>>,
    /// Access to this machine that its operator allows services.
    pub allowed: BTreeSet<String>,
    /// The directories that CDI files are read from.
    pub cdi_directories: Vec<PathBuf>,
    pub insecure_registries: Vec<String>,
    pub registry_mirrors: Vec<String>,
    pub debug: bool,
    /// Containers have users of their own.
    pub maps_users: bool,
    /// The host is going down.
    pub shutting_down: bool,
}

/// This node's membership. The daemon implements it, since joining and leaving start
/// and stop whole roles.
#[async_trait]
pub trait Swarm: Send + Sync + 'static {
    /// Returns the node id. 503 `This node is already part of a swarm. ...`
    async fn init(&self, request: InitRequest) -> Result<NodeId>;
    async fn join(&self, request: JoinRequest) -> Result<()>;
    async fn leave(&self, force: bool) -> Result<()>;
    /// Unlocks this node's manager with the key that the user gives. 409 when it is not locked,
    /// 401 when it is not the key.
    async fn unlock(&self, _key: String) -> Result<()> {
        Err(Error::not_implemented("this node cannot be locked"))
    }
    /// Changes the addresses that this node joined with.
    ///
    /// # Errors
    /// It is in no swarm, or an address is none.
    async fn readdress(&self, _request: AddressRequest) -> Result<()> {
        Err(Error::not_implemented("this node has no addresses"))
    }
    /// Attaches a container that belongs to no task, and is about to be made, to a network of the swarm.
    ///
    /// # Errors
    /// There is no such network, or it is not open to containers.
    async fn request_attachment(&self, wish: AttachmentWish) -> Result<Attachment> {
        Err(Error::not_found(format!("network {} not found", wish.network)))
    }
    /// The manager on this node, or 503 with the reference's text.
    fn control(&self) -> Result<Control>;
    fn status(&self) -> SwarmStatus;
    /// The backup plans of services, on a manager.
    fn backup_plans(&self) -> Result<Box<dyn BackupPlans>> {
        Err(Error::not_implemented("this node does not back up services"))
    }
}

/// Users' requests about the backup plan of a service.
#[async_trait]
pub trait BackupPlans: Send + Sync {
    /// Tests the destination and the credentials, within a few seconds.
    async fn check(&self, service: &Service) -> Result<()>;
    /// Has the leader run the plan, and waits for the end.
    async fn run_now(&self, service: &str) -> Result<BackupReport>;
}

/// The result of a backup that has succeeded.
#[derive(Debug)]
pub struct BackupReport {
    /// Each file as `NODE:PATH`, or each object as a URL.
    pub written: Vec<String>,
    pub warnings: Vec<String>,
}

/// This node's network daemon, for those who look and change nothing.
#[async_trait]
pub trait NodeNetwork: Send + Sync + 'static {
    /// Returns netd's status.
    async fn status(&self) -> Result<NetdStatus>;
    /// Lists the differences between the kernel and netd's desired state, a line each.
    async fn verify(&self) -> Result<Vec<String>>;
    /// The path of a service's packets on this node; the service by its id or name.
    async fn trace(&self, service: &str) -> Result<ServiceTrace>;
    /// Counts the requests that came to this node's HTTPS proxy, by service; none if it does not run.
    async fn requests(&self) -> BTreeMap<String, RequestCounts> {
        BTreeMap::new()
    }
}

/// The addresses that managers gave a container on a network of the swarm.
pub struct Attachment {
    pub id: AttachmentId,
    pub network: NetworkId,
    pub addresses: Vec<IpNet>,
    /// Dropped with this; all of it is given back then, unless a container has it.
    pub hold: Box<dyn Send + Sync>,
}

#[derive(Debug, Clone, Default)]
pub struct InitRequest {
    /// `0.0.0.0:2377` when empty.
    pub listen_addr: String,
    /// Address or interface, with or without port; empty asks for the only candidate.
    pub advertise_addr: String,
    pub data_path_addr: String,
    /// 0 is 4789.
    pub data_path_port: u16,
    pub default_addr_pool: Vec<IpNet>,
    /// 0 is 24.
    pub subnet_size: u8,
    pub availability: Availability,
    pub force_new_cluster: bool,
    pub spec: ClusterSpec,
    /// Make the swarm of a backup instead of a new one; `spec`, pools and ports are the backup's then.
    pub restore: Option<Restore>,
}

/// A backup, and the passphrase or unlock key it is sealed with.
#[derive(Clone)]
pub struct Restore {
    pub file: Vec<u8>,
    pub secret: String,
}

impl std::fmt::Debug for Restore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Restore").field("bytes", &self.file.len()).finish_non_exhaustive()
    }
}

#[derive(Clone, Default)]
pub struct JoinRequest {
    pub listen_addr: String,
    pub advertise_addr: String,
    pub data_path_addr: String,
    pub remote_addrs: Vec<String>,
    pub join_token: String,
    pub availability: Availability,
}

/// Addresses of a node in a swarm, written as for a join; empty ones stay.
#[derive(Debug, Clone)]
pub struct AddressRequest {
    pub advertise_addr: String,
    pub data_path_addr: String,
    /// The manager to ask first.
    pub manager_addr: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum LocalNodeState {
    #[default]
    Inactive,
    Pending,
    Active,
    Error,
    Locked,
}

/// `/info`'s Swarm section, without what the store knows.
#[derive(Debug, Clone, Default)]
pub struct SwarmStatus {
    pub state: LocalNodeState,
    pub node_id: NodeId,
    pub node_addr: String,
    pub control_available: bool,
    pub error: String,
    /// The leader's remark that this node's version does not fit.
    pub warning: Option<String>,
    /// (node id, address)
    pub remote_managers: Vec<(NodeId, String)>,
}
