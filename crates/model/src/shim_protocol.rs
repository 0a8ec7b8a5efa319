//! The contract between the engine and a container's shim.
//!
//! A shim owns what must not outlive the container: it lives in a mount and a
//! network namespace of its own, in which it mounts the root filesystem, so that the
//! kernel itself undoes both when the last process of the container is gone, whatever
//! was killed in which order. It owns, too, what must outlive the engine: the
//! process's output, its log and its exit code.
//!
//! # Start
//! The engine writes [`ShimConfig`] and an OCI bundle into a run directory, and starts
//! `skep shim <run directory>` with one end of a socket pair as its standard input (a
//! descriptor that can be passed without a fork hook in the parent), and the monitor's
//! program as its standard output. The shim makes a session of its own. Over the socket pair, one JSON value a line:
//!
//! 1. shim: [`ShimToEngineStartupMessage::Ready`] with its pid, once the namespaces exist, the root is
//!    mounted and `shim.sock` listens. Nothing of the container runs yet.
//! 2. The engine attaches the network to `/proc/<pid>/ns/net`, and connects the waiting
//!    clients to `shim.sock`; then it writes [`EngineToShimStartupMessage::Go`].
//! 3. shim: [`ShimToEngineStartupMessage::Started`], or [`ShimToEngineStartupMessage::Failed`] and it exits.
//!
//! If the channel closes before `Go`, the shim exits and leaves nothing. After
//! `Started` the channel is closed; the engine may come and go. The shim of a
//! container then executes the monitor, which keeps its pid, arguments and connections.
//!
//! # Files in the run directory
//! Written to a temporary name, then renamed:
//!
//! | file | written by | meaning |
//! |---|---|---|
//! | `shim.json` | engine | [`ShimConfig`] |
//! | `config.json` | engine | OCI runtime spec without capabilities and seccomp, which are in `shim.json`; the run directory is the bundle, its `rootfs/` the root |
//! | `files/env.json` | engine | if the environment holds secrets: see [`SECRET_ENV`] |
//! | `process.json` | engine | for an exec: the OCI process |
//! | `shim.sock` | shim | stream socket, see [`ShimRequest`] |
//! | `started.json` | shim | [`ProcessStartRecord`], before it reports it |
//! | `exit.json` | shim | [`ExitRecord`], after the log is complete |
//!
//! # Socket
//! Each connection to `shim.sock` sends one JSON [`ShimRequest`] and a newline; the
//! shim answers one JSON [`ShimReply`] and a newline. After the `Ok` to an `Attach` the
//! connection is a stream: towards the shim raw stdin bytes (half-close is end of
//! input); towards the client frames of an 8-byte header (stream number 1 or 2, three
//! zero bytes, big-endian length) and the bytes, ended by closing. A slow client never
//! blocks the container: its buffer is bounded and it is dropped when that is full.

use crate::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

/// Maps entries of a container's environment to those that its processes get instead. Unlike the rest of the run
/// directory, this file is always in memory that is never swapped.
pub const SECRET_ENV: &str = "files/env.json";

/// The process that the shim should start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ShimProcessKind {
    /// The container's main process, described by `config.json` in the container's run directory.
    Init,
    /// An additional process in a running container (`exec`). It is described by `process.json` in the exec's run
    /// directory, `<container>/exec/<id>`.
    Exec { container_root: PathBuf },
}

