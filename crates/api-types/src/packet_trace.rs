//! Response of `GET /skep/networks/trace`: the paths of a service's packets.

use crate::wire;
use std::collections::BTreeMap;

wire! {
    /// The network paths that packets to a service take on one node.
    ///
    /// If all nodes were queried, `nodes` holds one nested trace per node instead. Only the outer response then has the
    /// service's `id` and `name`.
    pub NetworkTraceResponse {
        #[serde(rename = "ID")]
        id: String,
        name: String,
        nodes: Option<Vec<NetworkTraceResponse>>,
        hostname: String,
        /// Why the node could not be queried.
        error: Option<String>,
        balancer: String,
        networks: Vec<TracePath>,
        ports: Vec<TracePath>,
    }
}

wire! {
    /// One path by which packets reach a service: through a network or through a published port.
    pub TracePath {
        name: String,
        namespace: String,
        #[serde(rename = "VirtualIP")]
        virtual_ip: Option<String>,
        #[serde(rename = "BalancerIP")]
        balancer_ip: Option<String>,
        forged_frames: u64,
        published_port: u16,
        target_port: u16,
        protocol: String,
        links: BTreeMap<String, LinkCounters>,
        tasks: Vec<TraceTask>,
        problems: Vec<String>,
    }
}

wire! {
    /// A task to which the service's traffic is load-balanced.
    pub TraceTask {
        #[serde(rename = "ID")]
        id: String,
        name: String,
        target: String,
        draining: bool,
        #[serde(rename = "Way")]
        route: TraceRoute,
        /// The number of connections to this task in the kernel's connection tracking (conntrack) table.
        connections: u64,
    }
}

wire! {
    /// How packets reach a task. If the task runs on the traced node (`here` is true), they go through the network
    /// interface `link`. Otherwise they go through `tunnel` to the task's `node`.
    pub TraceRoute {
        kind: String,
        link: String,
        counters: LinkCounters,
        node: String,
    }
}

wire! {
    pub LinkCounters {
        received_packets: u64,
        sent_packets: u64,
        dropped_packets: u64,
    }
}
