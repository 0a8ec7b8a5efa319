//! A service's published port.

use crate::network::Protocol;
use crate::stored::{Stored, UnknownFields};
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize, Stored)]
#[serde(rename_all = "lowercase")]
pub enum PublishMode {
    /// Published on every node and balanced across all tasks.
    #[default]
    Ingress,
    /// Published only on the node that runs the task.
    Host,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(from = "StoredPort", into = "StoredPort")]
pub struct PortConfig {
    pub name: String,
    pub protocol: Protocol,
    pub target_port: u16,
    /// The published port. 0 in a spec lets the swarm choose one from 30000-32767.
    pub published_port: u16,
    pub publish_mode: PublishMode,
    /// Whether the port is published only on 127.0.0.1 and ::1.
    pub is_loopback: bool,
    pub unknown: UnknownFields,
}

/// Version 0.4 would ignore a flag, and publish a loopback port on every address. Such a port therefore has its number
/// in a field of its own. To 0.4 it is an ingress port without a number, which no node opens.
#[derive(Default, Stored)]
struct StoredPort {
    name: String,
    protocol: Protocol,
    target_port: u16,
    published_port: u16,
    publish_mode: PublishMode,
    #[stored(sparse)]
    loopback_port: Option<u16>,
    #[stored(sparse)]
    host_loopback_port: Option<u16>,
    unknown: UnknownFields,
}

impl From<PortConfig> for StoredPort {
    fn from(port: PortConfig) -> Self {
        let PortConfig { name, protocol, target_port, published_port, publish_mode, is_loopback, unknown } = port;
        let unpublished = Self { name, protocol, target_port, unknown, ..Self::default() };
        match (is_loopback, publish_mode) {
            (false, _) => Self { published_port, publish_mode, ..unpublished },
            (true, PublishMode::Ingress) => Self { loopback_port: Some(published_port), ..unpublished },
            (true, PublishMode::Host) => Self { host_loopback_port: Some(published_port), ..unpublished },
        }
    }
}

impl From<StoredPort> for PortConfig {
    fn from(stored: StoredPort) -> Self {
        let (published_port, publish_mode, is_loopback) = match (stored.loopback_port, stored.host_loopback_port) {
            (Some(number), _) => (number, PublishMode::Ingress, true),
            (None, Some(number)) => (number, PublishMode::Host, true),
            (None, None) => (stored.published_port, stored.publish_mode, false),
        };
        let StoredPort { name, protocol, target_port, unknown, .. } = stored;
        Self { name, protocol, target_port, published_port, publish_mode, is_loopback, unknown }
    }
}

impl Stored for PortConfig {
    fn unknown_variant(&self) -> Option<&'static str> {
        StoredPort::from(self.clone()).unknown_variant()
    }

    fn forget_unknown(&mut self) {
        self.unknown = UnknownFields::NONE;
    }
}
