//! Simulates latency and packet loss between machines.
//!
//! Not every kernel has netem, so a distant machine's link passes through two threads, one per direction, that delay
//! each frame.
//!
//! This works for TCP and UDP between machines, and inside unencrypted VXLAN tunnels on the default port.

use crate::inside;
use anyhow::{Context, Result};
use nix::errno::Errno;
use nix::ifaddrs::getifaddrs;
use nix::poll::{PollFd, PollFlags, ppoll};
use nix::sys::socket::{
    AddressFamily, LinkAddr, MsgFlags, SockFlag, SockProtocol, SockType, SockaddrLike, bind, recv, send, setsockopt,
    socket, sockopt,
};
use nix::sys::time::TimeSpec;
use std::collections::VecDeque;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Larger than any frame, because segmentation offload is disabled on the machines' interfaces.
const FRAME_BYTES_MAX: usize = 64 * 1024;
/// Frames on the way in one direction: more are lost, as in a router whose queue is full.
const FRAMES_MAX: usize = 20_000;
const RECEIVE_BUFFER_BYTES: usize = 8 * 1024 * 1024;
/// How often the forwarding threads check whether to stop.
const LOOK_INTERVAL: Duration = Duration::from_millis(100);

/// The latency and loss between any two machines.
#[derive(Debug, Clone, Copy)]
pub struct Distance {
    pub round_trip: Duration,
    /// Frames lost, in each direction.
    pub lost_per_thousand: u32,
}

/// A delayed, lossy link that forwards one machine's frames until dropped.
#[derive(Debug)]
pub(crate) struct Line {
    stop: Arc<AtomicBool>,
    directions: Vec<JoinHandle<Result<()>>>,
}

impl Line {
    /// Connects the interfaces `ends` in the network namespace `netns`.
    pub(crate) fn new(netns: &str, ends: [&str; 2], distance: Distance) -> Result<Self> {
        let names = ends.map(str::to_owned);
        let sockets = inside::thread_in_network(netns, move || Ok([open(&names[0])?, open(&names[1])?]))?;
        let [near, far] = sockets.join().map_err(|_| anyhow::anyhow!("the thread that opens sockets died"))??;
        let near = Arc::new(near);
        let far = Arc::new(far);
        let stop = Arc::new(AtomicBool::new(false));
        // Two machines have a line each, and a frame passes both.
        let delay = distance.round_trip / 4;
        let lost = distance.lost_per_thousand.div_ceil(2);
        let directions = [(near.clone(), far.clone()), (far, near)].into_iter().map(|(from, to)| {
            let stop = stop.clone();
            std::thread::spawn(move || carry(&from, &to, delay, lost, &stop))
        });
        Ok(Self { directions: directions.collect(), stop })
    }
}

impl Drop for Line {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for direction in self.directions.drain(..) {
            // An interface that is gone ends it too.
            let _ = direction.join();
        }
    }
}

/// Opens a raw packet socket on an interface.
fn open(interface: &str) -> Result<OwnedFd> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let opened = socket(AddressFamily::Packet, SockType::Raw, flags, SockProtocol::EthAll)?;
    let mut links = getifaddrs()?.filter(|link| link.interface_name == interface);
    let link: LinkAddr = links
        .find_map(|link| link.address?.as_link_addr().copied())
        .with_context(|| format!("no interface {interface}"))?;
    debug_assert_eq!(link.family(), Some(AddressFamily::Packet));
    bind(opened.as_raw_fd(), &link).with_context(|| interface.to_owned())?;
    setsockopt(&opened, sockopt::RcvBufForce, &RECEIVE_BUFFER_BYTES)?;
    Ok(opened)
}

fn carry(from: &OwnedFd, to: &OwnedFd, delay: Duration, lost_per_thousand: u32, stop: &AtomicBool) -> Result<()> {
    let mut on_the_way: VecDeque<(Instant, Vec<u8>)> = VecDeque::new();
    let mut buffer = vec![0; FRAME_BYTES_MAX];
    let mut chance = Chance(u32::from_ne_bytes(from.as_raw_fd().to_ne_bytes()).wrapping_add(1));
    while !stop.load(Ordering::Relaxed) {
        let next = on_the_way.front().map(|(due, _)| due.saturating_duration_since(Instant::now()));
        let wait = TimeSpec::from(next.unwrap_or(LOOK_INTERVAL).min(LOOK_INTERVAL));
        match ppoll(&mut [PollFd::new(from.as_fd(), PollFlags::POLLIN)], Some(wait), None) {
            Ok(_) | Err(Errno::EINTR) => {}
            Err(error) => return Err(error.into()),
        }
        loop {
            match recv(from.as_raw_fd(), &mut buffer, MsgFlags::MSG_DONTWAIT) {
                Ok(length) if on_the_way.len() < FRAMES_MAX && !chance.strikes(lost_per_thousand) => {
                    let mut frame = buffer[..length].to_vec();
                    finish_checksum(&mut frame);
                    on_the_way.push_back((Instant::now() + delay, frame));
                }
                Ok(_) => {}
                // A link that goes down reports that once.
                Err(Errno::EAGAIN | Errno::EINTR | Errno::ENETDOWN) => break,
                Err(error) => return Err(error.into()),
            }
        }
        while on_the_way.front().is_some_and(|(due, _)| *due <= Instant::now()) {
            let (_, frame) = on_the_way.pop_front().unwrap_or_else(|| unreachable!("there is a first"));
            // What an interface does not take is lost, as on a real one.
            let _ = send(to.as_raw_fd(), &frame, MsgFlags::empty());
        }
    }
    Ok(())
}