/// Everything a shim needs to know.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShimConfig {
    /// Container id (64 hex digits).
    pub container_id: String,
    pub target: ShimProcessKind,
    /// Where libcontainer keeps its own state.
    pub runtime_root: PathBuf,
    pub terminal: bool,
    /// The terminal's height and width, or (0, 0) if unknown.
    pub console_size: (u16, u16),
    pub open_stdin: bool,
    /// Close the process's stdin when the first attached client leaves.
    pub stdin_once: bool,
    /// Settings of the json-file log. `None` if no log is written, as for an exec or the log driver `none`.
    pub log: Option<ShimLogConfig>,
    /// Root filesystem to mount on `rootfs/`; `None` for an exec.
    pub rootfs: Option<OverlayMount>,
    /// Images that the container mounts in addition to its root filesystem.
    #[serde(default)]
    pub images: Vec<ImageMount>,
    /// Volume subpaths that the container mounts.
    #[serde(default)]
    pub subpaths: Vec<SubpathMount>,
    /// The main processes of the other containers whose namespaces this container joins through `/proc/<pid>/ns`. If
    /// one of them has exited, this container fails to start, because the PID could now belong to a host process.
    #[serde(default)]
    pub joined: Vec<ProcessStartRecord>,
    /// User namespace settings. `None` uses the host's user namespace.
    #[serde(default)]
    pub users: Option<UserNamespaceConfig>,
    /// Whether to create a network namespace. Otherwise the one named in the OCI spec, or the host's, is used.
    pub new_network_namespace: bool,
    /// Whether PID 1 is a minimal init, which runs the container's process as its child, forwards signals and reaps
    /// zombies.
    #[serde(default)]
    pub init: bool,
    /// Whether the container shares a PID namespace. If so, the processes left in its cgroup are killed when its main
    /// process exits.
    #[serde(default)]
    pub shared_process_namespace: bool,
    /// Host directories that are bind-mounted with shared propagation. Mounts that the container makes below them
    /// appear on the host, provided that the directory is on a shared mount there.
    #[serde(default)]
    pub shared_mounts: Vec<PathBuf>,
    /// `net.*` sysctls for the new network namespace, applied once it is connected to its networks.
    #[serde(default)]
    pub network_sysctls: BTreeMap<String, String>,
    /// The process's capabilities, as `CAP_...` names. The process can never gain any other capability.
    pub capabilities: BTreeSet<String>,
    /// The process's seccomp profile. `None` allows all system calls.
    pub seccomp: Option<SeccompProfile>,
    /// Name of the process's AppArmor profile, which must already be loaded.
    #[serde(default)]
    pub apparmor_profile: Option<String>,
}

/// The range of host ids that a container's users are mapped to. Container root maps to `first`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserNamespaceIdRange {
    pub first: u32,
    pub count: u32,
}

impl UserNamespaceIdRange {
    /// Maps a container UID or GID to the host id.
    pub fn to_host_id(self, id: u32) -> u32 {
        self.first.saturating_add(id)
    }

    /// Maps a host UID or GID to the container id. Unmapped ids become 65534 (`nobody`), as in the kernel.
    pub fn to_container_id(self, id: u32) -> u32 {
        const NOBODY: u32 = 65_534;
        id.checked_sub(self.first).filter(|id| *id < self.count).unwrap_or(NOBODY)
    }
}

/// User namespace settings of a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserNamespaceConfig {
    pub range: UserNamespaceIdRange,
    /// The user namespace to join, if this container shares other namespaces with another container.
    pub namespace: Option<PathBuf>,
    /// Directory under which the shim mounts the container's files so that the user namespace's remapped users can
    /// access them. The shim uses it for nothing else.
    pub place: PathBuf,
    /// The directory for files that belong to the container's remapped users. A mount whose source is outside it is
    /// treated as belonging to the host's users.
    pub own_files: PathBuf,
}

impl ShimConfig {
    /// Maps a container user id to the host id.
    pub fn container_uid_to_host(&self, user: u32) -> u32 {
        self.users.as_ref().map_or(user, |users| users.range.to_host_id(user))
    }
}

/// The files of a seccomp profile. They are stored in the engine's runtime directory (`--exec-root`), are named by
/// their content, and are shared by all containers with that profile.
///
/// Compiling a profile takes longer than the rest of a container start, so the first shim that needs it caches the
/// compiled filter. The files do not survive a reboot, which matters because the filter depends on the system calls
/// that the kernel knows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeccompProfile {
    /// OCI `linux.seccomp` as JSON.
    pub source: PathBuf,
    /// Path of the cached compiled filter, which may not exist yet.
    pub compiled: PathBuf,
}

/// An overlayfs mount.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OverlayMount {
    /// Lower directories, topmost first.
    pub lower: Vec<PathBuf>,
    pub upper: PathBuf,
    pub work: PathBuf,
}

