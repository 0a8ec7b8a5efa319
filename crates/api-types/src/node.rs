//! Nodes of the swarm.

use crate::object_metadata::{HasSpec, swarm_object};
use crate::swarm::TlsInfo;
use crate::{is_default, wire};
use serde_json::Value;
use std::collections::BTreeMap;

swarm_object! {
    /// A node of the swarm.
    pub Node {
        spec: NodeSpec,
        description: NodeDescription,
        status: NodeStatus,
        #[serde(skip_serializing_if = "is_default")]
        manager_status: Option<ManagerStatus>,
        #[serde(skip_serializing_if = "is_default")]
        tunnel_problems: Vec<TunnelProblem>,
    }
}

impl HasSpec for Node {
    type Spec = NodeSpec;

    fn spec(&self) -> &Self::Spec {
        &self.spec
    }
}

wire! {
    /// A problem with the overlay network tunnels from one swarm node to another. Docker's API has no such type.
    pub TunnelProblem {
        peer_addr: String,
        blocks_traffic: bool,
        #[serde(skip_serializing_if = "is_default")]
        unencrypted: bool,
        description: String,
        remedy: String,
    }
}

wire! {
    pub NodeSpec {
        #[serde(skip_serializing_if = "is_default")]
        name: String,
        labels: BTreeMap<String, String>,
        role: String,
        availability: String,
    }
}

wire! {
    /// What a node reports about itself.
    pub NodeDescription {
        hostname: String,
        platform: NodePlatform,
        resources: NodeResources,
        engine: EngineDescription,
        #[serde(rename = "TLSInfo")]
        tls_info: TlsInfo,
    }
}

wire! {
    pub NodePlatform {
        architecture: String,
        #[serde(rename = "OS")]
        os: String,
    }
}

wire! {
    pub NodeResources {
        #[serde(rename = "NanoCPUs")]
        nano_cpus: i64,
        memory_bytes: i64,
        #[serde(rename = "GenericResources", skip_serializing_if = "is_default")]
        generic: Vec<Value>,
    }
}

wire! {
    pub EngineDescription {
        engine_version: String,
        #[serde(skip_serializing_if = "is_default")]
        labels: BTreeMap<String, String>,
        plugins: Vec<EnginePlugin>,
    }
}

wire! {
    pub EnginePlugin {
        name: String,
        #[serde(rename = "Type")]
        kind: String,
    }
}

wire! {
    pub NodeStatus {
        state: String,
        #[serde(skip_serializing_if = "is_default")]
        message: String,
        #[serde(skip_serializing_if = "is_default")]
        addr: String,
    }
}

wire! {
    pub ManagerStatus {
        #[serde(skip_serializing_if = "is_default")]
        leader: bool,
        reachability: String,
        addr: String,
    }
}

wire! {
    /// Response of `GET /skep/nodes/health`.
    pub SwarmHealth {
        /// Whether the manager that responds is in contact with a leader; `None` if that is unknown.
        leader: Option<bool>,
        nodes: Vec<NodeHealth>,
        /// Pairs of host names, of which the first cannot connect to the second.
        separated_managers: Vec<[String; 2]>,
        /// Host names of a node and a manager, of which one has only IPv4 and the other only IPv6.
        ip_family_mismatches: Vec<[String; 2]>,
    }
}

wire! {
    pub NodeHealth {
        #[serde(rename = "ID")]
        id: String,
        hostname: String,
        /// How far the node's clock is ahead of the manager's; `None` if the node does not respond.
        clock_ahead_seconds: Option<i64>,
        /// In RFC 3339.
        certificate_expiry: Option<String>,
    }
}
