//! Forwards log lines to syslog or journald as datagrams. If the service is too slow, lines are dropped rather than
//! blocking the container, but they are still written to the local log file.

use crate::error::ShimError;
use crate::inherited_fd::InheritedFd;
use crate::stdio::OutputStream;
use serde::{Deserialize, Serialize};
use skep_model::Timestamp;
use skep_model::shim_protocol::{LogForwardTarget, LogServerAddress};
use skep_model::syslog::SyslogHeader;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;

/// The syslog severity "error", which lines from stderr get.
const ERROR: u8 = 3;
const INFORMATION: u8 = 6;

/// Sends log lines to syslog or journald over a nonblocking datagram socket.
#[derive(Serialize, Deserialize)]
pub struct LogForwarder {
    socket: DatagramSocket,
    config: LogForwardTarget,
}

#[derive(Serialize, Deserialize)]
enum DatagramSocket {
    Unix(InheritedFd<UnixDatagram>, PathBuf),
    Udp(InheritedFd<UdpSocket>, SocketAddr),
}

impl LogForwarder {
    /// Opens a socket for the configured log service.
    ///
    /// # Errors
    /// The socket cannot be created.
    pub fn open(config: &LogForwardTarget) -> Result<Self, ShimError> {
        let at = ShimError::for_failed_step::<std::io::Error>;
        let socket = match config {
            LogForwardTarget::Journal { socket: path, .. }
            | LogForwardTarget::Syslog { to: LogServerAddress::Unix(path), .. } => {
                let socket = UnixDatagram::unbound().map_err(at("make a socket for the log"))?;
                socket.set_nonblocking(true).map_err(at("make the log's socket non-blocking"))?;
                DatagramSocket::Unix(InheritedFd(socket), path.clone())
            }
            LogForwardTarget::Syslog { to: LogServerAddress::Udp(address), .. } => {
                let any: IpAddr = match address {
                    SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
                    SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
                };
                let socket = UdpSocket::bind((any, 0)).map_err(at("make a socket for the log"))?;
                socket.set_nonblocking(true).map_err(at("make the log's socket non-blocking"))?;
                DatagramSocket::Udp(InheritedFd(socket), *address)
            }
        };
        Ok(Self { socket, config: config.clone() })
    }

    /// Sends one line of the process's output to the log service.
    pub(crate) fn send_line(&self, stream: OutputStream, line: &[u8], at: Timestamp) {
        let message = encode_log_datagram(&self.config, stream, line, at);
        // Datagram delivery is unreliable anyway, so ignore send errors.
        let _ = match &self.socket {
            DatagramSocket::Unix(socket, path) => socket.send_to(&message, path),
            DatagramSocket::Udp(socket, address) => socket.send_to(&message, address),
        };
    }
}

fn encode_log_datagram(config: &LogForwardTarget, stream: OutputStream, line: &[u8], at: Timestamp) -> Vec<u8> {
    let line = line.strip_suffix(b"\n").unwrap_or(line);
    let severity = if stream == OutputStream::Stderr { ERROR } else { INFORMATION };
    match config {
        LogForwardTarget::Syslog { format, facility, hostname, tag, .. } => {
            let head = SyslogHeader { format: *format, facility: *facility, hostname, tag, pid: std::process::id() };
            [head.format(severity, at, &chrono::Local).as_bytes(), line].concat()
        }
        LogForwardTarget::Journal { fields, .. } => {
            let mut message = Vec::new();
            append_journal_field(&mut message, "PRIORITY", severity.to_string().as_bytes());
            append_journal_field(&mut message, "MESSAGE", line);
            for (name, value) in fields {
                append_journal_field(&mut message, name, value.as_bytes());
            }
            message
        }
    }
}

/// Appends a field in journald's native format. A value with a newline is length-prefixed.
fn append_journal_field(message: &mut Vec<u8>, name: &str, value: &[u8]) {
    message.extend_from_slice(name.as_bytes());
    if value.contains(&b'\n') {
        message.push(b'\n');
        message.extend_from_slice(&(value.len() as u64).to_le_bytes());
    } else {
        message.push(b'=');
    }
    message.extend_from_slice(value);
    message.push(b'\n');
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::shim_protocol::SyslogFormat;
    use std::collections::BTreeMap;

    const AT: Timestamp = Timestamp(1_500_000_000_000_000_000);

    fn syslog(to: LogServerAddress, format: SyslogFormat) -> LogForwardTarget {
        LogForwardTarget::Syslog { to, format, facility: 3, hostname: "host".into(), tag: "0123".into() }
    }

    #[test]
    fn the_journal_gets_fields() {
        let fields = BTreeMap::from([("CONTAINER_NAME".to_owned(), "a\nb".to_owned())]);
        let config = LogForwardTarget::Journal { socket: "/x".into(), fields };
        let found = encode_log_datagram(&config, OutputStream::Stdout, b"line\n", AT);
        let expect = b"PRIORITY=6\nMESSAGE=line\nCONTAINER_NAME\n\x03\0\0\0\0\0\0\0a\nb\n";
        assert_eq!(found, expect);
    }

    #[test]
    fn datagrams_arrive_and_a_missing_receiver_does_not_block() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("log");
        let service = UnixDatagram::bind(&path).unwrap();
        let forwarder = LogForwarder::open(&syslog(LogServerAddress::Unix(path.clone()), SyslogFormat::Local)).unwrap();
        forwarder.send_line(OutputStream::Stdout, b"one\n", AT);
        let mut buffer = [0; 100];
        let count = service.recv(&mut buffer).unwrap();
        assert!(buffer[..count].ends_with(b"one"));
        drop(service);
        std::fs::remove_file(&path).unwrap();
        forwarder.send_line(OutputStream::Stdout, b"lost\n", AT);
        let service = UnixDatagram::bind(&path).unwrap();
        forwarder.send_line(OutputStream::Stdout, b"two\n", AT);
        let count = service.recv(&mut buffer).unwrap();
        assert!(buffer[..count].ends_with(b"two"));

        let service = UdpSocket::bind("127.0.0.1:0").unwrap();
        let to = LogServerAddress::Udp(service.local_addr().unwrap());
        LogForwarder::open(&syslog(to, SyslogFormat::Rfc5424)).unwrap().send_line(OutputStream::Stderr, b"three", AT);
        let count = service.recv(&mut buffer).unwrap();
        assert!(buffer[..count].ends_with(b"three"));
    }
}
