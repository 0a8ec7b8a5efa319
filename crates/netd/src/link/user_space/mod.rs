//! WireGuard for kernels that lack it: a process between a TUN device and a UDP socket. It outlives netd.

mod backlog;
mod process;
mod sessions;

pub use process::run_process;

use crate::wireguard::{DeviceChange, DeviceState};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use skep_framing::blocking::{read_frame, write_frame};
use skep_proto::codec;
use std::io::{self, BufRead, BufReader};
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

/// The first argument of the process.
pub const ROLE: &str = "wireguard";
/// The first line of the process's standard error, unless it fails to start.
const READY: &str = "ready";
const MESSAGE_BYTES_MAX: u64 = 4 << 20;
/// A process that does not respond for this long is replaced.
const TIMEOUT: Duration = Duration::from_secs(3);
const OWN_PROGRAM: &str = "/proc/self/exe";

/// netd's connection to the process.
pub(super) struct ProcessClient {
    stream: UnixStream,
    pid: Pid,
    pidfd: OwnedFd,
}

impl ProcessClient {
    pub(super) fn adopt_or_start(socket: &Path) -> io::Result<Self> {
        match Self::connect(socket) {
            Ok(running) if running.is_of_this_version() => return Ok(running),
            Ok(previous) => previous.kill()?,
            Err(_not_running) => {}
        }
        start(socket)?;
        Self::connect(socket)
    }

    fn connect(socket: &Path) -> io::Result<Self> {
        let stream = UnixStream::connect(socket)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        let pid = rustix::net::sockopt::socket_peercred(&stream)?.pid;
        Ok(Self { stream, pid, pidfd: pidfd_open(pid, PidfdFlags::empty())? })
    }

    fn is_of_this_version(&self) -> bool {
        let file = |path: &str| std::fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
        file(&format!("/proc/{}/exe", self.pid.as_raw_nonzero())).is_none_or(|its| Some(its) == file(OWN_PROGRAM))
    }

    /// Applies `changes`, and returns the state after them.
    pub(super) fn call(&mut self, changes: &[DeviceChange]) -> io::Result<DeviceState> {
        let sent = write_frame(&mut self.stream, &codec::encode(&changes));
        match sent.and_then(|()| read_frame(&mut self.stream, MESSAGE_BYTES_MAX)) {
            Ok(response) => codec::decode(&response).map_err(io::Error::other),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                self.kill()?;
                Err(io::Error::other("its process hung"))
            }
            Err(error) => Err(io::Error::other(format!("its process has ended: {error}"))),
        }
    }

    /// Returns once the process has released its port and its device.
    fn kill(&self) -> io::Result<()> {
        use rustix::event::{PollFd, PollFlags, poll};
        pidfd_send_signal(&self.pidfd, Signal::KILL)?;
        poll(&mut [PollFd::new(&self.pidfd, PollFlags::IN)], TIMEOUT.try_into().ok().as_ref())?;
        Ok(())
    }
}

fn start(socket: &Path) -> io::Result<()> {
    let mut command = Command::new(OWN_PROGRAM);
    command.arg0("skep").arg(ROLE).arg(socket).env_clear().process_group(0);
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
    let mut lines = BufReader::new(child.stderr.take().expect("it is piped")).lines().map_while(Result::ok);
    let first = lines.next().unwrap_or_else(|| "its process ended at once".to_owned());
    std::thread::Builder::new().name("link-log".into()).spawn(move || {
        lines.for_each(|line| tracing::warn!(line, "the WireGuard process failed"));
        let status = child.wait();
        tracing::debug!(?status, "the WireGuard process has ended");
    })?;
    if first == READY { Ok(()) } else { Err(io::Error::other(first.trim_start_matches("skep: "))) }
}
