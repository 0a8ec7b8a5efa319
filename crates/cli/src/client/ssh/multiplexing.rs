//! Makes all SSH sessions of this process to one server share a login, through an OpenSSH control master.
//!
//! If the user's configuration provides a master, it is used. Otherwise this process starts its own, together with a
//! small shell that ends the master and removes its socket when this process exits, even by SIGKILL.

use anyhow::{Context, Result, ensure};
use futures_util::future::select_all;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::process::{Child, Command};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

pub(super) const CANNOT_START: &str = "cannot start ssh, which ssh:// addresses need";
/// Concurrent sessions per login. sshd allows ten by default, and still counts those that are closing.
const SESSIONS_PER_LOGIN_MAX: usize = 7;
/// How long a session waits for another to end before it makes a further login. Only streams last longer.
const SLOT_TIMEOUT: Duration = Duration::from_secs(2);
/// Longest temporary directory that leaves room for a control socket within the 104 bytes of a socket's path on macOS.
const TEMPORARY_PATH_BYTES_MAX: usize = 60;
/// With three unanswered messages allowed, a command notices within 20 s that its server has died.
const KEEPALIVE_OPTION: &str = "ServerAliveInterval=5";
/// The exit code with which `ssh` reports its own failure.
const SSH_FAILURE: i32 = 255;
/// Waits for the end of its input. `$1` is the control socket as `ssh` spells it, and `$2` its directory.
const CLEANUP_SCRIPT: &str = r#"read -r _; ssh -F /dev/null -S "$1" -O exit master; rm -rf "$2""#;

/// The login state for each server that this process has used.
static LOGINS: Mutex<BTreeMap<Destination, Arc<tokio::sync::Mutex<Option<Login>>>>> = Mutex::new(BTreeMap::new());

/// Counts a session against the limit of its login, until it is dropped.
pub(super) type SessionSlot = OwnedSemaphorePermit;

/// A server and the user to log in as. An empty user and no port leave the choice to the SSH configuration.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Destination {
    pub(super) user: String,
    pub(super) host: String,
    pub(super) port: Option<u16>,
}

struct Login {
    config: UserConfig,
    masters: Masters,
}

enum Masters {
    /// The user's configuration decides how sessions connect.
    Configured,
    Own(Vec<ControlMaster>),
}

impl Destination {
    /// Logs in if necessary, and returns an `ssh` command that lacks only the remote command line.
    ///
    /// # Errors
    /// `ssh` cannot be started, or the login fails.
    pub(super) async fn prepare_session(&self, connect_timeout: Duration) -> Result<(Command, Option<SessionSlot>)> {
        let shared = LOGINS.lock().unwrap_or_else(PoisonError::into_inner).entry(self.clone()).or_default().clone();
        let mut state = shared.lock().await;
        let login = match &mut *state {
            Some(login) => login,
            empty => empty.insert(self.choose_login(connect_timeout).await?),
        };
        let mut command = login.config.ssh_command(connect_timeout);
        let Masters::Own(masters) = &mut login.masters else {
            command.args(self.arguments());
            return Ok((command, None));
        };
        masters.retain(|master| master.socket.exists());
        let (master, slot) = loop {
            if let Some((index, slot)) = wait_for_slot(masters).await {
                break (&masters[index], slot);
            }
            masters.push(ControlMaster::start(self, login.config.ssh_command(connect_timeout)).await?);
        };
        // Outside the terminal's process group, the session survives a Control-C that the command handles itself. It
        // cannot prompt there, which `ssh` would try if the master has just ended.
        command.process_group(0).args(["-o", "BatchMode=yes", "-o", "ControlMaster=no"]);
        command.args(["-o", "ClearAllForwardings=yes", "-S", &master.control_path]).args(self.arguments());
        Ok((command, Some(slot)))
    }

