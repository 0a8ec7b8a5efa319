//! Watches the kernel for changes that netd may not have made.

use crate::kernel::fdb_and_neighbours;
use netlink_sys::{Socket, SocketAddr};
use nix::libc::{NETLINK_NETFILTER, NETLINK_ROUTE, NETLINK_XFRM};
use nix::libc::{RTM_DELNEIGH, RTM_NEWNEIGH};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rtnetlink::MulticastGroup;
use std::io;
use std::os::fd::AsFd;

/// The rtnetlink multicast groups that netd subscribes to. The `Netconf` groups are included because they report
/// changes to sysctls such as `forwarding` and `rp_filter`.
const ROUTING_GROUPS: [MulticastGroup; 10] = [
    MulticastGroup::Link,
    MulticastGroup::Neigh,
    MulticastGroup::Ipv4Ifaddr,
    MulticastGroup::Ipv4Route,
    MulticastGroup::Ipv4Rule,
    MulticastGroup::Ipv4Netconf,
    MulticastGroup::Ipv6Ifaddr,
    MulticastGroup::Ipv6Route,
    MulticastGroup::Ipv6Rule,
    MulticastGroup::Ipv6Netconf,
];
const GROUP_NFTABLES: u32 = 7;
/// Netlink groups for IPsec associations and policies.
const GROUPS_XFRM: [u32; 2] = [3, 4];
const MESSAGE_HEADER: usize = 16;

/// Netlink sockets that receive network change notifications, including those from container namespaces linked to the
/// host's.
pub struct NetlinkWatcher {
    routing: Socket,
    /// The netfilter and XFRM sockets, on which every message is relevant.
    others: Vec<Socket>,
}

impl NetlinkWatcher {
    /// Subscribes to the kernel's notifications.
    ///
    /// # Errors
    /// The sockets cannot be opened.
    pub fn open() -> io::Result<Self> {
        let routing = ROUTING_GROUPS.map(|group| group as u32);
        let mut others = vec![open_multicast_socket(NETLINK_NETFILTER, &[GROUP_NFTABLES])?];
        // Not every kernel has IPsec.
        others.extend(open_multicast_socket(NETLINK_XFRM, &GROUPS_XFRM).ok());
        Ok(Self { routing: open_multicast_socket(NETLINK_ROUTE, &routing)?, others })
    }

    /// Blocks until something has changed. The details do not matter, since the reconciler reads the state itself.
    ///
    /// # Errors
    /// Polling fails.
    pub fn wait_for_change(&self) -> io::Result<()> {
        loop {
            let watched = |socket| PollFd::new(Socket::as_fd(socket), PollFlags::POLLIN);
            let sockets = std::iter::once(&self.routing).chain(&self.others);
            let mut descriptors: Vec<PollFd<'_>> = sockets.map(watched).collect();
            match poll(&mut descriptors, PollTimeout::NONE) {
                Ok(_) | Err(nix::errno::Errno::EINTR) => {}
                Err(error) => return Err(error.into()),
            }
            let routing_matters = drain_notifications(&self.routing, notification_may_indicate_drift);
            let others_matter =
                self.others.iter().fold(false, |matters, socket| drain_notifications(socket, |_| true) | matters);
            if routing_matters || others_matter {
                return Ok(());
            }
        }
    }
}

fn open_multicast_socket(protocol: i32, groups: &[u32]) -> io::Result<Socket> {
    let socket = Socket::new(protocol)?;
    socket.bind(&SocketAddr::new(0, 0))?;
    socket.set_nonblocking(true)?;
    if let Err(error) = socket.set_listen_all_namespaces(true) {
        tracing::debug!(%error, "no notifications from container namespaces; changes there are found by the periodic check");
    }
    for group in groups {
        socket.add_membership(*group)?;
    }
    Ok(socket)
}

/// Reads all pending messages, and returns whether any of them is relevant.
fn drain_notifications(socket: &Socket, is_of_interest: fn(&[u8]) -> bool) -> bool {
    let mut scratch = [0; 4096];
    let mut matters = false;
    loop {
        // Longer datagrams are truncated, which does not matter here.
        match socket.recv(&mut scratch, 0) {
            Ok(length) => matters |= is_of_interest(&scratch[..length]),
            // The queue has overrun, and any of the lost messages may have been relevant.
            Err(error) if error.raw_os_error() == Some(nix::libc::ENOBUFS) => matters = true,
            Err(_) => return matters,
        }
    }
}

/// Whether an rtnetlink notification reports a change that netd might have to repair.
///
/// Changes that the kernel itself makes to dynamic neighbour entries, such as marking one as failed, are ignored. When
/// a process deletes a static entry, which must be repaired, the notification also looks like a failed entry. The two
/// cases differ in that only the deletion carries the netlink port id of a process.
fn notification_may_indicate_drift(message: &[u8]) -> bool {
    let kind = message.get(4..6).and_then(|bytes| bytes.try_into().ok()).map_or(0, u16::from_ne_bytes);
    let was_asked_for = message.get(12..MESSAGE_HEADER).is_some_and(|port| port != [0; 4]);
    !matches!(kind, RTM_NEWNEIGH | RTM_DELNEIGH)
        || was_asked_for
        || fdb_and_neighbours::is_static_entry(message.get(MESSAGE_HEADER..).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neighbours_matter_when_they_are_fixed_or_another_program_changes_them() {
        const NEIGHBOUR_HEADER: usize = 12;
        const FAILED: u8 = 0x20;
        const PERMANENT: u8 = 0x80;
        let check = |state: u8, port: u8, expect: bool| {
            let mut message = [0; MESSAGE_HEADER + NEIGHBOUR_HEADER];
            message[4..6].copy_from_slice(&RTM_NEWNEIGH.to_ne_bytes());
            message[12] = port;
            message[MESSAGE_HEADER + 8..MESSAGE_HEADER + 10].copy_from_slice(&u16::from(state).to_ne_bytes());
            assert_eq!(notification_may_indicate_drift(&message), expect, "{state} {port}");
        };
        check(PERMANENT, 0, true);
        check(FAILED, 0, false);
        check(FAILED, 7, true);
    }
}
