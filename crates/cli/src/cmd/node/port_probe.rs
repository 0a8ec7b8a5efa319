//! `node probe-ports`: the part of the port check that runs on each server.
//!
//! The network daemon probes a tunnel only once services use it, which is too late for a new swarm. This command sends
//! its own packets to the other servers' ports. It reads a [`ProbeRequest`] and prints [`LISTENING`], starts when it
//! reads another line, prints a [`ProbeReport`], and keeps serving the other servers until its input ends.

use anyhow::{Context, Result};
use futures_util::future::join_all;
use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};
use serde::{Deserialize, Serialize};
use skep_model::https_routing::HTTPS_PORT;
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::{TcpListener, TcpStream, UdpSocket};

pub(super) const LISTENING: &str = "listening";
/// How long to wait for a connection, and for the other servers' datagrams.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);
const SEND_INTERVAL: Duration = Duration::from_millis(100);
/// A VXLAN header with the identifier 0, which no network has, so the receiving kernel discards the datagram.
const VXLAN_HEADER: [u8; 8] = [0x08, 0, 0, 0, 0, 0, 0, 0];
/// Room for a probe with its IP and UDP headers.
const PACKET_BYTES_MAX: usize = 256;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ProbeRequest {
    /// Distinguishes this check's datagrams from those of any other.
    pub(super) nonce: String,
    /// Each server's address, with its TCP port for the swarm.
    pub(super) servers: Vec<SocketAddr>,
    /// This server's index in `servers`.
    pub(super) own: usize,
    pub(super) vxlan_port: u16,
}

/// What did not work, as indexes into [`ProbeRequest::servers`].
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ProbeReport {
    /// The servers whose TCP port this one cannot connect to.
    pub(super) unreachable: BTreeSet<usize>,
    /// The servers whose datagrams did not arrive here.
    pub(super) unheard: BTreeSet<usize>,
    /// The servers at which a connection to port 443 is neither accepted nor refused.
    #[serde(default)]
    pub(super) without_https: BTreeSet<usize>,
}

pub(super) async fn serve_probe() -> Result<()> {
    let mut input = BufReader::new(tokio::io::stdin()).lines();
    let request: ProbeRequest = serde_json::from_str(&input.next_line().await?.context("no request on stdin")?)?;
    let own = *request.servers.get(request.own).context("the request does not list this server")?;
    let any_address = unspecified_address(own.ip());
    // If the port is in use, the daemon accepts the connections.
    let _listener = match TcpListener::bind((any_address, own.port())).await {
        Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => None,
        bound => Some(bound.with_context(|| format!("cannot listen on {}/tcp", own.port()))?),
    };
    let receiver = open_raw_udp_socket(own.ip()).context("cannot open a raw socket")?;
    let sender = UdpSocket::bind((any_address, 0)).await?;
    println!("{LISTENING}");
    if input.next_line().await?.is_none() {
        return Ok(());
    }
    let report_and_wait = async {
        let (unreachable, unheard, without_https) =
            tokio::join!(find_unreachable(&request), find_unheard(&request, &receiver), find_without_https(&request));
        println!("{}", serde_json::to_string(&ProbeReport { unreachable, unheard: unheard?, without_https })?);
        input.next_line().await?;
        Ok(())
    };
    tokio::select! {
        outcome = report_and_wait => outcome,
        never = send_datagrams(&request, &sender) => match never {},
    }
}

fn unspecified_address(family_of: IpAddr) -> IpAddr {
    if family_of.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() }
}

/// Opens a socket that gets a copy of each UDP packet that the host's firewall has accepted. An ordinary socket cannot
/// be used, because the kernel's VXLAN socket holds the port.
fn open_raw_udp_socket(family_of: IpAddr) -> Result<UdpSocket> {
    let family = if family_of.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    let socket = std::net::UdpSocket::from(socket(family, SockType::Raw, SockFlag::empty(), SockProtocol::Udp)?);
    socket.set_nonblocking(true)?;
    Ok(UdpSocket::from_std(socket)?)
}

impl ProbeRequest {
    fn peers(&self) -> impl Iterator<Item = (usize, SocketAddr)> {
        self.servers.iter().copied().enumerate().filter(|(index, _)| *index != self.own)
    }

    fn datagram(&self, from: usize, to: usize) -> Vec<u8> {
        [&VXLAN_HEADER[..], format!("skep port check {} from {from} to {to}.", self.nonce).as_bytes()].concat()
    }
}

async fn send_datagrams(request: &ProbeRequest, socket: &UdpSocket) -> std::convert::Infallible {
    let mut ticks = tokio::time::interval(SEND_INTERVAL);
    loop {
        ticks.tick().await;
        for (index, peer) in request.peers() {
            // A datagram that cannot be sent does not arrive, which the peer reports.
            let _ = socket.send_to(&request.datagram(request.own, index), (peer.ip(), request.vxlan_port)).await;
        }
    }
}

async fn find_unreachable(request: &ProbeRequest) -> BTreeSet<usize> {
    let attempts = request.peers().map(|(index, peer)| async move {
        let connected = tokio::time::timeout(PROBE_TIMEOUT, TcpStream::connect(peer)).await;
        (!matches!(connected, Ok(Ok(_)))).then_some(index)
    });
    join_all(attempts).await.into_iter().flatten().collect()
}

/// Nothing listens on the port until there is a route, so a refusal counts as open.
async fn find_without_https(request: &ProbeRequest) -> BTreeSet<usize> {
    let attempts = request.peers().map(|(index, peer)| async move {
        match tokio::time::timeout(PROBE_TIMEOUT, TcpStream::connect((peer.ip(), HTTPS_PORT))).await {
            Ok(Ok(_)) => None,
            Ok(Err(error)) if error.kind() == std::io::ErrorKind::ConnectionRefused => None,
            _ => Some(index),
        }
    });
    join_all(attempts).await.into_iter().flatten().collect()
}

async fn find_unheard(request: &ProbeRequest, socket: &UdpSocket) -> Result<BTreeSet<usize>> {
    let mut awaited: Vec<_> = request.peers().map(|(index, _)| (index, request.datagram(index, request.own))).collect();
    let deadline = tokio::time::Instant::now() + PROBE_TIMEOUT;
    let mut packet = [0; PACKET_BYTES_MAX];
    while !awaited.is_empty() && tokio::time::Instant::now() < deadline {
        let Ok(length) = tokio::time::timeout_at(deadline, socket.recv(&mut packet)).await else { break };
        let received = &packet[..length?];
        awaited.retain(|(_, datagram)| !received.ends_with(datagram));
    }
    Ok(awaited.into_iter().map(|(index, _)| index).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_peers_own_datagram_counts_as_heard() {
        let receiver = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = receiver.local_addr().unwrap();
        let request = ProbeRequest { nonce: "n".into(), servers: vec![address; 3], own: 0, vxlan_port: address.port() };
        let other_check = ProbeRequest { nonce: "m".into(), servers: Vec::new(), ..request };
        for datagram in [request.datagram(1, 0), request.datagram(2, 1), other_check.datagram(2, 0)] {
            receiver.send_to(&datagram, address).await.unwrap();
        }
        assert_eq!(find_unheard(&request, &receiver).await.unwrap(), BTreeSet::from([2]));
    }
}
