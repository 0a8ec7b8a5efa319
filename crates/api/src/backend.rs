//! The interfaces through which the API's handlers reach the rest of the daemon, such as the engine and the swarm.

use async_trait::async_trait;
use ipnet::IpNet;
use skep_backup::{FetchedSwarmBackup, ServiceBackupOperations, SwarmBackupRequest};
use skep_engine::Engine;
use skep_manager::ControlApi;
use skep_model::access::Grant;
use skep_model::access_log::{AccessLogPage, AccessLogQuery};
use skep_model::cluster::ClusterSpec;
use skep_model::container::ContainerInfo;
use skep_model::https_routing::ProxyStatus;
use skep_model::id::{AttachmentId, NetworkId, NodeId};
use skep_model::network_state::NetdStatus;
use skep_model::network_state::closed_ports::ClosedPort;
use skep_model::node::{AttachmentRequest, Availability};
use skep_model::packet_path_trace::ServicePathTrace;
use skep_model::request_watch::{RequestSample, SampleQuery};
use skep_model::{Error, Result};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::net::TcpSocket;
use tokio::sync::watch;

/// Handles to the subsystems that request handlers use.
#[derive(Clone)]
pub struct ApiBackend {
    pub engine: Engine,
    pub swarm: Arc<dyn SwarmLifecycle>,
    pub network: Arc<dyn NetworkDiagnostics>,
    pub system: watch::Receiver<SystemInfo>,
    /// The identity that the handlers serve, if its access is limited.
    pub limits: Option<Arc<Grant>>,
}

/// Information about this daemon, updated when its configuration is reloaded.
#[derive(Debug, Clone, Default)]
pub struct SystemInfo {
    /// Stable id of this engine, kept in the data root.
    pub id: String,
    pub hostname: String,
    pub data_root: PathBuf,
    pub labels: BTreeMap<String, String>,
    /// The generic resources that tasks can reserve on this node by count, as a map from kind to amount, such as
    /// `ssd=3`. Resources whose units have individual names, such as GPU UUIDs, are in `named_resources` instead.
    pub counted_resources: BTreeMap<String, i64>,
    pub named_resources: BTreeMap<String, BTreeSet<String>>,
    /// The host privileges, such as devices or privileged mode, that swarm services are allowed to use on this node
    /// (`--allow-service`).
    pub allowed: BTreeSet<String>,
    /// The directories from which Container Device Interface (CDI) specs are read.
    pub cdi_directories: Vec<PathBuf>,
    pub insecure_registries: Vec<String>,
    pub registry_mirrors: Vec<String>,
    /// The log driver of containers that name none.
    pub log_driver: String,
    pub debug: bool,
    /// Whether containers run in user namespaces.
    pub maps_users: bool,
    /// Whether the host is shutting down.
    pub shutting_down: bool,
    /// See [`skep_model::node::NodeDescription::disk_pressure`].
    pub disk_pressure: u8,
    /// Whether unused images pile up because neither a setting nor a default says what to do with them.
    pub lacks_image_pruning: bool,
    /// Where a manager accepts the certificates of identities. `None` means the default port on all addresses.
    pub access_address: Option<std::net::SocketAddr>,
}

/// Manages this node's swarm membership. The daemon implements it, because joining and leaving start and stop the agent
/// and the manager.
#[async_trait]
pub trait SwarmLifecycle: Send + Sync + 'static {
    /// Initializes a swarm and returns the node ID. Fails with 503 if the node is already part of a swarm.
    async fn init(&self, request: SwarmInitRequest) -> Result<NodeId>;
    async fn join(&self, request: SwarmJoinRequest) -> Result<()>;
    async fn leave(&self, force: bool) -> Result<()>;
    /// Unlocks this node's manager. Fails with 409 if it is not locked, and with 401 if the key is wrong.
    async fn unlock(&self, _key: String) -> Result<()> {
        Err(Error::not_implemented("this node cannot be locked"))
    }
    /// Changes the addresses that this node joined with, and returns warnings for the user.
    ///
    /// # Errors
    /// The node is not in a swarm, or an address is invalid.
    async fn change_addresses(&self, _request: AddressChangeRequest) -> Result<Vec<String>> {
        Err(Error::not_implemented("this node has no addresses"))
    }
    /// Asks a manager to allocate addresses on a swarm network for a standalone container that is about to be created.
    ///
    /// # Errors
    /// The network does not exist or is not attachable.
    async fn request_network_attachment(&self, request: AttachmentRequest) -> Result<SwarmNetworkAttachment> {
        Err(Error::not_found(format!("network {} not found", request.network)))
    }
    /// In the first seconds of a daemon, waits until the node has resumed its role in the swarm.
    async fn wait_until_resumed(&self) {}
    /// Returns the handle for calling the control API of this node's manager. If the node is not a manager, fails with
    /// 503 and Docker's message.
    fn manager_handle(&self) -> Result<ControlApi>;
    fn status(&self) -> SwarmStatus;
    /// Returns the swarm of which this is a limited view, if it is one.
    fn without_limits(&self) -> Option<Arc<dyn SwarmLifecycle>> {
        None
    }

    /// Returns the interface for testing and running services' scheduled volume backups. Fails unless this node is a
    /// manager.
    fn backup_plans(&self) -> Result<Box<dyn ServiceBackupOperations>> {
        Err(Error::not_implemented("this node does not back up services"))
    }
    /// Loads the images of a backup in a swarm's repository, and returns its state. This node needs no swarm for it.
    async fn fetch_swarm_backup(&self, _request: SwarmBackupRequest) -> Result<FetchedSwarmBackup> {
        Err(Error::not_implemented("this node does not restore swarms"))
    }
}

