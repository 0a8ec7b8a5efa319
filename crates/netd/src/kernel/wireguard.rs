//! Reads and configures the kernel's WireGuard device.

use crate::kernel::generic_netlink::resolve_family;
use crate::kernel::netlink::{NetlinkRequest, NetlinkSocket};
use crate::wireguard::{DeviceChange, DeviceState, LINK_DEVICE};
use ipnet::IpNet;
use netlink_packet_core::{Emitable, NlasIterator, Parseable};
use netlink_packet_wireguard::{
    WireguardAddressFamily as Family, WireguardAllowedIp, WireguardAllowedIpAttr as IpAttribute,
    WireguardAttribute as Attribute, WireguardCmd, WireguardDeviceFlags, WireguardPeer,
    WireguardPeerAttribute as PeerAttribute, WireguardPeerFlags,
};
use nix::libc::NETLINK_GENERIC;
use skep_model::node_link::LINK_PORT;
use std::io;

const HEADER_BYTES: usize = 4;
const PROTOCOL_VERSION: u8 = 1;

pub struct KernelWireguard {
    socket: NetlinkSocket,
    family: u16,
}

impl KernelWireguard {
    /// Returns `None` if the kernel has no WireGuard.
    pub fn open() -> io::Result<Option<Self>> {
        let mut socket = NetlinkSocket::open(NETLINK_GENERIC)?;
        Ok(resolve_family(&mut socket, "wireguard")?.map(|family| Self { socket, family }))
    }

    pub fn apply(&mut self, changes: &[DeviceChange]) -> io::Result<()> {
        for change in changes {
            let request = self.request(WireguardCmd::SetDevice, encode_change(change));
            self.socket.send_one(&request)?;
        }
        Ok(())
    }

    pub fn read(&mut self) -> io::Result<DeviceState> {
        let request = self.request(WireguardCmd::GetDevice, Vec::new());
        let mut state = DeviceState::default();
        for response in self.socket.dump(&request)? {
            for encoded in NlasIterator::new(response.body.get(HEADER_BYTES..).unwrap_or_default()) {
                // The parser's error would quote the attribute, which may be the private key.
                match encoded.and_then(|encoded| Attribute::parse(&encoded)).or(Err(io::ErrorKind::InvalidData))? {
                    Attribute::PublicKey(key) => state.key = Some(key),
                    Attribute::Peers(peers) => peers.iter().for_each(|peer| add_peer(&peer.0, &mut state)),
                    _ => {}
                }
            }
        }
        Ok(state)
    }

    fn request(&self, command: WireguardCmd, mut attributes: Vec<Attribute>) -> NetlinkRequest {
        attributes.push(Attribute::IfName(LINK_DEVICE.to_owned()));
        let mut body = vec![command.into(), PROTOCOL_VERSION, 0, 0];
        body.resize(HEADER_BYTES + attributes.as_slice().buffer_len(), 0);
        attributes.as_slice().emit(&mut body[HEADER_BYTES..]);
        NetlinkRequest { message_type: self.family, flags: 0, body }
    }
}

fn encode_change(change: &DeviceChange) -> Vec<Attribute> {
    let peer = match change {
        DeviceChange::Reset(key) => {
            let without_peers = Attribute::Flags(WireguardDeviceFlags::ReplacePeers);
            return vec![Attribute::PrivateKey(*key), Attribute::ListenPort(LINK_PORT), without_peers];
        }
        DeviceChange::RemovePeer(key) => {
            vec![PeerAttribute::PublicKey(*key), PeerAttribute::Flags(WireguardPeerFlags::RemoveMe)]
        }
        DeviceChange::SetPeer { key, endpoint, allowed } => {
            let mut peer = vec![PeerAttribute::PublicKey(*key)];
            peer.extend(endpoint.map(PeerAttribute::Endpoint));
            if let Some(allowed) = allowed {
                peer.push(PeerAttribute::Flags(WireguardPeerFlags::ReplaceAllowedIps));
                peer.push(PeerAttribute::AllowedIps(allowed.iter().map(encode_range).collect()));
            }
            peer
        }
    };
    vec![Attribute::Peers(vec![WireguardPeer(peer)])]
}

fn encode_range(range: &IpNet) -> WireguardAllowedIp {
    let family = IpAttribute::Family(if range.addr().is_ipv4() { Family::Ipv4 } else { Family::Ipv6 });
    WireguardAllowedIp(vec![family, IpAttribute::IpAddr(range.addr()), IpAttribute::Cidr(range.prefix_len())])
}

/// A peer may continue in the next message. Each part starts with the key.
fn add_peer(attributes: &[PeerAttribute], state: &mut DeviceState) {
    let [PeerAttribute::PublicKey(key), rest @ ..] = attributes else { return };
    let peer = state.peers.entry(*key).or_default();
    for attribute in rest {
        match attribute {
            PeerAttribute::Endpoint(endpoint) => peer.endpoint = Some(*endpoint),
            PeerAttribute::RxBytes(bytes) => peer.received_bytes = *bytes,
            PeerAttribute::AllowedIps(ranges) => peer.allowed.extend(ranges.iter().filter_map(parse_range)),
            _ => {}
        }
    }
}

fn parse_range(range: &WireguardAllowedIp) -> Option<IpNet> {
    let mut address = None;
    let mut length = None;
    for attribute in &range.0 {
        match attribute {
            IpAttribute::IpAddr(value) => address = Some(*value),
            IpAttribute::Cidr(value) => length = Some(*value),
            _ => {}
        }
    }
    IpNet::new(address?, length?).ok()
}
