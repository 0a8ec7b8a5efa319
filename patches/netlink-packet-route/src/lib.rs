//! Stand-in for the crate of this name, through `[patch]` in the workspace.
//!
//! libcontainer moves the devices of `linux.netDevices` into a container by it. skep never names one: netd makes
//! the links. The original parses every kind of link, route and queue, in half a megabyte. This one has the types
//! that libcontainer names, and refuses every answer.

use netlink_packet_core::{DecodeError, NetlinkDeserializable, NetlinkHeader, NetlinkPayload, NetlinkSerializable};

#[derive(Debug, Clone)]
pub enum RouteNetlinkMessage {
    GetAddress(address::AddressMessage),
    NewAddress(address::AddressMessage),
    GetLink(link::LinkMessage),
    NewLink(link::LinkMessage),
    SetLink(link::LinkMessage),
}

/// Writes `NLMSG_NOOP`, which changes nothing.
impl NetlinkSerializable for RouteNetlinkMessage {
    fn message_type(&self) -> u16 {
        netlink_packet_core::NLMSG_NOOP
    }

    fn buffer_len(&self) -> usize {
        0
    }

    fn serialize(&self, _: &mut [u8]) {}
}

impl NetlinkDeserializable for RouteNetlinkMessage {
    type Error = DecodeError;

    fn deserialize(_: &NetlinkHeader, _: &[u8]) -> Result<Self, DecodeError> {
        Err("linux.netDevices is not supported".into())
    }
}

impl From<RouteNetlinkMessage> for NetlinkPayload<RouteNetlinkMessage> {
    fn from(message: RouteNetlinkMessage) -> Self {
        Self::InnerMessage(message)
    }
}

#[derive(Debug, Clone, Default)]
pub enum AddressFamily {
    #[default]
    Inet,
    Inet6,
}

pub mod address {
    use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

    #[derive(Debug, Clone, Default)]
    pub struct AddressMessage {
        pub header: AddressHeader,
        pub attributes: Vec<AddressAttribute>,
    }

    #[derive(Debug, Clone, Default)]
    pub struct AddressHeader {
        pub family: super::AddressFamily,
        pub prefix_len: u8,
        pub flags: AddressHeaderFlags,
        pub scope: AddressScope,
        pub index: u32,
    }

    #[derive(Debug, Clone)]
    pub enum AddressAttribute {
        Address(IpAddr),
        Local(IpAddr),
        Broadcast(Ipv4Addr),
        Multicast(Ipv6Addr),
    }

    #[derive(Debug, Clone, Copy, PartialEq, Default)]
    pub enum AddressScope {
        #[default]
        Universe,
    }

    bitflags::bitflags! {
        #[derive(Debug, Clone, Default)]
        pub struct AddressHeaderFlags: u8 {
            const Permanent = 0x80;
        }
    }
}

pub mod link {
    #[derive(Debug, Clone, Default)]
    pub struct LinkMessage {
        pub header: LinkHeader,
        pub attributes: Vec<LinkAttribute>,
    }

    #[derive(Debug, Clone, Default)]
    pub struct LinkHeader {
        pub index: u32,
        pub flags: LinkFlags,
        pub change_mask: LinkFlags,
    }

    #[derive(Debug, Clone)]
    pub enum LinkAttribute {
        IfName(String),
        NetNsFd(std::os::fd::RawFd),
    }

    bitflags::bitflags! {
        #[derive(Debug, Clone, Default)]
        pub struct LinkFlags: u32 {
            const Up = 1;
        }
    }
}
