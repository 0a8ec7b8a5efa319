//! The event loop of WireGuard in user space.

use super::backlog::Backlog;
use super::sessions::{Output, Sessions};
use super::{MESSAGE_BYTES_MAX, READY};
use crate::kernel::tun::{open_tun, set_queue_length};
use crate::link::sockets::bind_dual_stack;
use crate::wireguard::{DeviceChange, LINK_DEVICE};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::prctl;
use nix::sys::stat::{Mode, umask};
use nix::unistd::{Gid, Uid, setgid, setgroups, setuid};
use rustix::net::sockopt::{self, Ipv4PathMtuDiscovery};
use skep_framing::blocking::{read_frame, write_frame};
use skep_model::node_link::LINK_PORT;
use skep_proto::codec;
use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

const NOBODY: u32 = 65534;
const TIMER_INTERVAL_MS: u8 = 250;
/// After this many packets in one direction, the other gets its turn.
const PACKETS_PER_TURN: usize = 64;
/// The device drops packets regardless of their sender, so it must hold a flood while this process waits for a CPU.
const DEVICE_QUEUE_PACKETS: u16 = 8192;
const PACKET_BYTES_MAX: usize = 2048;

struct Ports {
    tun: File,
    udp: UdpSocket,
}

/// A packet that meets a full queue, a firewall or no route is lost, as on any link.
impl Output for Ports {
    fn send(&mut self, datagram: &[u8], to: SocketAddr) {
        let _lost = self.udp.send_to(datagram, to);
    }

    fn deliver(&mut self, packet: &[u8]) {
        let _lost = self.tun.write(packet);
    }
}

/// Runs until the device is deleted. netd configures the process through the Unix `socket`.
///
/// # Errors
/// The port or the device cannot be opened.
pub fn run_process(socket: &Path) -> io::Result<()> {
    let udp = bind_dual_stack(LINK_PORT).map_err(|error| io::Error::other(format!("{LINK_PORT}/udp: {error}")))?;
    sockopt::set_ip_mtu_discover(&udp, Ipv4PathMtuDiscovery::DONT)?;
    let tun = open_tun(LINK_DEVICE).map_err(|error| io::Error::other(format!("/dev/net/tun: {error}")))?;
    // A user namespace may not change the length.
    let _not_permitted = set_queue_length(&udp, LINK_DEVICE, DEVICE_QUEUE_PACKETS);
    // If a previous process's socket remains, binding fails.
    let _absent = std::fs::remove_file(socket);
    umask(Mode::from_bits_truncate(0o177));
    let listener = UnixListener::bind(socket)?;
    drop_privileges()?;
    let sessions = Arc::new(Mutex::new(Sessions::new(rand::random())));
    let shared = sessions.clone();
    // A thread of its own, so that a netd that hangs in a request stops no packet.
    std::thread::Builder::new().name("control".into()).spawn(move || {
        for stream in listener.incoming().flatten() {
            let _netd_has_ended = serve_netd(stream, &shared);
        }
    })?;
    writeln!(io::stderr(), "{READY}")?;
    match forward_packets(Ports { tun, udp }, &sessions) {
        Err(deleted) if deleted.raw_os_error() == Some(Errno::EBADFD as i32) => Ok(()),
        result => result,
    }
}

/// The process parses packets from the internet.
fn drop_privileges() -> nix::Result<()> {
    prctl::set_name(c"skep")?;
    setgroups(&[])?;
    setgid(Gid::from_raw(NOBODY))?;
    setuid(Uid::from_raw(NOBODY))?;
    prctl::set_no_new_privs()?;
    prctl::set_dumpable(false)
}

fn serve_netd(mut stream: UnixStream, sessions: &Mutex<Sessions>) -> io::Result<()> {
    loop {
        let request = read_frame(&mut stream, MESSAGE_BYTES_MAX)?;
        for change in codec::decode::<Vec<DeviceChange>>(&request).or(Err(ErrorKind::InvalidData))? {
            lock(sessions).apply(change);
        }
        let state = lock(sessions).state();
        write_frame(&mut stream, &codec::encode(&state))?;
    }
}

fn forward_packets(mut ports: Ports, sessions: &Mutex<Sessions>) -> io::Result<()> {
    let mut buffer = [0; PACKET_BYTES_MAX];
    let mut backlog = Backlog::default();
    let mut timers_updated = Instant::now();
    loop {
        let mut sources = [ports.tun.as_fd(), ports.udp.as_fd()].map(|source| PollFd::new(source, PollFlags::POLLIN));
        let _interrupted = poll(&mut sources, if backlog.is_empty() { TIMER_INTERVAL_MS } else { 0 });
        let has_datagrams = sources[1].any() == Some(true);
        let mut sessions = lock(sessions);
        for _ in 0..if has_datagrams { PACKETS_PER_TURN } else { 0 } {
            let Ok((length, from)) = ports.udp.recv_from(&mut buffer) else { break };
            sessions.decrypt(&buffer[..length], SocketAddr::new(from.ip().to_canonical(), from.port()), &mut ports);
        }
        // The kernel responds to many packets while they are delivered, so the device is read in any case.
        send_packets(&mut ports, &mut sessions, &mut backlog, &mut buffer)?;
        if timers_updated.elapsed() >= Duration::from_millis(TIMER_INTERVAL_MS.into()) {
            timers_updated = Instant::now();
            sessions.update_timers(&mut ports);
        }
    }
}

/// Encrypts one turn of the host's packets. Reading costs far less than that, so all further ones move to the backlog.
fn send_packets(
    ports: &mut Ports,
    sessions: &mut Sessions,
    backlog: &mut Backlog,
    buffer: &mut [u8],
) -> io::Result<()> {
    for _ in 0..PACKETS_PER_TURN {
        if let Some(packet) = backlog.pop() {
            sessions.encrypt(&packet, ports);
        } else {
            let Some(packet) = read_packet(&ports.tun, buffer)? else { return Ok(()) };
            sessions.encrypt(packet, ports);
        }
    }
    for _ in 0..DEVICE_QUEUE_PACKETS {
        let Some(packet) = read_packet(&ports.tun, buffer)? else { break };
        backlog.push(packet);
    }
    Ok(())
}

fn read_packet<'a>(mut tun: &File, buffer: &'a mut [u8]) -> io::Result<Option<&'a [u8]>> {
    match tun.read(buffer) {
        Ok(length) => Ok(Some(&buffer[..length])),
        Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(None),
        Err(error) => Err(error),
    }
}

fn lock(sessions: &Mutex<Sessions>) -> MutexGuard<'_, Sessions> {
    sessions.lock().unwrap_or_else(PoisonError::into_inner)
}
