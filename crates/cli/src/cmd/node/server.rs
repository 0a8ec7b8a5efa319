//! A server that `node add` and `node upgrade` administer over SSH.

use crate::client::Endpoint;
use crate::client::ssh::{ROOT_PATH, SshAddress};
use crate::context::SwarmServer;
use crate::{Client, CommandError};
use anyhow::{Context, Result, bail, ensure};
use skep_api_types::system::Info;
use std::net::IpAddr;
use std::process::Output;
use std::time::Duration;
use tokio::io::AsyncRead;

/// Timeout for a remote command that receives no file, and for a request to the daemon.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);
/// Prints what [`HostFacts`] holds. It needs no privileges.
const FACTS_SCRIPT: &str = r#"echo "uid=$(id -u)"; echo "system=$(uname -s)"; echo "architecture=$(uname -m)"
echo "identity=$(uname -n) $(cat /proc/sys/kernel/random/boot_id 2>/dev/null)"
echo "addresses=$(hostname -I 2>/dev/null)"
echo "connection=$SSH_CONNECTION"; test -d /run/systemd/system && echo systemd=yes
echo "libc=$(getconf GNU_LIBC_VERSION 2>/dev/null)"; command -v skep >/dev/null && echo skep=yes
command -v tar >/dev/null && command -v gzip >/dev/null && echo tar=yes
echo "package=$(dpkg-query --show --showformat='${db:Status-Status}' skep 2>/dev/null)""#;
/// Succeeds if the daemon responds.
const DAEMON_CHECK: [&str; 4] = ["skep", "--context", "default", "version"];

/// A server on which this process is logged in and can act as root.
pub(super) struct Server {
    /// The address as contexts store it, such as `ssh://root@one`.
    pub(super) host: String,
    pub(super) facts: HostFacts,
    pub(super) ssh: SshAddress,
    /// A client for this server's own daemon.
    pub(super) client: Client,
}

#[derive(Debug, Default)]
pub(super) struct HostFacts {
    pub(super) is_root: bool,
    /// The host name and the boot ID, which are the same under every address of a server.
    pub(super) identity: String,
    /// As `uname -m` prints it, which is also how release archives are named.
    pub(super) architecture: String,
    /// The server's own address on which the SSH connection arrived.
    pub(super) ssh_address: Option<IpAddr>,
    /// The addresses of its interfaces, if it tells them.
    pub(super) addresses: Vec<IpAddr>,
    pub(super) has_systemd: bool,
    /// Whether it has both `tar` and `gzip`.
    pub(super) has_tar: bool,
    /// The major and minor version, if the server tells it.
    pub(super) glibc: Option<(u32, u32)>,
    pub(super) has_skep: bool,
    /// Whether skep is installed as a Debian package.
    pub(super) has_package: bool,
}

/// Converts `[USER@]HOST[:PORT]` arguments to `ssh://` addresses, without duplicates.
///
/// # Errors
/// An argument is not an SSH destination.
pub(super) fn parse_hosts(typed: &[String]) -> Result<Vec<String>> {
    let mut hosts = Vec::new();
    for text in typed {
        let destination = text.strip_prefix("ssh://").unwrap_or(text).trim_end_matches('/');
        let host = format!("ssh://{destination}");
        // The text is not repeated if it could hold a password.
        let shown = text.rsplit('@').next().unwrap_or_default();
        ensure!(
            !destination.contains('/') && SshAddress::parse(&host).is_ok(),
            "invalid server \"{shown}\": use [USER@]HOST[:PORT], with an IPv6 address in brackets"
        );
        if !hosts.contains(&host) {
            hosts.push(host);
        }
    }
    Ok(hosts)
}

