//! Response of `GET /skep/networks/trace`: the paths of a service's packets.

use crate::wire;
use std::collections::BTreeMap;

wire! {
    /// The paths on one node, or a list of `nodes`. Only the outermost object has the service's `id` and `name`.
    pub Trace {
        #[serde(rename = "ID")]
        id: String,
        name: String,
        nodes: Option<Vec<Trace>>,
        hostname: String,
        /// Why the node could not be queried.
        error: Option<String>,
        balancer: String,
        networks: Vec<TracePath>,
        ports: Vec<TracePath>,
    }
}

wire! {
    /// The path through a network or through a published port.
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
    /// A backend of the service.
    pub TraceTask {
        #[serde(rename = "ID")]
        id: String,
        name: String,
        target: String,
        draining: bool,
        #[serde(rename = "Way")]
        route: Route,
        /// The number of conntrack entries.
        connections: u64,
    }
}

wire! {
    /// How packets reach a task: `here` through `link`, or through a `tunnel` to `node`.
    pub Route {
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
