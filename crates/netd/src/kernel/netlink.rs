//! Message encoding and a socket for the three netlink families that netd uses (routing, nftables, conntrack).
//!
//! Routing messages come from the `rtnetlink` crate, through [`super::rtnetlink_codec`]. The attributes of nftables and
//! conntrack are encoded by hand, because the netlink crates lack types for half of what they need.

use crate::nlattr::{NetlinkAttrWriter, decode_u32_native};
use netlink_sys::{Socket as RawSocket, SocketAddr};
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::time::Duration;

pub const REQUEST: u16 = 0x1;
pub const ACK: u16 = 0x4;
pub const DUMP: u16 = 0x300;
pub const CREATE: u16 = 0x400;
pub const EXCLUSIVE: u16 = 0x200;
pub const REPLACE: u16 = 0x100;
pub const APPEND: u16 = 0x800;

const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
const HEADER_LENGTH: usize = 16;
/// Maximum number of attempts at a dump that concurrent changes keep interrupting.
const DUMP_ATTEMPTS_MAX: usize = 8;
/// The largest datagram that the kernel sends.
const DATAGRAM_BYTES_MAX: usize = 32 * 1024;
/// The assumed size of a new netlink socket's send buffer; a larger message makes netd enlarge the buffer first. The
/// value is below the kernel's usual default, so that it errs on the safe side.
const SEND_BUFFER_BYTES: usize = 128 * 1024;
const DUMP_INTERRUPTED: u16 = 0x10;
/// Timeout for a netlink response. The kernel queues its response before the send call returns, so a response that has
/// not arrived by then was lost.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// One netlink request: type, flags, and the family's own header with attributes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetlinkRequest {
    pub message_type: u16,
    pub flags: u16,
    pub body: Vec<u8>,
}

impl NetlinkRequest {
    pub fn new(message_type: u16, flags: u16, header: &[u8], attrs: &NetlinkAttrWriter) -> Self {
        let mut body = header.to_vec();
        body.extend_from_slice(&attrs.0);
        Self { message_type, flags, body }
    }

    fn encode_into(&self, sequence: u32, extra_flags: u16, out: &mut Vec<u8>) {
        let length = u32::try_from(HEADER_LENGTH + self.body.len()).unwrap_or(u32::MAX);
        out.extend_from_slice(&length.to_ne_bytes());
        out.extend_from_slice(&self.message_type.to_ne_bytes());
        out.extend_from_slice(&(self.flags | REQUEST | extra_flags).to_ne_bytes());
        out.extend_from_slice(&sequence.to_ne_bytes());
        out.extend_from_slice(&0_u32.to_ne_bytes());
        out.extend_from_slice(&self.body);
        out.resize(out.len().next_multiple_of(4), 0);
    }
}

/// One message of a netlink response, without the netlink header.
#[derive(Debug, Clone)]
pub struct NetlinkResponse {
    pub message_type: u16,
    pub body: Vec<u8>,
}

/// A blocking netlink socket, bound to the network namespace of the thread that opened it.
pub struct NetlinkSocket {
    inner: RawSocket,
    sequence: u32,
    buffer: Vec<u8>,
    /// Size of the send buffer: the most bytes that can be sent in one call.
    room: usize,
}

impl NetlinkSocket {
    /// Opens a socket for a netlink protocol.
    ///
    /// # Errors
    /// The socket cannot be opened, usually because the kernel lacks the protocol.
    pub fn open(protocol: i32) -> io::Result<Self> {
        let inner = RawSocket::new(protocol)?;
        inner.bind_auto()?;
        inner.connect(&SocketAddr::new(0, 0))?;
        inner.set_cap_ack(true)?;
        set_receive_timeout(&inner, RESPONSE_TIMEOUT)?;
        Ok(Self { inner, sequence: 0, buffer: Vec::new(), room: SEND_BUFFER_BYTES })
    }

    /// Sends all requests with one system call and returns the result of each. The kernel continues after a failed
    /// request.
    ///
    /// # Errors
    /// The socket itself fails.
    pub fn send_all(&mut self, requests: &[NetlinkRequest]) -> io::Result<Vec<io::Result<()>>> {
        let first = self.sequence.wrapping_add(1);
        let mut buffer = Vec::new();
        for request in requests {
            self.sequence = self.sequence.wrapping_add(1);
            request.encode_into(self.sequence, ACK, &mut buffer);
        }
        let mut outcomes: Vec<Option<io::Result<()>>> = requests.iter().map(|_| None).collect();
        if requests.is_empty() {
            return Ok(Vec::new());
        }
        self.inner.send(&buffer, 0)?;
        let mut missing = outcomes.len();
        while missing > 0 {
            let datagram = self.receive_datagram()?;
            for message in NetlinkMessageIter(&datagram) {
                let index = message.sequence.wrapping_sub(first) as usize;
                if message.message_type == NLMSG_ERROR
                    && let Some(slot @ None) = outcomes.get_mut(index)
                {
                    *slot = Some(parse_error_message(message.body));
                    missing -= 1;
                }
            }
        }
        Ok(outcomes.into_iter().map(|outcome| outcome.unwrap_or(Ok(()))).collect())
    }