/// A seeded pseudo-random number generator for frame loss.
struct Chance(u32);

impl Chance {
    fn strikes(&mut self, per_thousand: u32) -> bool {
        // Numerical Recipes' generator; its upper half is good enough for dice.
        self.0 = self.0.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        (self.0 >> 16) % 1000 < per_thousand
    }
}

const ETHERNET_BYTES: usize = 14;
const TCP: u8 = 6;
const UDP: u8 = 17;
const VXLAN_PORT: u16 = 4789;
const UDP_AND_VXLAN_HEADER_BYTES: usize = 16;

/// Fills in the TCP or UDP checksum, which senders offload to their network card.
fn finish_checksum(frame: &mut [u8]) {
    let Some((header, packet)) = frame.split_at_mut_checked(ETHERNET_BYTES) else { return };
    let (protocol, addresses, start) = match (&header[12..], packet.first().map(|byte| byte & 15)) {
        ([0x08, 0x00], Some(words)) if packet.len() >= 20 => (packet[9], 12..20, usize::from(words) * 4),
        ([0x86, 0xdd], Some(_)) if packet.len() >= 40 => (packet[6], 8..40, 40),
        _ => return,
    };
    let place = match protocol {
        TCP => start + 16,
        UDP => start + 6,
        _ => return,
    };
    // The frame may be padded; the packet says how long it is.
    let length = match start {
        40 => 40 + usize::from(u16::from_be_bytes([packet[4], packet[5]])),
        _ => usize::from(u16::from_be_bytes([packet[2], packet[3]])),
    };
    if length < place + 2 || length > packet.len() || is_fragment(header, packet) {
        return;
    }
    if protocol == UDP
        && packet[start + 2..start + 4] == VXLAN_PORT.to_be_bytes()
        && let Some(inner_frame) = packet.get_mut(start + UDP_AND_VXLAN_HEADER_BYTES..length)
    {
        finish_checksum(inner_frame);
    }
    packet[place..place + 2].fill(0);
    let pseudo = sum(&packet[addresses]) + u64::from(protocol) + (length - start) as u64;
    let mut total = pseudo + sum(&packet[start..length]);
    while total > 0xffff {
        total = (total & 0xffff) + (total >> 16);
    }
    let checksum = match !(total as u16) {
        0 => 0xffff,
        checksum => checksum,
    };
    packet[place..place + 2].copy_from_slice(&checksum.to_be_bytes());
}

fn is_fragment(header: &[u8], packet: &[u8]) -> bool {
    header[12] == 0x08 && u16::from_be_bytes([packet[6], packet[7]]) & 0x3fff != 0
}

fn sum(bytes: &[u8]) -> u64 {
    let word = |pair: &[u8]| u64::from(u16::from_be_bytes([pair[0], pair.get(1).copied().unwrap_or(0)]));
    bytes.chunks(2).map(word).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A DNS question as a card sent it, from 192.0.2.1:4096 to 192.0.2.2:53.
    const UDP_FRAME: [u8; 46] = [
        2, 0, 0, 0, 0, 2, 2, 0, 0, 0, 0, 1, 8, 0, // Ethernet
        0x45, 0, 0, 32, 0, 0, 0x40, 0, 64, 17, 0, 0, 192, 0, 2, 1, 192, 0, 2, 2, // IPv4
        0x10, 0, 0, 53, 0, 12, 0, 0, 1, 2, 3, 4, // UDP
    ];

    #[test]
    fn a_checksum_that_was_left_to_the_card_is_finished() {
        let mut frame = UDP_FRAME;
        finish_checksum(&mut frame);
        // A receiver adds everything up, the checksum too, and gets ones only.
        let mut total = sum(&frame[26..34]) + 17 + 12 + sum(&frame[34..]);
        while total > 0xffff {
            total = (total & 0xffff) + (total >> 16);
        }
        assert_eq!(total, 0xffff);
        assert_ne!(frame[40..42], [0, 0]);
        // Cut anywhere, it is left alone.
        for length in 0..frame.len() {
            let mut part = UDP_FRAME[..length].to_vec();
            finish_checksum(&mut part);
            assert_eq!(part, UDP_FRAME[..length]);
        }
    }

    #[test]
    fn as_many_frames_are_lost_as_were_asked_for() {
        let mut chance = Chance(1);
        let lost = (0..100_000).filter(|_| chance.strikes(10)).count();
        assert!((800..1200).contains(&lost), "{lost}");
    }
}