    pub(super) fn arguments(&self) -> Vec<String> {
        let mut arguments = Vec::new();
        if !self.user.is_empty() {
            arguments.extend(["-l".to_owned(), self.user.clone()]);
        }
        if let Some(port) = self.port {
            arguments.extend(["-p".to_owned(), port.to_string()]);
        }
        arguments.extend(["--".to_owned(), self.host.clone()]);
        arguments
    }

    async fn choose_login(&self, connect_timeout: Duration) -> Result<Login> {
        let query = async |options: &[&str]| {
            let mut command = Command::new("ssh");
            command.args(options).args(self.arguments()).stdin(Stdio::null()).kill_on_drop(true);
            command.output().await.context(CANNOT_START)
        };
        let printed = query(&["-G"]).await?;
        let config = UserConfig::parse(&String::from_utf8_lossy(&printed.stdout));
        // An `ssh` without `-G` is not OpenSSH, or has an invalid configuration that it reports for the session.
        if !printed.status.success() || (config.has_control_path && query(&["-O", "check"]).await?.status.success()) {
            return Ok(Login { config, masters: Masters::Configured });
        }
        if !config.starts_persistent_master {
            return Ok(Login { config, masters: Masters::Own(Vec::new()) });
        }
        // Starts the user's master now, so that concurrent sessions do not each log in.
        let mut command = config.ssh_command(connect_timeout);
        command.args(self.arguments()).arg("true").stdin(Stdio::null()).stdout(Stdio::null());
        ensure!(command.status().await.context(CANNOT_START)?.code() != Some(SSH_FAILURE), self.login_failure());
        Ok(Login { config, masters: Masters::Configured })
    }

    /// Returns the addresses of the host that the user's configuration selects, or none if they cannot be found.
    pub(super) async fn resolve(&self) -> Vec<IpAddr> {
        let printed = Command::new("ssh").arg("-G").args(self.arguments()).stdin(Stdio::null()).output().await;
        let config = printed.map(|printed| String::from_utf8_lossy(&printed.stdout).into_owned()).unwrap_or_default();
        let host = config.lines().find_map(|line| line.strip_prefix("hostname ")).unwrap_or(&self.host);
        tokio::net::lookup_host((host, 0)).await.into_iter().flatten().map(|found| found.ip()).collect()
    }

    fn login_failure(&self) -> String {
        format!("ssh ended without logging in to {}", self.host)
    }
}

/// Returns the index of a master with room for another session, or `None` if none has any within `SLOT_TIMEOUT`.
async fn wait_for_slot(masters: &[ControlMaster]) -> Option<(usize, SessionSlot)> {
    if masters.is_empty() {
        return None;
    }
    let slots: Vec<_> = masters.iter().map(|master| Box::pin(master.slots.clone().acquire_owned())).collect();
    let (slot, index, _) = tokio::time::timeout(SLOT_TIMEOUT, select_all(slots)).await.ok()?;
    Some((index, slot.ok()?))
}

/// What the user's SSH configuration says for one server.
#[derive(Debug, PartialEq, Eq)]
struct UserConfig {
    has_control_path: bool,
    /// Whether the first session leaves a master running for the later ones.
    starts_persistent_master: bool,
    has_connect_timeout: bool,
    has_keepalive: bool,
}

impl UserConfig {
    /// Parses the output of `ssh -G`.
    fn parse(printed: &str) -> Self {
        let value = |key: &str| printed.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' '));
        let is_set = |key: &str| value(key).is_some_and(|value| !matches!(value, "none" | "no" | "0"));
        let has_control_path = is_set("controlpath");
        let is_automatic = matches!(value("controlmaster"), Some("auto" | "autoask"));
        Self {
            has_control_path,
            starts_persistent_master: has_control_path && is_automatic && is_set("controlpersist"),
            has_connect_timeout: is_set("connecttimeout"),
            has_keepalive: is_set("serveraliveinterval"),
        }
    }

    /// Returns `ssh` with those of skep's defaults that the configuration does not set.
    fn ssh_command(&self, connect_timeout: Duration) -> Command {
        let mut command = Command::new("ssh");
        command.arg("-T").kill_on_drop(true);
        if !self.has_connect_timeout {
            command.args(["-o", &format!("ConnectTimeout={}", connect_timeout.as_secs())]);
        }
        if !self.has_keepalive {
            command.args(["-o", KEEPALIVE_OPTION]);
        }
        command
    }
}