    /// Sends one request and waits for its acknowledgement.
    ///
    /// # Errors
    /// The kernel rejects the request.
    pub fn send_one(&mut self, request: &NetlinkRequest) -> io::Result<()> {
        self.send_all(std::slice::from_ref(request))?.pop().unwrap_or(Ok(()))
    }

    /// Sends the requests as one atomic netfilter transaction.
    ///
    /// # Errors
    /// The first error that the kernel reports; nothing was changed in that case.
    pub fn send_transaction(
        &mut self,
        begin: &NetlinkRequest,
        requests: &[NetlinkRequest],
        end: &NetlinkRequest,
    ) -> io::Result<()> {
        let Some((last, others)) = requests.split_last() else { return Ok(()) };
        let begin_sequence = self.sequence.wrapping_add(1);
        let mut buffer = Vec::new();
        begin.encode_into(begin_sequence, 0, &mut buffer);
        let mut sequence = begin_sequence;
        for request in others {
            sequence = sequence.wrapping_add(1);
            request.encode_into(sequence, 0, &mut buffer);
        }
        let last_sequence = sequence.wrapping_add(1);
        last.encode_into(last_sequence, ACK, &mut buffer);
        self.sequence = last_sequence.wrapping_add(1);
        end.encode_into(self.sequence, 0, &mut buffer);
        self.grow_send_buffer(buffer.len())?;
        self.inner.send(&buffer, 0)?;
        let mut outcome = Ok(());
        loop {
            let datagram = self.receive_datagram()?;
            for message in NetlinkMessageIter(&datagram).filter(|message| message.message_type == NLMSG_ERROR) {
                let result = parse_error_message(message.body);
                // The kernel reports a failed commit with the header of the first message.
                let finished = message.sequence == last_sequence || message.sequence == begin_sequence;
                if outcome.is_ok() {
                    outcome = result;
                }
                if finished {
                    return outcome;
                }
            }
        }
    }

    /// Grows the send buffer to `length` if needed, because a message must fit into it whole.
    fn grow_send_buffer(&mut self, length: usize) -> io::Result<()> {
        if length > self.room {
            nix::sys::socket::setsockopt(&self.inner.as_fd(), nix::sys::socket::sockopt::SndBufForce, &length)?;
            self.room = length;
        }
        Ok(())
    }

