//! A connection to a log service.

use super::destination::LogServerAddress;
use super::encode::LogWireFormat;
use crate::container::LogLine;
use nix::errno::Errno;
use nix::sys::socket::{MsgFlags, recv};
use rustls::pki_types::ServerName;
use serde::Deserialize;
use std::io::{Error, ErrorKind, Result};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket, UnixStream, lookup_host};

const TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a Fluentd acknowledgement.
const ACK_BYTES_MAX: usize = 4096;

pub(super) trait AsyncReadWrite: AsyncRead + AsyncWrite + Send + Sync + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin> AsyncReadWrite for T {}

pub(super) enum LogServiceConnection {
    /// A stream connection, with its underlying socket for detecting that the peer has closed it.
    Stream(Box<dyn AsyncReadWrite>, OwnedFd),
    Datagrams(UdpSocket),
}

/// Fluentd's acknowledgement.
#[derive(Deserialize)]
struct FluentdAck {
    ack: String,
}

impl LogServiceConnection {
    pub(super) async fn connect(target: &LogServerAddress) -> Result<Self> {
        let connecting = async {
            Ok(match target {
                LogServerAddress::Unix(path) => {
                    let stream = UnixStream::connect(path).await?;
                    let socket = stream.as_fd().try_clone_to_owned()?;
                    Self::Stream(Box::new(stream), socket)
                }
                LogServerAddress::Tcp(address) => {
                    let stream = TcpStream::connect(address).await?;
                    let socket = stream.as_fd().try_clone_to_owned()?;
                    Self::Stream(Box::new(stream), socket)
                }
                LogServerAddress::Tls(address, tls) => {
                    let host = address.rsplit_once(':').map_or("", |(host, _)| host).trim_matches(['[', ']']);
                    let name = ServerName::try_from(host.to_owned()).map_err(Error::other)?;
                    let stream = TcpStream::connect(address).await?;
                    let socket = stream.as_fd().try_clone_to_owned()?;
                    Self::Stream(Box::new(tls.connect(name, stream).await?), socket)
                }
                LogServerAddress::Udp(address) => {
                    let to = lookup_host(address).await?.next().ok_or(ErrorKind::AddrNotAvailable)?;
                    let socket = UdpSocket::bind(if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).await?;
                    socket.connect(to).await?;
                    Self::Datagrams(socket)
                }
            })
        };
        with_timeout(connecting).await
    }

    /// Whether the log server still has the connection open. This is checked before sending, because lines written to a
    /// closed connection would be lost.
    pub(super) fn is_open(&self) -> bool {
        let Self::Stream(_, socket) = self else { return true };
        let looked = recv(socket.as_raw_fd(), &mut [0], MsgFlags::MSG_PEEK | MsgFlags::MSG_DONTWAIT);
        matches!(looked, Ok(1..) | Err(Errno::EAGAIN))
    }

    /// Sends a batch of lines and waits for the acknowledgement, if the format requests one.
    pub(super) async fn send_batch(&mut self, format: &LogWireFormat, batch: &[LogLine]) -> Result<()> {
        match self {
            Self::Datagrams(socket) => {
                for line in batch {
                    for datagram in format.encode_datagrams(line)? {
                        // Datagram delivery is unreliable anyway, so ignore send errors.
                        let _ = socket.send(&datagram).await;
                    }
                }
                Ok(())
            }
            Self::Stream(stream, _) => {
                let message = format.encode_batch(batch)?;
                let sending = async {
                    stream.write_all(&message.bytes).await?;
                    stream.flush().await?;
                    match &message.receipt {
                        Some(expected) => read_fluentd_ack(stream, expected).await,
                        None => Ok(()),
                    }
                };
                with_timeout(sending).await
            }
        }
    }
}

async fn read_fluentd_ack(stream: &mut dyn AsyncReadWrite, expected: &str) -> Result<()> {
    let mut reply = Vec::new();
    loop {
        if stream.read_buf(&mut reply).await? == 0 || reply.len() > ACK_BYTES_MAX {
            return Err(Error::new(ErrorKind::UnexpectedEof, "the server sent no acknowledgement"));
        }
        // A parse error means that the response is still incomplete.
        if let Ok(receipt) = rmp_serde::from_slice::<FluentdAck>(&reply) {
            return if receipt.ack == expected {
                Ok(())
            } else {
                Err(Error::other("the server sent a wrong acknowledgement"))
            };
        }
    }
}

async fn with_timeout<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::time::timeout(TIMEOUT, work).await.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into()))
}
