//! Traces of the path a service's packets take on one node, with kernel counters.

use crate::id::{NetworkId, ServiceId, TaskId};
use crate::network::Protocol;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

/// A diagnostic report of all paths that packets take from one node to a service's tasks.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ServicePathTrace {
    /// The service's id, or empty if the node knows no such service.
    pub id: ServiceId,
    pub name: String,
    /// The load balancer implementation: `ipvs` or `nftables`.
    pub balancer: String,
    pub networks: Vec<NetworkPathTrace>,
    pub ports: Vec<IngressPortTrace>,
}

/// The packet path from a service name to its tasks on one network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkPathTrace {
    pub network: NetworkId,
    pub name: String,
    /// Name of the network namespace that does the load balancing.
    pub namespace: String,
    /// The virtual IP, or `None` if the name resolves directly to the tasks' addresses.
    pub vip: Option<IpAddr>,
    /// Source address that tasks see on connections balanced by this node.
    pub balancer_address: Option<IpAddr>,
    /// Counters of the bridge and tunnel interfaces, by interface name.
    pub links: BTreeMap<String, LinkCounters>,
    /// Number of frames with a spoofed sender from tasks on this node.
    pub forged_frames: u64,
    pub backends: Vec<BackendPathTrace>,
    /// How the kernel's state in the network's namespace differs from the desired state, one line per difference.
    pub problems: Vec<String>,
}

/// The packet path to one task behind a service name or published port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackendPathTrace {
    pub task: TaskId,
    /// Task name such as `web.1.<task id>`; empty if unknown.
    pub name: String,
    /// Address that the load balancer forwards to. Port 0 keeps the original destination port.
    pub target: SocketAddr,
    /// Whether the backend is draining and accepts no new connections.
    pub draining: bool,
    pub way: RouteToBackend,
    /// Number of connections that this node's load balancer sent to the task and that conntrack still lists: open, or
    /// closed less than two minutes ago. For a published port, the count covers all tasks on the same node as this one,
    /// because their connections cannot be told apart.
    pub connections: u64,
}

/// How a packet gets from the balancer to a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RouteToBackend {
    /// The task is on this node, behind the bridge port `link`.
    Here { link: String, counters: LinkCounters },
    /// The task is on another node, reached through the VXLAN tunnel to the address `node`.
    Tunnel { node: IpAddr },
    /// This node has no route to the task's address.
    Nowhere,
}

/// The packet path from a port published on the routing mesh to the service's tasks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IngressPortTrace {
    pub published_port: u16,
    pub target_port: u16,
    pub protocol: Protocol,
    /// Counters of the tunnel to other nodes, by interface name.
    pub links: BTreeMap<String, LinkCounters>,
    pub backends: Vec<BackendPathTrace>,
    /// How the kernel's state in the host's network namespace differs from the desired state, one line per difference.
    pub problems: Vec<String>,
}

/// Traffic counters of a network interface, as seen from that interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LinkCounters {
    pub received_packets: u64,
    pub sent_packets: u64,
    pub received_bytes: u64,
    pub sent_bytes: u64,
    /// Dropped packets in both directions, including errors.
    pub dropped_packets: u64,
}
