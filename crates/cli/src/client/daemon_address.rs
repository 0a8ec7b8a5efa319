//! Parses a daemon address and connects to it.

use super::ssh::SshAddress;
use super::tls;
use anyhow::{Context, Result, anyhow, bail};
use rustls::pki_types::ServerName;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::TlsConnector;

pub(crate) trait Transport: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Transport for T {}

#[derive(Clone)]
pub(super) enum DaemonAddress {
    Unix(PathBuf),
    Tcp(String),
    Tls(String, ServerName<'static>, TlsConnector),
    Ssh(SshAddress),
}

impl DaemonAddress {
    /// Parses a `unix://`, `tcp://`, `http(s)://` or `ssh://` address.
    ///
    /// # Errors
    /// The address is malformed or its scheme is unsupported.
    pub(super) fn parse(host: &str, tls: Option<TlsConnector>) -> Result<Self> {
        let usage = "use unix:///path, tcp://address:port or ssh://user@host";
        match host.split_once("://") {
            Some(("unix", path)) => Ok(Self::Unix(path.into())),
            Some(("ssh", _)) => Ok(Self::Ssh(SshAddress::parse(host)?)),
            Some((scheme @ ("tcp" | "http" | "https"), rest)) => {
                let tls = match tls {
                    None if scheme == "https" => Some(tls::default_connector()?),
                    tls => tls,
                };
                let authority = rest.split('/').next().unwrap_or_default();
                let (name, port) = split_host_port(authority, if tls.is_some() { 2376 } else { 2375 });
                if name.is_empty() {
                    bail!("unable to parse docker host `{host}`: {usage}");
                }
                let address = format!("{name}:{port}");
                let Some(tls) = tls else { return Ok(Self::Tcp(address)) };
                let bare = name.trim_matches(['[', ']']).to_owned();
                let name = ServerName::try_from(bare).with_context(|| format!("unable to parse docker host `{host}`"));
                Ok(Self::Tls(address, name?, tls))
            }
            _ => Err(anyhow!("unable to parse docker host `{host}`: {usage}")),
        }
    }

    /// Returns the error message for a connection that closed without a response.
    pub(super) fn connection_closed_message(&self) -> &'static str {
        match self {
            Self::Ssh(_) => "ssh ended without an answer: is there a skep on that machine's PATH, and may you use it?",
            Self::Tls(..) => "the daemon closed the connection, which it does without a certificate that it trusts",
            Self::Unix(_) | Self::Tcp(_) => "the daemon closed the connection",
        }
    }

    /// Explains who may use the socket, if the connection failed for lack of permission.
    pub(super) fn permission_hint(&self, error: &anyhow::Error) -> Option<String> {
        let Self::Unix(path) = self else { return None };
        let kind = error.downcast_ref::<std::io::Error>()?.kind();
        if kind != std::io::ErrorKind::PermissionDenied {
            return None;
        }
        let group = std::fs::metadata(path).ok().map(|socket| nix::unistd::Gid::from_raw(socket.gid()));
        let group = group.filter(|group| group.as_raw() != 0);
        let name = group.and_then(|group| nix::unistd::Group::from_gid(group).ok()?).map(|group| group.name);
        Some(match name {
            Some(name) => format!(
                "it is for root and the group {name}. As root: 'usermod -aG {name} {}', then log in again",
                current_user_name()
            ),
            None => format!(
                "it is for root alone. Use sudo, or as root: 'groupadd -f docker; usermod -aG docker {}', then restart \
                 skep and log in again",
                current_user_name()
            ),
        })
    }

    pub(super) async fn connect(&self) -> Result<Box<dyn Transport>> {
        Ok(match self {
            Self::Unix(path) => Box::new(UnixStream::connect(path).await?),
            Self::Tcp(address) => Box::new(connect_tcp(address).await?),
            Self::Tls(address, name, tls) => Box::new(tls.connect(name.clone(), connect_tcp(address).await?).await?),
            Self::Ssh(ssh) => Box::new(ssh.connect().await?),
        })
    }
}

async fn connect_tcp(address: &str) -> std::io::Result<TcpStream> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

fn current_user_name() -> String {
    let user = nix::unistd::User::from_uid(nix::unistd::geteuid()).ok().flatten();
    user.map_or_else(|| "USER".to_owned(), |user| user.name)
}

/// Splits `host[:port]` into host and port, defaulting to port `usual`. An IPv6 host must be in brackets.
fn split_host_port(authority: &str, usual: u16) -> (&str, String) {
    match authority.rsplit_once(':') {
        Some((name, port)) if !port.contains(']') && (!name.contains(':') || name.ends_with(']')) => {
            (name, port.to_owned())
        }
        _ => (authority, usual.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_may_be_left_out() {
        for (given, expect) in [
            ("h1", "h1:2375"),
            ("h1:1", "h1:1"),
            ("[fe80::1]", "[fe80::1]:2375"),
            ("[fe80::1]:7", "[fe80::1]:7"),
            ("10.0.0.1/", "10.0.0.1:2375"),
        ] {
            match DaemonAddress::parse(&format!("tcp://{given}"), None).unwrap() {
                DaemonAddress::Tcp(address) => assert_eq!(address, expect),
                _ => panic!("{given} is no TCP address"),
            }
        }
        for bad in ["h1", "tcp://", "npipe:////./pipe/x", "fd://"] {
            assert!(DaemonAddress::parse(bad, None).is_err(), "{bad}");
        }
    }
}
