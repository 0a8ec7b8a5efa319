//! The destinations that a container may reach although its networks are internal. Does no I/O.
//!
//! The container gets no route. Its resolver answers such a name with a loopback address, where netd accepts the
//! connection and makes another one from the host. So the exit follows the name, and no firewall rule has to.

use crate::desired_state::DesiredState;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::Path;

/// Above the kernel's default range of ephemeral ports.
const FIRST_LISTENER_PORT: u16 = 61_700;

pub(crate) struct Exit<'a> {
    pub(crate) host: &'a str,
    pub(crate) port: u16,
    /// It has the address that `host` has in the container. Its port is not `port`, which stays free for the container.
    pub(crate) listener: SocketAddrV4,
}

/// Lists the exits of a container's namespace. All networks of a fork have the same ones.
pub(crate) fn exits_of<'a>(desired: &'a DesiredState, namespace: &Path) -> Vec<Exit<'a>> {
    let mut with_exits = desired.networks().filter(|network| !network.exits.is_empty());
    let endpoints = &desired.local.endpoints;
    let network =
        with_exits.find(|network| endpoints.iter().any(|it| it.network == network.id && it.netns == namespace));
    let mut exits = Vec::<Exit<'_>>::new();
    for (number, destination) in (1..u8::MAX).zip(network.into_iter().flat_map(|network| &network.exits)) {
        let Some((host, Ok(port))) = destination.rsplit_once(':').map(|(host, port)| (host, port.parse())) else {
            continue;
        };
        let known = exits.iter().find(|exit| exit.host == host);
        let address = known.map_or_else(|| Ipv4Addr::new(127, 0, 12, number), |exit| *exit.listener.ip());
        exits.push(Exit { host, port, listener: SocketAddrV4::new(address, FIRST_LISTENER_PORT + u16::from(number)) });
    }
    exits
}
