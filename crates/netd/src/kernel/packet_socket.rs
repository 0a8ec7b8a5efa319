//! A packet(7) socket on a tunnel link. Its frames take the same path between nodes as the tasks' traffic, but bypass
//! this host's routing and its firewall rules for the tunnel link.

use nix::libc::{self, c_int, sock_filter};
use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockType, recv, send, setsockopt, socket, sockopt};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

/// Size of the packet socket's send buffer. It is large because frames to a dead node stay in it for seconds while ARP
/// times out, and must not block frames to other nodes.
const SEND_BUFFER_BYTES: usize = 16 << 20;
const RECEIVE_BUFFER_BYTES: usize = 2 << 20;
/// The socket option `PACKET_IGNORE_OUTGOING`.
const IGNORE_OUTGOING: c_int = 23;

/// A non-blocking socket that sends and receives Ethernet frames on one link.
pub struct PacketSocket(OwnedFd);

impl PacketSocket {
    /// Opens a socket on `link` in the calling thread's namespace. It receives the incoming frames that the classic BPF
    /// program `filter` accepts.
    ///
    /// # Errors
    /// The link does not exist, or a system call failed.
    pub fn open(link: &str, filter: &[sock_filter]) -> io::Result<Self> {
        let index = nix::net::if_::if_nametoindex(link)?;
        // Without a protocol the socket receives nothing until it is bound, so no frame gets past the filter.
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let socket = Self(socket(AddressFamily::Packet, SockType::Raw, flags, None)?);
        // Inside a user namespace only the sizes up to the host's limit are permitted.
        setsockopt(&socket.0, sockopt::SndBufForce, &SEND_BUFFER_BYTES)
            .or_else(|_| setsockopt(&socket.0, sockopt::SndBuf, &SEND_BUFFER_BYTES))?;
        setsockopt(&socket.0, sockopt::RcvBufForce, &RECEIVE_BUFFER_BYTES)
            .or_else(|_| setsockopt(&socket.0, sockopt::RcvBuf, &RECEIVE_BUFFER_BYTES))?;
        let len = u16::try_from(filter.len()).map_err(io::Error::other)?;
        let program = libc::sock_fprog { len, filter: filter.as_ptr().cast_mut() };
        socket.set_option(libc::SOL_SOCKET, libc::SO_ATTACH_FILTER, &program)?;
        // The kernel would otherwise clone every packet that the tunnel sends.
        socket.set_option::<c_int>(libc::SOL_PACKET, IGNORE_OUTGOING, &1)?;
        socket.bind(index)?;
        Ok(socket)
    }

    /// Sends one frame.
    ///
    /// # Errors
    /// The link is down or gone, the frame exceeds its MTU, or the send buffer is full.
    pub fn send(&self, frame: &[u8]) -> nix::Result<()> {
        send(self.0.as_raw_fd(), frame, MsgFlags::empty())?;
        Ok(())
    }

    /// Returns the next frame, or `None` if none is waiting.
    ///
    /// # Errors
    /// The link went down.
    pub fn receive<'a>(&self, buffer: &'a mut [u8]) -> nix::Result<Option<&'a [u8]>> {
        match recv(self.0.as_raw_fd(), buffer, MsgFlags::empty()) {
            Ok(length) => Ok(buffer.get(..length)),
            Err(nix::Error::EAGAIN) => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn set_option<T>(&self, level: c_int, name: c_int, value: &T) -> io::Result<()> {
        let pointer = std::ptr::from_ref(value).cast();
        #[expect(unsafe_code, reason = "nix lacks the options of packet sockets")]
        // SAFETY: the kernel only reads, during the call, and the length is that of `value`.
        let outcome = unsafe { libc::setsockopt(self.0.as_raw_fd(), level, name, pointer, size_of::<T>() as u32) };
        if outcome == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
    }

    fn bind(&self, link_index: u32) -> io::Result<()> {
        let address = libc::sockaddr_ll {
            sll_family: libc::AF_PACKET as u16,
            // Only sockets for all protocols see the frames of a bridge port.
            sll_protocol: (libc::ETH_P_ALL as u16).to_be(),
            sll_ifindex: link_index.cast_signed(),
            sll_hatype: 0,
            sll_pkttype: 0,
            sll_halen: 0,
            sll_addr: [0; 8],
        };
        #[expect(unsafe_code, reason = "nix cannot construct a link-layer address")]
        // SAFETY: the kernel only reads, during the call, and the length is that of `address`.
        let outcome =
            unsafe { libc::bind(self.0.as_raw_fd(), (&raw const address).cast(), size_of_val(&address) as u32) };
        if outcome == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
    }
}