impl Server {
    /// Logs in to the `ssh://` address `host`.
    ///
    /// # Errors
    /// The login fails, the server does not run Linux, or the user cannot become root.
    pub(super) async fn log_in(host: &str) -> Result<Self> {
        let name = host.trim_start_matches("ssh://");
        let ssh = SshAddress::parse(host)?;
        let printed = ssh.run(&["sh", "-c", FACTS_SCRIPT], tokio::io::empty()).await.and_then(stdout_of_success);
        let printed = printed.with_context(|| format!("{name}: cannot run commands; check that 'ssh' reaches it"))?;
        let facts = HostFacts::parse(&printed).with_context(|| name.to_owned())?;
        let uses_sudo = !facts.is_root;
        let client = Client::for_endpoint(Endpoint::parse(host, None)?.with_sudo(uses_sudo));
        let server = Self { host: host.to_owned(), facts, ssh: ssh.with_sudo(uses_sudo), client };
        if uses_sudo {
            server.run(&["true"]).await.with_context(|| {
                format!("{server}: the user is not root; log in as root, or allow it sudo without a password")
            })?;
        }
        Ok(server)
    }

    /// Returns the address by which SSH reaches the server, if that belongs to a NAT in front of it.
    pub(super) async fn translated_address(&self) -> Option<IpAddr> {
        let is_own =
            |address: &IpAddr| self.facts.addresses.iter().chain(&self.facts.ssh_address).any(|own| own == address);
        self.ssh
            .resolve()
            .await
            .into_iter()
            .find(|address| address.is_ipv4() && !address.is_loopback() && !is_own(address))
    }

    /// Runs a command as root and returns its output.
    ///
    /// # Errors
    /// The command fails or takes too long. The error has its messages.
    pub(super) async fn run(&self, words: &[&str]) -> Result<String> {
        stdout_of_success(self.output(words).await?)
    }

    /// Runs a command as root, whatever its exit status.
    ///
    /// # Errors
    /// The command cannot be started or takes too long.
    pub(super) async fn output(&self, words: &[&str]) -> Result<Output> {
        let running = tokio::time::timeout(COMMAND_TIMEOUT, self.output_with_input(words, tokio::io::empty())).await;
        running.ok().with_context(|| format!("the command did not end within {} s", COMMAND_TIMEOUT.as_secs()))?
    }

    /// Runs a command as root with `input` as its stdin, for as long as the transfer takes.
    ///
    /// # Errors
    /// The command fails.
    pub(super) async fn run_with_input(&self, words: &[&str], input: impl AsyncRead + Unpin) -> Result<String> {
        stdout_of_success(self.output_with_input(words, input).await?)
    }

    async fn output_with_input(&self, words: &[&str], input: impl AsyncRead + Unpin) -> Result<Output> {
        self.ssh.run(&[&["env", ROOT_PATH], words].concat(), input).await
    }

    /// Returns the daemon's `/info`, or `None` if skep is not installed or its daemon does not run.
    ///
    /// # Errors
    /// The connection to the server is lost.
    pub(super) async fn daemon_info(&self) -> Result<Option<Box<Info>>> {
        if !self.output(&DAEMON_CHECK).await.with_context(|| self.to_string())?.status.success() {
            return Ok(None);
        }
        self.info().await.map(Some)
    }

    /// Returns the daemon's `/info`.
    ///
    /// # Errors
    /// The daemon does not respond.
    pub(super) async fn info(&self) -> Result<Box<Info>> {
        let responded = tokio::time::timeout(COMMAND_TIMEOUT, self.client.fetch_system_info()).await;
        let info = responded.ok().with_context(|| format!("{self}: the daemon does not respond"))?;
        info.map_err(CommandError::into_anyhow).with_context(|| self.to_string())
    }

    /// Returns this server as a context lists it.
    pub(super) fn to_context_entry(&self, node_id: &str) -> SwarmServer {
        SwarmServer { host: self.host.clone(), node_id: node_id.to_owned(), manager: false, sudo: !self.facts.is_root }
    }
}

impl std::fmt::Display for Server {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(self.host.trim_start_matches("ssh://"))
    }
}

