//! The configuration of a WireGuard device, which is the same for the kernel's and the one in user space.

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use skep_model::node_link::PublicKey;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// The name of the device.
pub const LINK_DEVICE: &str = "skep-link";
/// With this alias, a netd of any version removes the device once it is not wanted.
pub const LINK_ALIAS: &str = "skep link";
/// Fits into 1500 bytes over both IPv4 and IPv6.
pub const LINK_MTU: u32 = 1420;

pub type PrivateKey = [u8; 32];

/// Has no `Debug`, because of the private key.
#[derive(Serialize, Deserialize)]
pub enum DeviceChange {
    /// Sets the private key, and removes all peers.
    Reset(PrivateKey),
    /// Adds or changes a peer. What is `None` stays as it is.
    SetPeer {
        key: PublicKey,
        endpoint: Option<SocketAddr>,
        allowed: Option<BTreeSet<IpNet>>,
    },
    RemovePeer(PublicKey),
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DeviceState {
    pub key: Option<PublicKey>,
    pub peers: BTreeMap<PublicKey, DevicePeer>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DevicePeer {
    /// Follows the source of the peer's packets.
    pub endpoint: Option<SocketAddr>,
    /// The inner addresses that lead to the peer, and that it may send from.
    pub allowed: BTreeSet<IpNet>,
    /// Counts authentic packets, including handshakes.
    pub received_bytes: u64,
}
