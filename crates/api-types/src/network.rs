//! Networks. Local and swarm networks share one representation.

use crate::{is_default, wire};
use serde_json::Value;
use std::collections::BTreeMap;

wire! {
    /// A network in API responses, with fields in Docker's order.
    pub Network {
        name: String,
        id: String,
        created: String,
        scope: String,
        driver: String,
        /// Whether the network has IPv4. Absent before API 1.47, where IPv4 is always enabled.
        #[serde(rename = "EnableIPv4")]
        enable_ipv4: Option<bool>,
        #[serde(rename = "EnableIPv6")]
        enable_ipv6: bool,
        #[serde(rename = "IPAM")]
        ipam: Ipam,
        internal: bool,
        attachable: bool,
        ingress: bool,
        config_from: ConfigFrom,
        config_only: bool,
        containers: Option<BTreeMap<String, NetworkContainer>>,
        options: Option<BTreeMap<String, String>>,
        labels: Option<BTreeMap<String, String>>,
        #[serde(skip_serializing_if = "is_default")]
        peers: Option<Vec<Value>>,
        #[serde(skip_serializing_if = "is_default")]
        services: Option<BTreeMap<String, Value>>,
        /// The usage of each subnet's addresses. Present in an inspect since API 1.52.
        #[serde(skip_serializing_if = "is_default")]
        status: Option<Value>,
    }
}

wire! {
    pub NetworkContainer {
        name: String,
        #[serde(rename = "EndpointID")]
        endpoint_id: String,
        mac_address: String,
        #[serde(rename = "IPv4Address")]
        ipv4_address: String,
        #[serde(rename = "IPv6Address")]
        ipv6_address: String,
    }
}

wire! {
    pub ConfigFrom {
        network: String,
    }
}

wire! {
    pub Ipam {
        driver: String,
        options: Option<BTreeMap<String, String>>,
        config: Vec<IpamConfig>,
    }
}

wire! {
    pub IpamConfig {
        #[serde(skip_serializing_if = "is_default")]
        subnet: String,
        #[serde(rename = "IPRange", skip_serializing_if = "is_default")]
        ip_range: String,
        #[serde(skip_serializing_if = "is_default")]
        gateway: String,
        #[serde(rename = "AuxiliaryAddresses", skip_serializing_if = "is_default")]
        auxiliary: BTreeMap<String, String>,
    }
}

wire! {
    /// Response of `POST /networks/create`.
    pub NetworkCreated {
        id: String,
        warning: String,
    }
}

wire! {
    /// Response of `GET /skep/networks/verify`, which compares the kernel's network state with the desired state. It
    /// holds one node's result, or one result per node in `nodes` if all nodes were queried.
    pub NetworkVerifyResponse {
        nodes: Option<Vec<NetworkVerifyResponse>>,
        hostname: String,
        /// Why the node could not be queried.
        error: Option<String>,
        generation: u64,
        repairs: u64,
        differences: Vec<String>,
        failing: Vec<String>,
        tunnel_problems: Vec<crate::node::TunnelProblem>,
        host_findings: Vec<HostFinding>,
        link: NodeLink,
    }
}

wire! {
    /// A node's end of the WireGuard link.
    pub NodeLink {
        /// `required`, `preferred` or `off`; empty from a node before 0.5.
        encryption: String,
        /// `kernel` or `user space`.
        implementation: String,
        peers: Vec<LinkPeer>,
    }
}

wire! {
    /// How a node sends to another.
    pub LinkPeer {
        hostname: String,
        /// `direct`, `relayed`, `plain`, or `none` while no path responds.
        path: String,
        /// The endpoint, or the manager that relays.
        via: String,
        encrypted: bool,
        /// Whether the link has not worked for several seconds.
        failed: bool,
        /// Whether plain VXLAN is known to pass. A linked pair tests that only before encryption is turned off.
        plain_responds: bool,
        round_trip_microseconds: Option<u64>,
        #[serde(rename = "MTU")]
        mtu: Option<u32>,
    }
}

wire! {
    /// A TCP port of a node that is in use, and that another node reaches only through the link.
    pub PortBehindLink {
        hostname: String,
        port: u16,
    }
}

wire! {
    /// A conflict between skep and the host's network setup.
    pub HostFinding {
        subject: String,
        /// `note`, `warning` or `problem`.
        level: String,
        found: String,
        cost: String,
        remedy: String,
    }
}

wire! {
    /// Request of `POST /networks/create`.
    pub NetworkCreateRequest {
        #[serde(skip_serializing_if = "is_default")]
        name: String,
        #[serde(skip_serializing_if = "is_default")]
        check_duplicate: Option<bool>,
        driver: String,
        #[serde(skip_serializing_if = "is_default")]
        scope: String,
        #[serde(rename = "EnableIPv4", skip_serializing_if = "is_default")]
        enable_ipv4: Option<bool>,
        #[serde(rename = "EnableIPv6", skip_serializing_if = "is_default")]
        enable_ipv6: Option<bool>,
        #[serde(rename = "IPAM", skip_serializing_if = "is_default")]
        ipam: Option<Ipam>,
        internal: bool,
        attachable: bool,
        #[serde(skip_serializing_if = "is_default")]
        ingress: bool,
        #[serde(skip_serializing_if = "is_default")]
        config_only: bool,
        #[serde(skip_serializing_if = "is_default")]
        config_from: Option<ConfigFrom>,
        options: BTreeMap<String, String>,
        labels: BTreeMap<String, String>,
    }
}
