//! Connects to a daemon over SSH. The local `ssh` runs `skep system dial-stdio` on the remote host, which proxies its
//! stdin and stdout to the daemon's socket.

use anyhow::{Context, Result, ensure};
use std::io;
use std::pin::Pin;
use std::process::Stdio;
use std::task::{self, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use url::Url;

/// A parsed `ssh://[USER@]HOST[:PORT][/SOCKET]` address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SshAddress {
    user: String,
    host: String,
    port: Option<u16>,
    /// The remote socket path, or empty for the default.
    socket: String,
}

impl SshAddress {
    /// Parses an `ssh://` address.
    ///
    /// # Errors
    /// The address is malformed, or has a password, query or fragment.
    pub(super) fn parse(address: &str) -> Result<Self> {
        let malformed = || format!("unable to parse docker host `{address}`: use ssh://USER@HOST[:PORT]");
        let url = Url::parse(address).with_context(malformed)?;
        ensure!(url.password().is_none(), "`{}`: SSH takes no password from an address; use a key", url.scheme());
        ensure!(url.query().is_none() && url.fragment().is_none(), malformed());
        let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
        // The host comes after `--`, but could still become an option of a command that the SSH config runs with it.
        ensure!(!host.is_empty() && !host.starts_with('-'), malformed());
        let socket = if url.path() == "/" { "" } else { url.path() };
        Ok(Self { user: url.username().into(), host: host.into(), port: url.port(), socket: socket.into() })
    }

    /// Returns the arguments for `ssh`.
    fn ssh_arguments(&self) -> Vec<String> {
        let mut arguments: Vec<String> = ["-o", "ConnectTimeout=30", "-T"].map(str::to_owned).into();
        if !self.user.is_empty() {
            arguments.extend(["-l".to_owned(), self.user.clone()]);
        }
        if let Some(port) = self.port {
            arguments.extend(["-p".to_owned(), port.to_string()]);
        }
        arguments.extend(["--".to_owned(), self.host.clone(), "skep".to_owned()]);
        if !self.socket.is_empty() {
            // Quoted, because the remote shell parses it.
            let socket = format!("unix://{}", self.socket);
            arguments.extend(["--host".to_owned(), shlex::try_quote(&socket).unwrap_or_default().into_owned()]);
        }
        arguments.extend(["system", "dial-stdio"].map(str::to_owned));
        arguments
    }

    /// Starts `ssh` as the connection. Its messages and prompts go to the terminal.
    ///
    /// # Errors
    /// `ssh` cannot be started.
    pub(super) fn connect(&self) -> Result<ChildStdioConnection> {
        let mut child = Command::new("ssh")
            .args(self.ssh_arguments())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .context("cannot start ssh, which ssh:// addresses need")?;
        let input = child.stdin.take();
        let output = child.stdout.take().context("ssh has no output")?;
        Ok(ChildStdioConnection { _child: child, input, output })
    }
}

/// A connection over a child process's stdin and stdout.
pub(super) struct ChildStdioConnection {
    _child: Child,
    /// The child's stdin, or `None` after the write side has been shut down.
    input: Option<ChildStdin>,
    output: ChildStdout,
}

impl AsyncRead for ChildStdioConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut task::Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.output).poll_read(context, buffer)
    }
}

impl AsyncWrite for ChildStdioConnection {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut task::Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match &mut self.input {
            Some(input) => Pin::new(input).poll_write(context, bytes),
            None => Poll::Ready(Err(io::ErrorKind::BrokenPipe.into())),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut task::Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.input {
            Some(input) => Pin::new(input).poll_flush(context),
            None => Poll::Ready(Ok(())),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, _: &mut task::Context<'_>) -> Poll<io::Result<()>> {
        self.input = None;
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_becomes_a_command_line() {
        let line = |address: &str| SshAddress::parse(address).unwrap().ssh_arguments().join(" ");
        assert_eq!(line("ssh://h1"), "-o ConnectTimeout=30 -T -- h1 skep system dial-stdio");
        assert_eq!(line("ssh://me@h1:2222/"), "-o ConnectTimeout=30 -T -l me -p 2222 -- h1 skep system dial-stdio");
        let other = "-o ConnectTimeout=30 -T -- fe80::1 skep --host 'unix:///a$b.sock' system dial-stdio";
        assert_eq!(line("ssh://[fe80::1]/a$b.sock"), other);
        for bad in ["ssh://", "ssh://me:secret@h1", "ssh://h1?x=y", "ssh://-oProxyCommand=x", "ssh://h1:x"] {
            assert!(SshAddress::parse(bad).is_err(), "{bad}");
        }
        assert!(!format!("{:#}", SshAddress::parse("ssh://me:secret@h1").unwrap_err()).contains("secret"));
    }
}