impl HostFacts {
    /// Parses the output of `FACTS_SCRIPT`.
    fn parse(printed: &str) -> Result<Self> {
        // The first line must be the script's, because any other output would also corrupt the API's responses.
        ensure!(
            printed.starts_with("uid="),
            "the login prints \"{}\"; keep its shell silent in sessions without a terminal",
            printed.lines().next().unwrap_or_default().escape_debug()
        );
        let value =
            |key: &str| printed.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('=')).unwrap_or_default();
        ensure!(value("system") == "Linux", "a node needs Linux, and this server runs {}", value("system"));
        Ok(Self {
            is_root: value("uid") == "0",
            identity: value("identity").to_owned(),
            architecture: value("architecture").to_owned(),
            ssh_address: value("connection").split(' ').nth(2).and_then(|address| address.parse().ok()),
            addresses: value("addresses").split(' ').flat_map(str::parse).collect(),
            has_systemd: value("systemd") == "yes",
            has_tar: value("tar") == "yes",
            glibc: parse_glibc_version(value("libc")),
            has_skep: value("skep") == "yes",
            has_package: !matches!(value("package"), "" | "not-installed" | "config-files"),
        })
    }
}

fn parse_glibc_version(text: &str) -> Option<(u32, u32)> {
    let mut numbers = text.strip_prefix("glibc ")?.split('.');
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

fn stdout_of_success(output: Output) -> Result<String> {
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    // A cloud image refuses root with a line on stdout, which names the user to log in as.
    let streams = [&output.stderr, &output.stdout].map(|bytes| String::from_utf8_lossy(bytes).trim().to_owned());
    match streams.join("\n").trim() {
        "" => bail!("the command ended with {}", output.status),
        messages => bail!("{messages}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_written_as_for_ssh() {
        let parse = |typed: &[&str]| parse_hosts(&typed.iter().map(|&text| text.to_owned()).collect::<Vec<_>>());
        let hosts = parse(&["root@one", "two:2222", "ssh://root@one/", "me@[fd00::1]"]).unwrap();
        assert_eq!(hosts, ["ssh://root@one", "ssh://two:2222", "ssh://me@[fd00::1]"]);
        for bad in ["", "-oProxyCommand=x", "tcp://one", "one/path", "one two", "me:secret@one"] {
            assert!(!parse(&[bad]).unwrap_err().to_string().contains("secret"), "{bad}");
        }
    }

    #[test]
    fn the_facts_script_describes_this_machine() {
        let mut shell = std::process::Command::new("sh");
        shell.args(["-c", FACTS_SCRIPT]).env("SSH_CONNECTION", "127.0.0.2 50000 127.0.0.3 22");
        let facts = HostFacts::parse(&stdout_of_success(shell.output().unwrap()).unwrap()).unwrap();
        assert_eq!(facts.architecture, std::env::consts::ARCH);
        assert_eq!(facts.ssh_address, "127.0.0.3".parse().ok());
    }

    #[test]
    fn other_systems_and_talkative_shells_are_refused() {
        assert!(HostFacts::parse("uid=0\nsystem=Darwin\n").unwrap_err().to_string().contains("Darwin"));
        assert!(HostFacts::parse("Welcome\nuid=0\nsystem=Linux\n").unwrap_err().to_string().contains("Welcome"));
    }

    #[test]
    fn a_refusal_on_stdout_is_shown() {
        let output = std::process::Command::new("sh").args(["-c", "echo Please login as ubuntu; exit 142"]).output();
        assert_eq!(stdout_of_success(output.unwrap()).unwrap_err().to_string(), "Please login as ubuntu");
    }

    #[test]
    fn the_version_of_glibc_is_read() {
        assert_eq!(
            ["glibc 2.31", "glibc 2.40.9000", ""].map(parse_glibc_version),
            [Some((2, 31)), Some((2, 40)), None]
        );
    }
}
