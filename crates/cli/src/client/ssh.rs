//! Runs commands on another host with the user's own `ssh`. A connection to a daemon is such a command: `skep system
//! dial-stdio`, which proxies its stdin and stdout to the daemon's socket.

mod multiplexing;

use anyhow::{Context, Result, ensure};
use multiplexing::{Destination, SessionSlot};
use percent_encoding::percent_decode_str;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::process::{Output, Stdio};
use std::task::{self, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::process::{Child, ChildStdin, ChildStdout};
use url::Url;

/// How long `ssh` may take to reach a server, unless the user's configuration sets `ConnectTimeout`.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// The search path for commands that run as root. On some distributions, that of `sudo` lacks `/usr/local/bin`.
pub(crate) const ROOT_PATH: &str = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// Limit on each captured output of a remote command.
const OUTPUT_BYTES_MAX: u64 = 1 << 20;

/// A parsed `ssh://[USER@]HOST[:PORT][/SOCKET]` address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SshAddress {
    destination: Destination,
    /// The remote socket path, or empty for the default.
    socket: String,
    /// Whether commands run through `sudo`, which must not ask for a password.
    uses_sudo: bool,
}

impl SshAddress {
    /// Returns the addresses at which this machine reaches the server.
    pub(crate) async fn resolve(&self) -> Vec<IpAddr> {
        self.destination.resolve().await
    }

    /// Parses an `ssh://` address.
    ///
    /// # Errors
    /// The address is malformed, or has a password, query or fragment.
    pub(crate) fn parse(address: &str) -> Result<Self> {
        let malformed = || format!("unable to parse docker host `{address}`: use ssh://USER@HOST[:PORT]");
        let url = Url::parse(address).with_context(malformed)?;
        ensure!(url.password().is_none(), "`{}`: SSH takes no password from an address; use a key", url.scheme());
        ensure!(url.query().is_none() && url.fragment().is_none(), malformed());
        let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
        // The host comes after `--`, but could still become an option of a command that the SSH config runs with it.
        ensure!(!host.is_empty() && !host.starts_with('-'), malformed());
        let socket = if url.path() == "/" { "" } else { url.path() };
        let user = percent_decode_str(url.username()).decode_utf8().with_context(malformed)?;
        // The SSH config may pass the user to a shell too.
        let is_plain = |character: char| !character.is_control() && !"`\"<>|".contains(character);
        ensure!(user.chars().all(is_plain) && !user.starts_with('-'), malformed());
        let destination = Destination { user: user.into(), host: host.into(), port: url.port() };
        Ok(Self { destination, socket: socket.into(), uses_sudo: false })
    }

    pub(crate) fn with_sudo(self, uses_sudo: bool) -> Self {
        Self { uses_sudo, ..self }
    }

    /// Logs in, unless this process is logged in already. The messages and prompts of `ssh` go to the terminal.
    ///
    /// # Errors
    /// `ssh` cannot be started, does not reach the server within `connect_timeout`, or is refused.
    pub(super) async fn log_in(&self, connect_timeout: Duration) -> Result<()> {
        self.destination.prepare_session(connect_timeout).await.map(drop)
    }

    /// Opens a connection to the daemon.
    ///
    /// # Errors
    /// The login fails.
    pub(super) async fn connect(&self) -> Result<SshSession> {
        let socket = format!("unix://{}", self.socket);
        let host_flag = if self.socket.is_empty() { &[][..] } else { &["--host", socket.as_str()][..] };
        self.spawn(&[&["skep"], host_flag, &["system", "dial-stdio"]].concat(), Stdio::inherit()).await
    }

    /// Runs the server's `skep` with `arguments`, for the daemon that this address names.
    ///
    /// # Errors
    /// The login fails.
    pub(crate) async fn run_skep(&self, arguments: &[&str]) -> Result<Output> {
        let socket = format!("unix://{}", self.socket);
        let daemon = if self.socket.is_empty() { ["--context", "default"] } else { ["--host", socket.as_str()] };
        self.run(&[&["skep"], &daemon[..], arguments].concat(), tokio::io::empty()).await
    }

