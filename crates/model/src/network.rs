//! User-facing types for networks and ports.

use crate::error::{Error, Result};
use crate::id::{ContainerId, EndpointId, NetworkId};
use crate::stored::{Stored, UnknownFields};
use crate::time::Timestamp;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize, Stored)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    #[default]
    Tcp,
    Udp,
    Sctp,
}

impl Protocol {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
            Self::Sctp => "sctp",
        }
    }
}

impl FromStr for Protocol {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        match text.to_ascii_lowercase().as_str() {
            "" | "tcp" => Ok(Self::Tcp),
            "udp" => Ok(Self::Udp),
            "sctp" => Ok(Self::Sctp),
            _ => Err(Error::invalid(format!("invalid proto: {text}"))),
        }
    }
}

/// A container port, written `80/tcp`.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct PortAndProtocol {
    pub port: u16,
    pub protocol: Protocol,
}

impl Stored for PortAndProtocol {}

impl fmt::Display for PortAndProtocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.port, self.protocol.as_str())
    }
}

impl FromStr for PortAndProtocol {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let (port, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        let port = port.parse().map_err(|_| Error::invalid(format!("invalid port specification: \"{text}\"")))?;
        Ok(Self { port, protocol: protocol.parse()? })
    }
}

impl TryFrom<String> for PortAndProtocol {
    type Error = Error;

    fn try_from(text: String) -> Result<Self> {
        text.parse()
    }
}

impl From<PortAndProtocol> for String {
    fn from(key: PortAndProtocol) -> Self {
        key.to_string()
    }
}

/// Where on the host a container port is published.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct PortBinding {
    /// Host address to bind; `None` means all addresses.
    pub host_ip: Option<IpAddr>,
    /// Host port; 0 lets the engine choose.
    pub host_port: u16,
    /// Last port of a range to choose from; 0 when a single port was given.
    pub host_port_end: u16,
    pub unknown: UnknownFields,
}

/// One address range of a network.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct IpamConfig {
    pub subnet: Option<IpNet>,
    pub ip_range: Option<IpNet>,
    pub gateway: Option<IpAddr>,
    /// Reserved addresses by name.
    pub aux_addresses: BTreeMap<String, IpAddr>,
    pub unknown: UnknownFields,
}

/// The user's settings for a network, which is either local to one host or swarm-wide.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct NetworkSpec {
    pub name: String,
    pub labels: BTreeMap<String, String>,
    /// Network driver, such as `bridge` or `overlay`.
    pub driver: String,
    pub options: BTreeMap<String, String>,
    pub internal: bool,
    pub attachable: bool,
    pub ingress: bool,
    pub enable_ipv6: bool,
    /// The inverse of the API's `EnableIPv4`, which most clients omit.
    #[stored(sparse)]
    pub disable_ipv4: bool,
    /// Whether this is only a configuration template for other networks.
    #[stored(sparse)]
    pub config_only: bool,
    /// Name of the config-only network that this network takes its configuration from.
    #[stored(sparse)]
    pub config_from: String,
    pub ipam_driver: String,
    pub ipam_options: BTreeMap<String, String>,
    pub ipam: Vec<IpamConfig>,
    pub unknown: UnknownFields,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, Stored)]
#[serde(rename_all = "lowercase")]
pub enum NetworkScope {
    #[default]
    Local,
    Swarm,
}

/// A network on this machine, as `inspect` shows it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct NetworkInfo {
    pub id: NetworkId,
    pub created: Timestamp,
    pub scope: NetworkScope,
    /// The network's spec, with the allocated addresses filled in.
    pub spec: NetworkSpec,
    /// Kernel name of the bridge, empty where there is none.
    pub bridge: String,
    /// VXLAN identifier of an overlay, else 0.
    pub vni: u32,
    /// Endpoints of the containers running on this network.
    pub containers: BTreeMap<ContainerId, NetworkContainer>,
    /// This node's load balancer endpoint on a swarm network.
    pub balancer: Option<NetworkContainer>,
    /// For a swarm network, the data path addresses of the nodes that have endpoints on it.
    pub peers: Vec<IpAddr>,
    /// The subnets that the user gave without a gateway. The API returns them so, because tools that manage networks
    /// compare the response with their request.
    #[stored(sparse)]
    pub subnets_without_requested_gateway: Vec<IpNet>,
    pub unknown: UnknownFields,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct NetworkContainer {
    pub name: String,
    pub endpoint_id: EndpointId,
    pub mac_address: String,
    pub ipv4: Option<IpNet>,
    pub ipv6: Option<IpNet>,
    pub unknown: UnknownFields,
}

/// The locally administered MAC address Docker derives from an IPv4 address.
pub fn mac_from_ip(address: IpAddr) -> [u8; 6] {
    match address {
        IpAddr::V4(v4) => {
            let [a, b, c, d] = v4.octets();
            [0x02, 0x42, a, b, c, d]
        }
        IpAddr::V6(v6) => {
            let o = v6.octets();
            [0x02, 0x42, o[12], o[13], o[14], o[15]]
        }
    }
}

/// Formats a MAC address as `02:42:ac:11:00:02`.
pub fn format_mac(mac: [u8; 6]) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_keys_round_trip() {
        let key: PortAndProtocol = "53/udp".parse().unwrap();
        assert_eq!(key.to_string(), "53/udp");
        assert_eq!("80".parse::<PortAndProtocol>().unwrap().to_string(), "80/tcp");
        assert!("x/tcp".parse::<PortAndProtocol>().is_err());
        assert!("80/icmp".parse::<PortAndProtocol>().is_err());
    }
}
