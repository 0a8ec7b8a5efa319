//! Keeps the link's device, with its key, addresses and routes. It is the kernel's if the kernel has WireGuard.

use super::keys::read_private_key;
use super::user_space::ProcessClient;
use crate::kernel::link_dump::parse_link_dump;
use crate::kernel::netlink::NetlinkSocket;
use crate::kernel::wireguard::KernelWireguard;
use crate::kernel::{ip_address, link_requests, route, sysctl};
use crate::kernel_state::{IPV6_MTU_MIN, LinkConfig, LinkKind, ObservedLink};
use crate::socket_helpers::source_address_for;
use crate::wireguard::{DeviceChange, DeviceState, LINK_ALIAS, LINK_DEVICE, LINK_MTU};
use ipnet::IpNet;
use nix::libc::NETLINK_ROUTE;
use nix::libc::{ENODEV, ESRCH};
use skep_model::node_link::{DIRECT_BLOCK, InnerAddresses, LinkNode, LinkState, RELAYS_MAX};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

const ADDRESS_CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// The kernel's WireGuard clears this setting of the host when a device comes up, and never restores it.
const SEND_REDIRECTS: &str = "net/ipv4/conf/all/send_redirects";

enum Implementation {
    Kernel(KernelWireguard),
    UserSpace(ProcessClient),
}

pub(super) struct Device {
    swarm_directory: PathBuf,
    process_socket: PathBuf,
    netlink: NetlinkSocket,
    implementation: Option<Implementation>,
    index: u32,
    /// The fixed address that the device had at the last check, and the time of that check.
    checked: Option<(IpAddr, Instant)>,
    /// The MTU of each route that has been added.
    routes: BTreeMap<IpAddr, u32>,
}

impl Device {
    pub(super) fn new(swarm_directory: PathBuf, process_socket: PathBuf) -> io::Result<Self> {
        let netlink = NetlinkSocket::open(NETLINK_ROUTE)?;
        let routes = BTreeMap::new();
        Ok(Self { swarm_directory, process_socket, netlink, implementation: None, index: 0, checked: None, routes })
    }