/// A read-only overlay of an image's layers, mounted inside the run directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageMount {
    /// Lower directories, topmost first. Overlayfs needs at least two when there is no upper directory.
    pub lower: Vec<PathBuf>,
    pub target: PathBuf,
}

/// A mount of a directory or file inside a volume, rather than of the whole volume. The shim opens that subpath and
/// mounts the resulting file descriptor at `target`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SubpathMount {
    /// The volume's directory.
    pub root: PathBuf,
    pub subpath: PathBuf,
    /// Where the shim mounts the subpath, inside its own state directory. The OCI spec names this path as the source of
    /// the container's mount.
    pub target: PathBuf,
}

/// Whether overlayfs in this kernel release (`uname -r`) supports adding layers with `lowerdir+`. Probing the kernel
/// instead would write an error to the kernel log each time.
#[must_use]
pub fn supports_lowerdir_append(release: &str) -> bool {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(|text| text.parse::<u32>().unwrap_or(0));
    (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0)) >= (6, 5)
}

/// A message that the shim sends to the engine while starting a process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum ShimToEngineStartupMessage {
    Ready { pid: u32 },
    Started(ProcessStartRecord),
    Failed(ExitRecord),
}

/// A message that the engine sends to the shim while starting a process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum EngineToShimStartupMessage {
    Go,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShimLogConfig {
    pub path: PathBuf,
    /// Size at which the log is rotated; 0 disables rotation.
    pub max_size_bytes: u64,
    pub max_files: u32,
    /// Labels and environment variables included in each log line.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub details: BTreeMap<String, String>,
    /// A log service to which each line is also forwarded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forward: Option<LogForwardTarget>,
}

/// A log service to forward to, and the container metadata sent with each line.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogForwardTarget {
    Syslog {
        to: LogServerAddress,
        format: SyslogFormat,
        /// Syslog facility, from 0 (kern) to 23 (local7).
        facility: u8,
        /// Name of this host.
        hostname: String,
        tag: String,
    },
    /// Journald's native protocol. The fields are sent with each line.
    Journal { socket: PathBuf, fields: BTreeMap<String, String> },
}

/// Destination of log datagrams.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogServerAddress {
    Unix(PathBuf),
    /// A UDP address in the host's network namespace, even if the container has its own.
    Udp(std::net::SocketAddr),
}

/// Format of the syslog header.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SyslogFormat {
    /// RFC 3164 without a host name, as `/dev/log` expects it.
    Local,
    Rfc3164,
    Rfc5424,
}

/// Record of a successfully started process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessStartRecord {
    pub shim_pid: u32,
    /// Start time of the shim from /proc/PID/stat, used to detect PID reuse.
    pub shim_start_ticks: u64,
    pub pid: u32,
    pub pid_start_ticks: u64,
    pub at: Timestamp,
}

/// Record of a process that exited or failed to start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExitRecord {
    /// The process's exit code. It is 128 plus the signal number if the process was killed, and 126 or 127 if it could
    /// not be started.
    pub exit_code: i32,
    pub at: Timestamp,
    pub oom_killed: bool,
    /// Why the process failed to start; otherwise empty.
    pub error: String,
    /// Whether the process started at all.
    pub started: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum ShimRequest {
    /// Stream output (and input) over this connection from now on.
    Attach { stdin: bool, stdout: bool, stderr: bool },
    /// New terminal size.
    Resize { height: u16, width: u16 },
    /// Send a signal to the process (only it, not its children).
    Signal { number: i32 },
    /// Reply with the exit record once the process has exited.
    Wait,
    /// Close the process's stdin.
    CloseStdin,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum ShimReply {
    Ok,
    Exited(ExitRecord),
    Error { message: String },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn layers_go_one_by_one_from_6_5_on() {
        let check = |release: &str, expect: bool| assert_eq!(supports_lowerdir_append(release), expect, "{release}");
        check("6.1.0-56-cloud-amd64", false);
        check("6.5.0-rc1", true);
        check("6.18.3", true);
        check("7.0", true);
        check("5.15", false);
        check("", false);
    }
}
