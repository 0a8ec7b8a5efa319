//! Response of `GET /skep/networks/trace`: the paths of a service's packets.

use crate::wire;
use std::collections::BTreeMap;

wire! {
    /// The paths that a service's packets take on one node. If all nodes were queried, `nodes` holds one trace per node
    /// instead, and those nested traces omit the service's `id` and `name`.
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
        /// The number of conntrack entries.
        connections: u64,
    }
}

wire! {
    /// How packets reach a task. A local task (`here`) is reached through the interface `link`, and a remote task
    /// through a `tunnel` to its `node`.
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
