//! The ports that a host's firewall closes.

use crate::network::PortAndProtocol;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClosedPort {
    pub port: PortAndProtocol,
    /// Whether a container or a service publishes it. Otherwise it is a port of the HTTPS proxy.
    pub is_published: bool,
    pub closed_for: ClosedFor,
    /// Such as `the policy of chain INPUT in table ip filter`.
    pub rule: String,
    pub remedy: String,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClosedFor {
    #[default]
    AllClients,
    /// Some addresses are allowed, such as those of a CDN.
    UnlistedClients,
    Ipv6Clients,
    Node(IpAddr),
}