    pub(super) fn implementation(&self) -> &'static str {
        match self.implementation {
            Some(Implementation::Kernel(_)) => "kernel",
            Some(Implementation::UserSpace(_)) => "user space",
            None => "",
        }
    }

    /// Makes the next call start over, after a failure.
    pub(super) fn close(&mut self) {
        self.implementation = None;
        self.checked = None;
    }

    /// Creates or repairs everything but the peers, and returns those.
    pub(super) fn bring_up(&mut self, link: &LinkState) -> io::Result<DeviceState> {
        let mut state = match self.open()? {
            Implementation::Kernel(kernel) => kernel.read()?,
            Implementation::UserSpace(process) => process.call(&[])?,
        };
        let address = link.inner.address(DIRECT_BLOCK, link.own.number);
        if self.checked.is_none_or(|(known, at)| known != address || at.elapsed() >= ADDRESS_CHECK_INTERVAL) {
            self.configure_interface(link)?;
            self.checked = Some((address, Instant::now()));
        }
        if state.key != Some(link.own.key) {
            self.apply(&[DeviceChange::Reset(read_private_key(&self.swarm_directory, &link.own.key)?)])?;
            state.peers.clear();
        }
        Ok(state)
    }

    pub(super) fn apply(&mut self, changes: &[DeviceChange]) -> io::Result<()> {
        match self.open()? {
            _ if changes.is_empty() => Ok(()),
            Implementation::Kernel(kernel) => kernel.apply(changes),
            Implementation::UserSpace(process) => process.call(changes).map(drop),
        }
    }

    fn open(&mut self) -> io::Result<&mut Implementation> {
        let implementation = match self.implementation.take() {
            Some(implementation) => implementation,
            None => self.adopt_or_create()?,
        };
        Ok(self.implementation.insert(implementation))
    }

    fn adopt_or_create(&mut self) -> io::Result<Implementation> {
        let present = self.read_interface()?;
        let is_tun = present.as_ref().is_some_and(|present| present.kind == "tun");
        let Some(kernel) = KernelWireguard::open()?.filter(|_| !is_tun) else {
            return ProcessClient::adopt_or_start(&self.process_socket).map(Implementation::UserSpace);
        };
        if present.is_none() {
            self.netlink.send_one(&link_requests::create_wireguard_request(LINK_DEVICE))?;
        }
        Ok(Implementation::Kernel(kernel))
    }

    fn read_interface(&mut self) -> io::Result<Option<ObservedLink>> {
        match self.netlink.query_one(&link_requests::get_link_request(LINK_DEVICE)) {
            Err(error) if error.raw_os_error() == Some(ENODEV) => Ok(None),
            response => Ok(parse_link_dump(response?.as_slice()).remove(LINK_DEVICE)),
        }
    }

    fn configure_interface(&mut self, link: &LinkState) -> io::Result<()> {
        let present = self.read_interface()?.ok_or_else(|| io::Error::other("its device was deleted"))?;
        self.index = present.index;
        if !present.up || present.mtu != LINK_MTU || present.alias != LINK_ALIAS {
            let config = LinkConfig { kind: LinkKind::Existing, mtu: LINK_MTU, alias: LINK_ALIAS.into(), port: None };
            let sent_redirects = sysctl::read_sysctl(SEND_REDIRECTS);
            self.netlink.send_one(&link_requests::update_link_request(LINK_DEVICE, &config, None))?;
            if let Some(before) = sent_redirects.filter(|it| sysctl::read_sysctl(SEND_REDIRECTS).as_ref() != Some(it)) {
                sysctl::write_sysctl(SEND_REDIRECTS, &before)?;
            }
            self.routes.clear();
        }
        let forwarding = format!("net/ipv4/conf/{LINK_DEVICE}/forwarding");
        if link.own.relay_block.is_some() && sysctl::read_sysctl(&forwarding).as_deref() == Some("0") {
            sysctl::write_sysctl(&forwarding, "1")?;
        }
        let mut missing: BTreeSet<_> =
            blocks().map(|block| link.inner.address_in_block(block, link.own.number)).collect();
        for (index, address) in
            ip_address::parse_address_dump(&self.netlink.dump(&ip_address::dump_addresses_request())?)
        {
            // An address whose route was deleted gets it back by being added again.
            if index == self.index && !(has_route(address) && missing.remove(&address)) {
                self.netlink.send_one(&ip_address::delete_address_request(index, address))?;
            }
        }
        for address in missing {
            self.netlink.send_one(&ip_address::add_address_request(self.index, address))?;
            self.routes.clear();
        }
        Ok(())
    }

    /// Gives each peer, by number, routes with its MTU if that is below the device's.
    pub(super) fn set_path_mtus(&mut self, link: &LinkState, mtus: impl Iterator<Item = (u16, u32)>) -> io::Result<()> {
        let mut stale = self.routes.clone();
        for (number, mtu) in mtus.filter(|(_, mtu)| *mtu < LINK_MTU) {
            let mtu = if link.inner == InnerAddresses::Ipv6 { mtu.max(IPV6_MTU_MIN) } else { mtu };
            for block in blocks() {
                let [source, destination] = [link.own.number, number].map(|number| link.inner.address(block, number));
                if stale.remove(&destination) != Some(mtu) {
                    self.netlink.send_one(&route::set_mtu_route_request(
                        self.index,
                        Some(source),
                        destination.into(),
                        mtu,
                    ))?;
                    self.routes.insert(destination, mtu);
                }
            }
        }
        for destination in stale.into_keys() {
            match self.netlink.send_one(&route::delete_mtu_route_request(self.index, destination.into())) {
                Err(error) if error.raw_os_error() != Some(ESRCH) => return Err(error),
                _ => self.routes.remove(&destination),
            };
        }
        Ok(())
    }
}

fn has_route(own: IpNet) -> bool {
    let neighbour = own.hosts().skip(1).find(|other| *other != own.addr());
    neighbour.is_none_or(|other| source_address_for(other).is_ok_and(|source| InnerAddresses::split(source).is_some()))
}

fn blocks() -> impl Iterator<Item = u8> {
    DIRECT_BLOCK..=RELAYS_MAX
}

/// Returns a peer's fixed address, its address in the block that this node relays, and the block that it relays itself.
pub(super) fn allowed_addresses(link: &LinkState, peer: &LinkNode) -> BTreeSet<IpNet> {
    let blocks = [DIRECT_BLOCK].into_iter().chain(link.own.relay_block);
    let own = blocks.map(|block| link.inner.address(block, peer.number).into());
    own.chain(peer.relay_block.map(|block| link.inner.address_in_block(block, 0))).collect()
}
