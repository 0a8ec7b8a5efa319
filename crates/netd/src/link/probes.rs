//! The datagrams with which nodes test a path. Inside the link, WireGuard vouches for their source address.

use super::sockets::{bind_dual_stack, header_bytes};
use crate::link_paths::PROBE_VNI;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rustix::net::sockopt::{self, Ipv4PathMtuDiscovery, Ipv6PathMtuDiscovery};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

/// Any port will do, since no packet names it. This one is outside the ranges from which ports are published.
const PREFERRED_PORT: u16 = 2378;
const PROBE_BYTES: usize = 24;
/// The size of the requests and responses on a path that is not in use yet. It is just below the smallest MTU, so that a
/// path on which every large response would hang is not chosen.
pub(super) const ADMISSION_SIZE: u32 = 624;
const RESPONSE_AGE_MAX: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Probe {
    pub(super) is_response: bool,
    /// Whether the sender's tunnels to the receiver are plain.
    pub(super) sends_plain: bool,
    /// The sender's number.
    pub(super) sender: u16,
    /// The size to which the request's IP packet is padded.
    pub(super) size: u32,
    /// The requester's clock, which the response repeats.
    pub(super) stamp_us: u64,
}

impl Probe {
    fn encode(self) -> Vec<u8> {
        let mut bytes = vec![0x08, 0, 0, 0];
        bytes.extend((PROBE_VNI << 8).to_be_bytes());
        bytes.extend([self.is_response, self.sends_plain].map(u8::from));
        bytes.extend(self.sender.to_be_bytes());
        bytes.extend(self.size.to_be_bytes());
        bytes.extend(self.stamp_us.to_be_bytes());
        bytes
    }

    fn parse(bytes: &[u8]) -> Option<Self> {
        let ([.., is_response, sends_plain], rest) = bytes.split_first_chunk::<10>()?;
        let (sender, rest) = rest.split_first_chunk()?;
        let (size, rest) = rest.split_first_chunk()?;
        Some(Self {
            is_response: *is_response != 0,
            sends_plain: *sends_plain != 0,
            sender: u16::from_be_bytes(*sender),
            size: u32::from_be_bytes(*size),
            stamp_us: u64::from_be_bytes(*rest.first_chunk()?),
        })
    }
}

pub(super) struct ProbeSocket {
    socket: UdpSocket,
    pub(super) port: u16,
    opened: Instant,
    /// Random, so that only who sees a plain request can respond to it.
    first_stamp_us: u64,
}

impl ProbeSocket {
    pub(super) fn open() -> io::Result<Self> {
        let socket = bind_dual_stack(PREFERRED_PORT).or_else(|_taken| bind_dual_stack(0))?;
        let local = socket.local_addr()?;
        // Probes must neither be fragmented, nor be held to the MTU that earlier ones have found.
        sockopt::set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::PROBE)?;
        if local.is_ipv6() {
            sockopt::set_ipv6_mtu_discover(&socket, Ipv6PathMtuDiscovery::PROBE)?;
        }
        Ok(Self { socket, port: local.port(), opened: Instant::now(), first_stamp_us: rand::random() })
    }

    pub(super) fn stamp_us(&self) -> u64 {
        self.first_stamp_us.wrapping_add(self.opened.elapsed().as_micros() as u64)
    }

    /// Returns `None` if the response is not to a recent request of this socket.
    pub(super) fn round_trip_us(&self, response: Probe) -> Option<u64> {
        let age_us = self.stamp_us().wrapping_sub(response.stamp_us);
        (Duration::from_micros(age_us) < RESPONSE_AGE_MAX).then_some(age_us)
    }

    /// Sends from `source` if the host has that address.
    pub(super) fn send(&self, probe: Probe, source: Option<IpAddr>, to: SocketAddr) {
        let mut bytes = probe.encode();
        if !probe.is_response || probe.size == ADMISSION_SIZE {
            bytes.resize(PROBE_BYTES.max(probe.size.saturating_sub(header_bytes(to)) as usize), 0);
        }
        let bound = source.and_then(|source| UdpSocket::bind((source, 0)).ok());
        // Without a route, or behind a closed firewall, the probe counts as lost.
        let _lost = bound.as_ref().unwrap_or(&self.socket).send_to(&bytes, to);
    }

    /// Returns the next probe with its source, or `None` at the `deadline`.
    pub(super) fn receive(&self, deadline: Instant) -> io::Result<Option<(Probe, IpAddr)>> {
        let mut bytes = [0; PROBE_BYTES];
        while let Some(left) = deadline.checked_duration_since(Instant::now()) {
            match self.socket.recv_from(&mut bytes) {
                Ok((length, from)) => {
                    if let Some(probe) = Probe::parse(&bytes[..length]) {
                        return Ok(Some((probe, from.ip().to_canonical())));
                    }
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    let timeout = PollTimeout::try_from(left.as_millis() + 1).map_err(io::Error::other)?;
                    let _interrupted = poll(&mut [PollFd::new(self.socket.as_fd(), PollFlags::POLLIN)], timeout);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn any_datagram_is_too_short_or_a_probe_that_survives_encoding(bytes: Vec<u8>) {
            let probe = Probe::parse(&bytes);
            assert_eq!(probe.is_some(), bytes.len() >= PROBE_BYTES);
            assert_eq!(probe.and_then(|probe| Probe::parse(&probe.encode())), probe);
        }
    }
}