    /// Runs a command with `input` as its stdin, and returns its exit status and outputs.
    ///
    /// # Errors
    /// The login fails, or `input` cannot be read.
    pub(crate) async fn run(&self, words: &[&str], mut input: impl AsyncRead + Unpin) -> Result<Output> {
        let mut session = self.spawn(words, Stdio::piped()).await?;
        let mut remote_input = session.input.take().context("ssh has no input")?;
        let errors = session.child.stderr.take().context("ssh has no error output")?;
        let sending = async move {
            match tokio::io::copy(&mut input, &mut remote_input).await {
                // The command has ended early, and its exit status says why.
                Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
                copied => copied.map(drop),
            }
        };
        let ((), stdout, stderr) = tokio::try_join!(sending, read_limited(&mut session.output), read_limited(errors))?;
        Ok(Output { status: session.child.wait().await?, stdout, stderr })
    }

    /// Starts a command. Each of `words` reaches it as one argument, whatever characters it contains.
    ///
    /// # Errors
    /// The login fails.
    pub(crate) async fn spawn(&self, words: &[&str], stderr: Stdio) -> Result<SshSession> {
        let line = self.remote_command_line(words)?;
        let (mut command, slot) = self.destination.prepare_session(CONNECT_TIMEOUT).await?;
        command.arg(line).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(stderr);
        let mut child = command.spawn().context(multiplexing::CANNOT_START)?;
        let input = child.stdin.take();
        let output = child.stdout.take().context("ssh has no output")?;
        Ok(SshSession { child, input, output, _slot: slot })
    }

    /// Quotes `words` for the remote shell, which parses whatever `ssh` sends.
    fn remote_command_line(&self, words: &[&str]) -> Result<String> {
        let sudo = if self.uses_sudo { &["sudo", "-n", "env", ROOT_PATH][..] } else { &[] };
        shlex::try_join(sudo.iter().chain(words).copied()).context("an argument cannot be sent over SSH")
    }
}

/// Reads a stream to its end, and returns its first `OUTPUT_BYTES_MAX` bytes.
async fn read_limited(mut stream: impl AsyncRead + Unpin) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    (&mut stream).take(OUTPUT_BYTES_MAX).read_to_end(&mut bytes).await?;
    tokio::io::copy(&mut stream, &mut tokio::io::sink()).await?;
    Ok(bytes)
}

/// The stdin and stdout of a remote command. Dropping the session closes both.
pub(crate) struct SshSession {
    child: Child,
    /// The child's stdin, or `None` after the write side has been shut down.
    input: Option<ChildStdin>,
    output: ChildStdout,
    _slot: Option<SessionSlot>,
}

impl AsyncRead for SshSession {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut task::Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.output).poll_read(context, buffer)
    }
}

impl AsyncWrite for SshSession {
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
    fn an_address_becomes_a_destination() {
        let line = |address: &str| SshAddress::parse(address).unwrap().destination.arguments().join(" ");
        assert_eq!(line("ssh://h1"), "-- h1");
        assert_eq!(line("ssh://me@h1:2222/"), "-l me -p 2222 -- h1");
        assert_eq!(line("ssh://[fe80::1]/a.sock"), "-- fe80::1");
        assert_eq!(line("ssh://ann@corp.example@h1"), "-l ann@corp.example -- h1");
        for bad in ["ssh://", "ssh://me:secret@h1", "ssh://h1?x=y", "ssh://-oProxyCommand=x", "ssh://h1:x"] {
            assert!(SshAddress::parse(bad).is_err(), "{bad}");
        }
        assert!(!format!("{:#}", SshAddress::parse("ssh://me:secret@h1").unwrap_err()).contains("secret"));
    }

    #[test]
    fn the_remote_shell_passes_each_word_on_unchanged() {
        let address = SshAddress::parse("ssh://h1").unwrap();
        let words = ["a b", "$HOME", "it's", "`id`;*", "", "x\ny"];
        let line = address.remote_command_line(&[&["printf", "%s|"], &words[..]].concat()).unwrap();
        let printed = std::process::Command::new("sh").args(["-c", &line]).output().unwrap().stdout;
        assert_eq!(String::from_utf8(printed).unwrap(), words.join("|") + "|");
        assert!(address.with_sudo(true).remote_command_line(&["skep"]).unwrap().starts_with("sudo -n env "));
    }
}