/// Access to this node's networks, network daemon (netd) and HTTPS proxy that changes none of them.
#[async_trait]
pub trait NetworkDiagnostics: Send + Sync + 'static {
    /// Returns netd's status.
    async fn netd_status(&self) -> Result<NetdStatus>;
    /// Compares the kernel's network configuration with what the network daemon should have applied. Returns one line
    /// of text per difference.
    async fn verify_kernel_state(&self) -> Result<Vec<String>>;
    /// Traces the path of a service's packets on this node. `service` is an ID or a name.
    async fn trace_service(&self, service: &str) -> Result<ServicePathTrace>;
    /// Lists the ports that the host's firewall closes for clients, or for the nodes at `peers`.
    async fn find_closed_ports(&self, _peers: &[IpAddr]) -> Result<Vec<ClosedPort>> {
        Ok(Vec::new())
    }
    /// Creates a socket for `address` in the network namespace of a running container.
    fn create_socket_in(&self, _container: &ContainerInfo, _address: IpAddr) -> io::Result<TcpSocket> {
        Err(io::ErrorKind::Unsupported.into())
    }
    /// Returns the status of this node's HTTPS proxy. Empty if the proxy is not running.
    async fn proxy_status(&self) -> ProxyStatus {
        ProxyStatus::default()
    }

    /// Returns the latest requests that the HTTPS proxy has sent to this node's tasks of a service.
    async fn request_samples(&self, _query: &SampleQuery) -> Result<Vec<RequestSample>> {
        Ok(Vec::new())
    }
    /// Waits until the HTTPS proxy holds a request for a service that is not among the `known` ones.
    async fn wait_for_held_request(&self, _known: &BTreeSet<String>) {
        std::future::pending().await
    }
    /// Returns why the HTTPS proxy is not running although this node has routes.
    fn proxy_failure(&self) -> Option<String> {
        None
    }
    /// Reads a page of a service's access log on this node.
    async fn read_access_log(&self, _query: AccessLogQuery) -> Result<AccessLogPage> {
        Ok(AccessLogPage::default())
    }
}

/// The addresses that a manager allocated to a container on a swarm network.
pub struct SwarmNetworkAttachment {
    pub id: AttachmentId,
    pub network: NetworkId,
    pub addresses: Vec<IpNet>,
    /// A guard that releases the allocated addresses when it is dropped, unless a container uses them by then.
    pub hold: Box<dyn Send + Sync>,
}

#[derive(Debug, Clone, Default)]
pub struct SwarmInitRequest {
    /// The listen address. Empty means `0.0.0.0:2377`.
    pub listen_addr: String,
    /// The address or interface name to advertise to other nodes, with an optional port. Empty means auto-detect, which
    /// works only if the host has exactly one suitable address.
    pub advertise_addr: String,
    pub data_path_addr: String,
    /// The UDP port for overlay traffic. 0 means the default, 4789.
    pub data_path_port: u16,
    pub default_addr_pool: Vec<IpNet>,
    /// The prefix length of subnets taken from the pool. 0 means the default, 24.
    pub subnet_size: u8,
    pub availability: Availability,
    pub force_new_cluster: bool,
    pub spec: ClusterSpec,
    /// Restores the swarm from a backup instead of creating a new one. `spec`, address pools and ports then come from
    /// the backup.
    pub restore: Option<SwarmRestoreRequest>,
}

/// A swarm backup and the passphrase or unlock key that decrypts it.
#[derive(Clone)]
pub struct SwarmRestoreRequest {
    pub file: Vec<u8>,
    pub secret: String,
}

impl std::fmt::Debug for SwarmRestoreRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Restore").field("bytes", &self.file.len()).finish_non_exhaustive()
    }
}

#[derive(Clone, Default)]
pub struct SwarmJoinRequest {
    pub listen_addr: String,
    pub advertise_addr: String,
    pub data_path_addr: String,
    pub remote_addrs: Vec<String>,
    pub join_token: String,
    pub availability: Availability,
}

/// New addresses for a swarm node, in the same format as for a join. Empty fields are left unchanged.
#[derive(Debug, Clone)]
pub struct AddressChangeRequest {
    pub advertise_addr: String,
    pub data_path_addr: String,
    /// The address of the manager to contact first.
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

/// The node-local part of the `Swarm` section of `/info`, without data from the cluster store.
#[derive(Debug, Clone, Default)]
pub struct SwarmStatus {
    pub state: LocalNodeState,
    pub node_id: NodeId,
    pub node_addr: String,
    pub control_available: bool,
    pub error: String,
    /// The warning from the swarm's leader, if any, that this node's skep version is incompatible with the swarm.
    pub warning: Option<String>,
    /// The node ID and address of each known manager.
    pub remote_managers: Vec<(NodeId, String)>,
}