/// An `ssh` in the background that holds one login. It ends when this value is dropped or the process exits.
struct ControlMaster {
    socket: PathBuf,
    /// The socket's path with `%` escaped, because `ssh` expands tokens in it.
    control_path: String,
    slots: Arc<Semaphore>,
    /// The shell that runs `CLEANUP_SCRIPT`. Only this process holds the other end of its input.
    _cleanup: Child,
}

impl ControlMaster {
    async fn start(destination: &Destination, mut ssh: Command) -> Result<Self> {
        let directory = create_socket_directory().context("cannot create a directory for the SSH control socket")?;
        let socket = directory.path().join("s");
        let control_path = socket.to_string_lossy().replace('%', "%%");
        let mut cleanup = Command::new("sh");
        cleanup.args(["-c", CLEANUP_SCRIPT, "sh", &control_path]).arg(directory.path()).process_group(0);
        cleanup.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        let cleanup = cleanup.spawn().context("cannot start sh")?;
        // The shell removes the directory from here on.
        let _ = directory.keep();
        // With `-f`, `ssh` prompts in the foreground, and returns once its socket accepts sessions. `-N` runs no
        // command, so a key that is restricted to `skep system dial-stdio` works too.
        ssh.args(["-f", "-N", "-o", "ControlMaster=yes", "-o", "ControlPersist=no", "-o", "ClearAllForwardings=yes"]);
        ssh.args(["-S", &control_path]).args(destination.arguments()).stdin(Stdio::null()).stdout(Stdio::null());
        ensure!(ssh.status().await.context(CANNOT_START)?.success(), destination.login_failure());
        Ok(Self { socket, control_path, slots: Arc::new(Semaphore::new(SESSIONS_PER_LOGIN_MAX)), _cleanup: cleanup })
    }
}

/// Creates a directory that only this user can enter, because the socket in it gives access to the server.
fn create_socket_directory() -> std::io::Result<tempfile::TempDir> {
    let mut builder = tempfile::Builder::new();
    builder.prefix("skep-ssh-").permissions(std::fs::Permissions::from_mode(0o700));
    let preferred = Some(std::env::temp_dir()).filter(|path| path.as_os_str().len() <= TEMPORARY_PATH_BYTES_MAX);
    preferred.and_then(|path| builder.tempdir_in(path).ok()).map_or_else(|| builder.tempdir_in("/tmp"), Ok)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_master_that_outlives_its_session_replaces_ours() {
        let persists = |printed: &str| UserConfig::parse(printed).starts_persistent_master;
        assert!(persists("controlmaster auto\ncontrolpath /x\ncontrolpersist 600\n"));
        assert!(!persists("controlmaster auto\ncontrolpath /x\ncontrolpersist no\n"));
        assert!(!persists("controlmaster false\ncontrolpath /x\ncontrolpersist yes\n"));
        assert!(!persists("controlmaster auto\ncontrolpersist yes\n"));
    }

    #[test]
    fn the_users_timeouts_are_not_overridden() {
        let arguments = |printed: &str| {
            let command = UserConfig::parse(printed).ssh_command(Duration::from_secs(3));
            command.as_std().get_args().map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ")
        };
        let defaults = "-T -o ConnectTimeout=3 -o ServerAliveInterval=5";
        assert_eq!(arguments("connecttimeout none\nserveraliveinterval 0\n"), defaults);
        assert_eq!(arguments("connecttimeout 60\nserveraliveinterval 30\n"), "-T");
    }
}