    /// Runs a dump request, retrying if the kernel reports that the data changed during the dump.
    ///
    /// # Errors
    /// The kernel rejects the request, or `Interrupted` if every attempt was interrupted.
    pub fn dump(&mut self, request: &NetlinkRequest) -> io::Result<Vec<NetlinkResponse>> {
        for _ in 0..DUMP_ATTEMPTS_MAX {
            match self.try_uninterrupted_dump(request) {
                Ok(Some(responses)) => return Ok(responses),
                Ok(None) => {}
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Err(io::Error::new(io::ErrorKind::Interrupted, "the kernel changed during every dump"))
    }

    /// Sends a request that has a single response message and returns that message.
    ///
    /// # Errors
    /// The kernel rejects the request.
    pub fn query_one(&mut self, request: &NetlinkRequest) -> io::Result<Option<NetlinkResponse>> {
        self.sequence = self.sequence.wrapping_add(1);
        let mut buffer = Vec::new();
        request.encode_into(self.sequence, ACK, &mut buffer);
        self.inner.send(&buffer, 0)?;
        let mut response = None;
        loop {
            let datagram = self.receive_datagram()?;
            for message in NetlinkMessageIter(&datagram).filter(|message| message.sequence == self.sequence) {
                if message.message_type == NLMSG_ERROR {
                    return parse_error_message(message.body).map(|()| response);
                }
                response = Some(NetlinkResponse { message_type: message.message_type, body: message.body.to_vec() });
            }
        }
    }

    fn try_uninterrupted_dump(&mut self, request: &NetlinkRequest) -> io::Result<Option<Vec<NetlinkResponse>>> {
        self.sequence = self.sequence.wrapping_add(1);
        let mut buffer = Vec::new();
        request.encode_into(self.sequence, DUMP, &mut buffer);
        self.inner.send(&buffer, 0)?;
        let mut responses = Vec::new();
        let mut interrupted = false;
        loop {
            let datagram = self.receive_datagram()?;
            for message in NetlinkMessageIter(&datagram).filter(|message| message.sequence == self.sequence) {
                interrupted |= message.flags & DUMP_INTERRUPTED != 0;
                match message.message_type {
                    NLMSG_DONE => {
                        return match parse_error_message(message.body) {
                            Ok(()) => Ok((!interrupted).then_some(responses)),
                            Err(error) => Err(error),
                        };
                    }
                    NLMSG_ERROR => return parse_error_message(message.body).map(|()| Some(responses)),
                    message_type => responses.push(NetlinkResponse { message_type, body: message.body.to_vec() }),
                }
            }
        }
    }

    /// Receives one netlink datagram. A 32 KiB buffer is always enough, because the kernel fills dump datagrams up to
    /// the reader's buffer size but never beyond that.
    fn receive_datagram(&mut self) -> io::Result<Vec<u8>> {
        self.buffer.resize(DATAGRAM_BYTES_MAX, 0);
        let length = self.inner.recv(&mut self.buffer, 0)?;
        Ok(self.buffer[..length].to_vec())
    }
}

fn set_receive_timeout(socket: &RawSocket, timeout: Duration) -> io::Result<()> {
    use nix::sys::socket::{setsockopt, sockopt::ReceiveTimeout};
    use nix::sys::time::{TimeVal, TimeValLike};
    debug_assert!(socket.as_raw_fd() >= 0);
    let value = TimeVal::milliseconds(i64::try_from(timeout.as_millis()).unwrap_or(i64::MAX));
    setsockopt(&socket.as_fd(), ReceiveTimeout, &value).map_err(io::Error::from)
}

fn parse_error_message(body: &[u8]) -> io::Result<()> {
    match body.get(..4).and_then(|code| code.try_into().ok()).map_or(0, i32::from_ne_bytes) {
        0 => Ok(()),
        code => Err(io::Error::from_raw_os_error(code.saturating_abs())),
    }
}

struct RawNetlinkMessage<'a> {
    message_type: u16,
    flags: u16,
    sequence: u32,
    body: &'a [u8],
}

/// Splits a datagram into messages; stops at the first malformed one.
struct NetlinkMessageIter<'a>(&'a [u8]);

impl<'a> Iterator for NetlinkMessageIter<'a> {
    type Item = RawNetlinkMessage<'a>;

    fn next(&mut self) -> Option<Self::Item> {
        let length = decode_u32_native(self.0)? as usize;
        let message = self.0.get(..length)?;
        let field = |range: std::ops::Range<usize>| message.get(range);
        let item = RawNetlinkMessage {
            message_type: u16::from_ne_bytes(field(4..6)?.try_into().ok()?),
            flags: u16::from_ne_bytes(field(6..8)?.try_into().ok()?),
            sequence: decode_u32_native(field(8..12)?)?,
            body: message.get(HEADER_LENGTH..)?,
        };
        self.0 = self.0.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(item)
    }
}

pub(super) fn ignore_not_found(outcome: io::Result<()>) -> io::Result<()> {
    match outcome {
        // The kernel reports a missing route as `ESRCH`.
        Err(error) if error.raw_os_error() == Some(nix::libc::ESRCH) => Ok(()),
        Err(error) if error.raw_os_error() == Some(nix::libc::ENODEV) || error.kind() == io::ErrorKind::NotFound => {
            Ok(())
        }
        Err(error) if error.raw_os_error() == Some(nix::libc::EADDRNOTAVAIL) => Ok(()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nlattr::{decode_string, decode_u32_be, parse_attribute_list, parse_attribute_map};

    #[test]
    fn attributes_round_trip_with_padding_and_nesting() {
        let mut attrs = NetlinkAttrWriter::new();
        attrs.put_string(1, "br0").put_be32(2, 7).put_nested(3, |inner| {
            inner.put_u8(4, 9);
        });
        let read = parse_attribute_map(&attrs.0, 0);
        assert_eq!(decode_string(read[&1]), "br0");
        assert_eq!(decode_u32_be(read[&2]), Some(7));
        assert_eq!(parse_attribute_list(read[&3]), vec![(4, &[9_u8][..])]);
    }

    #[test]
    fn malformed_bytes_end_the_reading() {
        assert!(parse_attribute_list(&[1, 0, 0, 0]).is_empty());
        assert!(parse_attribute_list(&[200, 0, 1, 0, 0]).is_empty());
        assert_eq!(parse_attribute_list(&[5, 0, 1, 0, 7, 0, 0, 0, 200, 0, 2, 0]), [(1, &[7_u8][..])]);
        assert_eq!(NetlinkMessageIter(&[3, 0, 0, 0]).count(), 0);
        assert_eq!(NetlinkMessageIter(&[255; 40]).count(), 0);
    }
}
