//! The shim's event loop. Relays process output to the log and to clients and client input to the process, serves
//! requests, and detects the process's exit.

use crate::client_connection::{ClientConnection, ClientProtocolPhase};
use crate::error::ShimError;
use crate::inherited_fd::InheritedFd;
use crate::json_file_log::LogFile;
use crate::stdio::{OutputStream, ShimStdioFds};
use crate::syscalls;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};
use skep_model::Timestamp;
use skep_model::shim_protocol::{ExitRecord, ShimReply, ShimRequest};
use skep_os::now;
use std::collections::VecDeque;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::net::UnixListener;
use std::time::{Duration, Instant};

/// Maximum number of clients attached at the same time.
const STREAMS_MAX: usize = 256;
/// Maximum number of connections; further ones are closed immediately. Larger than `STREAMS_MAX` so that the engine's
/// requests always get through.
const CLIENTS_MAX: usize = 2 * STREAMS_MAX;
/// Maximum bytes of input queued for the process. Beyond this limit the shim stops reading from clients.
const INPUT_QUEUE_MAX: usize = 64 * 1024;
const READ_LENGTH: usize = 32 * 1024;
/// A client whose buffer is full and that reads nothing for this long is dropped, so that it cannot block the container
/// forever.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to keep reading output after the process has exited, in case other processes still hold its stdout or
/// stderr open.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(250);
/// The most that a pipe holds, unless the host's limit was raised.
const PIPE_BYTES_MAX: usize = 1024 * 1024;

/// The lifecycle state of the container or exec process that the shim supervises.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum ProcessLifecyclePhase {
    NotStarted,
    Running(libc::pid_t),
    /// The process has exited.
    ///
    /// This variant is never serialized. The shim serializes its state only when it executes the monitor binary, and
    /// that happens before [`ShimEventLoop::run_until_process_exits`] can reap the process.
    #[serde(skip)]
    Ended {
        exit_code: i32,
        at: Timestamp,
        seen: Instant,
    },
}

/// The complete state of a shim's event loop.
#[derive(Serialize, Deserialize)]
pub struct ShimEventLoop {
    listener: InheritedFd<UnixListener>,
    /// A signalfd(2) for SIGCHLD. The signal stays blocked and pending across `execve`, so no child's exit is missed
    /// while the shim process replaces itself with the monitor binary.
    signals: InheritedFd,
    clients: Vec<ClientConnection>,
    stdout: Option<InheritedFd>,
    stderr: Option<InheritedFd>,
    stdin: Option<InheritedFd>,
    /// Input queued for the process, including input received before it started.
    input: VecDeque<u8>,
    /// Whether to close the process's stdin once the queued `input` has been written.
    input_ended: bool,
    terminal: bool,
    stdin_once: bool,
    log: Option<LogFile>,
    process: ProcessLifecyclePhase,
    record: Option<ExitRecord>,
}

impl ShimEventLoop {
    /// Creates the shim's event loop. Call this before the container's process is started.
    ///
    /// This blocks SIGCHLD. It also blocks the signals that the host's init sends to every process at shutdown, because
    /// the shim must outlive its container to record the last output and the exit code.
    ///
    /// # Errors
    /// A system call fails.
    pub fn new(
        listener: UnixListener,
        log: Option<LogFile>,
        terminal: bool,
        stdin_once: bool,
    ) -> Result<Self, ShimError> {
        let mut mask = SigSet::empty();
        mask.add(Signal::SIGCHLD);
        mask.thread_block().map_err(ShimError::for_failed_step("block SIGCHLD"))?;
        let ignored: SigSet = [Signal::SIGTERM, Signal::SIGHUP, Signal::SIGINT].into_iter().collect();
        ignored.thread_block().map_err(ShimError::for_failed_step("block SIGTERM"))?;
        let signals = SignalFd::with_flags(&mask, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)
            .map_err(ShimError::for_failed_step("make signal descriptor"))?;
        listener.set_nonblocking(true).map_err(ShimError::for_failed_step("set up socket"))?;
        Ok(Self {
            listener: InheritedFd(listener),
            signals: InheritedFd(signals.into()),
            clients: Vec::new(),
            stdout: None,
            stderr: None,
            stdin: None,
            input: VecDeque::new(),
            input_ended: false,
            terminal,
            stdin_once,
            log,
            process: ProcessLifecyclePhase::NotStarted,
            record: None,
        })
    }

    /// Serves the shim's clients until the file descriptor `other` is readable or closed.
    ///
    /// # Errors
    /// A system call fails.
    pub fn serve_clients_until_fd_readable(&mut self, other: BorrowedFd<'_>) -> Result<(), ShimError> {
        while !self.run_one_iteration(Some(other))? {}
        Ok(())
    }

    /// Records that the process has started, and takes over the shim's ends of its standard streams.
    pub fn on_process_started(&mut self, pid: Pid, ends: ShimStdioFds) {
        self.process = ProcessLifecyclePhase::Running(pid.as_raw());
        self.stdin = ends.stdin.map(InheritedFd);
        self.stdout = ends.stdout.map(InheritedFd);
        self.stderr = ends.stderr.map(InheritedFd);
        if self.stdin.is_none() {
            self.input = VecDeque::new();
        }
    }

    /// Serves clients until the process has exited and all its output is in the log. Returns the exit code and time.
    pub(crate) fn run_until_process_exits(&mut self) -> Result<(i32, Timestamp), ShimError> {
        loop {
            self.run_one_iteration(None)?;
            self.reap_children();
            if let ProcessLifecyclePhase::Ended { exit_code, at, seen } = self.process {
                let drained = self.stdout.is_none() && self.stderr.is_none();
                if drained || seen.elapsed() >= DRAIN_TIMEOUT {
                    self.read_waiting_output()?;
                    if let Some(log) = &mut self.log {
                        log.flush_partial_lines(now());
                    }
                    return Ok((exit_code, at));
                }
            }
        }
    }

    /// Reads what is already in the pipes. On a busy host, the drain's time can pass while the shim does not run.
    fn read_waiting_output(&mut self) -> Result<(), ShimError> {
        for stream in [OutputStream::Stdout, OutputStream::Stderr] {
            for _ in 0..PIPE_BYTES_MAX / READ_LENGTH {
                let source = if stream == OutputStream::Stdout { &self.stdout } else { &self.stderr };
                let Some(fd) = source else { break };
                let ready = poll(&mut [PollFd::new(fd.as_fd(), PollFlags::POLLIN)], PollTimeout::ZERO);
                if ready.map_err(ShimError::for_failed_step("poll"))? == 0 {
                    break;
                }
                self.read_process_output(stream);
            }
        }
        Ok(())
    }

    /// Sends the exit record to waiting clients, then flushes the remaining output to attached clients.
    pub(crate) fn report_exit_to_clients(&mut self, record: ExitRecord) -> Result<(), ShimError> {
        self.stdin = None;
        self.stdout = None;
        self.stderr = None;
        for client in &mut self.clients {
            if client.role == ClientProtocolPhase::Waiting {
                client.queue_reply(&ShimReply::Exited(record.clone()));
            }
            client.closing |= client.role != ClientProtocolPhase::Requesting;
        }
        self.record = Some(record);
        self.clients.retain(|client| !client.is_broken_or_finished());
        while self.clients.iter().any(ClientConnection::has_pending_output) {
            self.run_one_iteration(None)?;
        }
        Ok(())
    }

    /// Runs one iteration of the event loop. Returns `true` if `extra` is readable or closed.
    fn run_one_iteration(&mut self, extra: Option<BorrowedFd<'_>>) -> Result<bool, ShimError> {
        let ready = self.poll_descriptors(extra)?;
        if ready.signal {
            while nix::unistd::read(&self.signals, &mut [0; size_of::<libc::signalfd_siginfo>()]).is_ok() {}
        }
        if ready.listener {
            self.accept_clients();
        }
        if ready.stdin {
            self.write_queued_stdin();
        }
        for (index, ready) in ready.clients.iter().enumerate() {
            if ready.writable {
                self.clients[index].flush();
            }
            if ready.readable {
                self.serve_client(index);
            }
            let client = &mut self.clients[index];
            // A hang-up means that the client has stopped reading too: the kernel does not report one for a half-close.
            client.broken |= ready.hung_up && client.input_ended;
        }
        if ready.stdout {
            self.read_process_output(OutputStream::Stdout);
        }
        if ready.stderr {
            self.read_process_output(OutputStream::Stderr);
        }
        self.drop_finished_clients();
        Ok(ready.extra)
    }

    fn poll_descriptors<'a>(&'a self, extra: Option<BorrowedFd<'a>>) -> Result<ReadyDescriptors, ShimError> {
        // Once the process has exited, drain the pipes immediately, so that a client that does not read cannot delay
        // the exit notification.
        let has_ended = matches!(self.process, ProcessLifecyclePhase::Ended { .. });
        let blocked = self
            .clients
            .iter()
            .any(|client| if has_ended { client.exceeds_buffer_hard_limit() } else { client.is_output_buffer_full() });
        let room_for_input = self.input.len() < INPUT_QUEUE_MAX;
        let mut polled = Vec::with_capacity(self.clients.len() + 6);
        let mut add = |fd: Option<BorrowedFd<'a>>, flags: PollFlags| -> Option<usize> {
            polled.push(PollFd::new(fd?, flags));
            Some(polled.len() - 1)
        };
        let output = |fd: &'a Option<InheritedFd>| fd.as_ref().filter(|_| !blocked).map(AsFd::as_fd);
        let signal = add(Some(self.signals.as_fd()), PollFlags::POLLIN);
        let listener = add(Some(self.listener.as_fd()), PollFlags::POLLIN);
        let extra = add(extra, PollFlags::POLLIN);
        let stdout = add(output(&self.stdout), PollFlags::POLLIN);
        let stderr = add(output(&self.stderr), PollFlags::POLLIN);
        let pending = !self.input.is_empty() || self.input_ended;
        let stdin = add(self.stdin.as_ref().filter(|_| pending).map(AsFd::as_fd), PollFlags::POLLOUT);
        let mut clients = Vec::with_capacity(self.clients.len());
        for client in &self.clients {
            let mut flags = PollFlags::empty();
            let reads = client.role != ClientProtocolPhase::Responded && !client.input_ended && !client.closing;
            if reads && (room_for_input || !client.is_attached_to_stdin()) {
                flags |= PollFlags::POLLIN;
            }
            if client.has_pending_output() {
                flags |= PollFlags::POLLOUT;
            }
            clients.push(add(Some(client.socket().as_fd()), flags));
        }
        match poll(&mut polled, self.poll_timeout()) {
            Ok(_) | Err(nix::Error::EINTR) => {}
            Err(errno) => return Err(ShimError::System { step: "poll", source: errno.into() }),
        }
        let events =
            |index: Option<usize>| index.and_then(|index| polled[index].revents()).unwrap_or_else(PollFlags::empty);
        let any = |index| !events(index).is_empty();
        let readable = PollFlags::POLLIN | PollFlags::POLLHUP | PollFlags::POLLERR;
        Ok(ReadyDescriptors {
            signal: any(signal),
            listener: any(listener),
            extra: any(extra),
            stdout: any(stdout),
            stderr: any(stderr),
            stdin: any(stdin),
            clients: clients
                .into_iter()
                .map(|index| ClientPollEvents {
                    readable: events(index).intersects(readable),
                    writable: events(index).intersects(PollFlags::POLLOUT),
                    hung_up: events(index).intersects(PollFlags::POLLHUP | PollFlags::POLLERR),
                })
                .collect(),
        })
    }

    /// Returns the `poll` timeout, which is the time until the next deadline: dropping a client that has stopped
    /// reading, or giving up on further output from an exited process.
    fn poll_timeout(&self) -> PollTimeout {
        let stall = self
            .clients
            .iter()
            .filter(|client| client.is_output_buffer_full() || (client.has_pending_output() && self.record.is_some()))
            .map(|client| STALL_TIMEOUT.saturating_sub(client.last_progress.elapsed()))
            .min();
        let drain = match self.process {
            ProcessLifecyclePhase::Ended { seen, .. } if self.record.is_none() => {
                Some(DRAIN_TIMEOUT.saturating_sub(seen.elapsed()))
            }
            ProcessLifecyclePhase::NotStarted
            | ProcessLifecyclePhase::Running(_)
            | ProcessLifecyclePhase::Ended { .. } => None,
        };
        match stall.into_iter().chain(drain).min() {
            // Add a millisecond so that the deadline has passed when the timeout fires.
            Some(wait) => PollTimeout::try_from(wait + Duration::from_millis(1)).unwrap_or(PollTimeout::MAX),
            None => PollTimeout::NONE,
        }
    }

    fn accept_clients(&mut self) {
        while let Ok((socket, _)) = self.listener.accept() {
            if self.clients.len() >= CLIENTS_MAX {
                continue;
            }
            if let Ok(client) = ClientConnection::new(socket) {
                self.clients.push(client);
            }
        }
    }

    fn serve_client(&mut self, index: usize) {
        match self.clients[index].role {
            ClientProtocolPhase::Requesting => {
                if let Some((line, rest)) = self.clients[index].read_request() {
                    self.handle_request(index, &line);
                    if self.clients[index].is_attached_to_stdin() {
                        self.queue_stdin(&rest);
                    }
                }
            }
            ClientProtocolPhase::Stream { stdin, .. } => {
                let mut buffer = [0; READ_LENGTH];
                match self.clients[index].read(&mut buffer) {
                    None => {}
                    Some(0) => self.handle_client_eof(index),
                    Some(count) if stdin => self.queue_stdin(&buffer[..count]),
                    // Discard input from a client that did not attach to stdin.
                    Some(_) => {}
                }
            }
            ClientProtocolPhase::Waiting | ClientProtocolPhase::Responded => {
                let mut buffer = [0; 64];
                if self.clients[index].read(&mut buffer) == Some(0) {
                    self.clients[index].broken = true;
                }
            }
        }
    }

    fn handle_request(&mut self, index: usize, line: &[u8]) {
        let request = match serde_json::from_slice(line) {
            Ok(request) => request,
            Err(error) => {
                self.reply_and_close(index, &ShimReply::Error { message: format!("malformed request: {error}") });
                return;
            }
        };
        match request {
            ShimRequest::Attach { .. } if self.attached_client_count() >= STREAMS_MAX => {
                let message = format!("{STREAMS_MAX} clients are attached already");
                self.reply_and_close(index, &ShimReply::Error { message });
            }
            ShimRequest::Attach { stdin, stdout, stderr } => {
                self.clients[index].role = ClientProtocolPhase::Stream { stdin, stdout, stderr };
                self.clients[index].queue_reply(&ShimReply::Ok);
                self.clients[index].closing |= self.record.is_some();
            }
            ShimRequest::Wait => match self.record.clone() {
                Some(record) => self.reply_and_close(index, &ShimReply::Exited(record)),
                None => self.clients[index].role = ClientProtocolPhase::Waiting,
            },
            ShimRequest::Resize { height, width } => {
                let reply = self.resize_terminal(height, width);
                self.reply_and_close(index, &reply);
            }
            ShimRequest::Signal { number } => {
                let reply = self.signal_process(number);
                self.reply_and_close(index, &reply);
            }
            ShimRequest::CloseStdin => {
                self.input_ended = true;
                self.reply_and_close(index, &ShimReply::Ok);
            }
        }
    }

    fn attached_client_count(&self) -> usize {
        self.clients.iter().filter(|client| matches!(client.role, ClientProtocolPhase::Stream { .. })).count()
    }

    fn reply_and_close(&mut self, index: usize, reply: &ShimReply) {
        self.clients[index].role = ClientProtocolPhase::Responded;
        self.clients[index].queue_reply(reply);
        self.clients[index].closing = true;
    }

    fn resize_terminal(&self, height: u16, width: u16) -> ShimReply {
        let Some(master) = self.stdout.as_ref().filter(|_| self.terminal) else {
            return ShimReply::Error { message: "the process has no terminal".into() };
        };
        match syscalls::set_window_size(master.as_raw_fd(), height, width) {
            Ok(()) => ShimReply::Ok,
            Err(errno) => ShimReply::Error { message: format!("resize terminal: {}", errno.desc()) },
        }
    }

    /// Sends a signal to the process. Only the shim can reap the process, so its pid cannot have been reused.
    fn signal_process(&self, number: i32) -> ShimReply {
        let ProcessLifecyclePhase::Running(pid) = self.process else {
            return ShimReply::Error { message: "the process is not running".into() };
        };
        match syscalls::send_signal(Pid::from_raw(pid), number) {
            Ok(()) => ShimReply::Ok,
            Err(errno) => ShimReply::Error { message: errno.desc().to_owned() },
        }
    }

    fn queue_stdin(&mut self, bytes: &[u8]) {
        let open = self.stdin.is_some() || self.process == ProcessLifecyclePhase::NotStarted;
        if open && !self.input_ended {
            self.input.extend(bytes);
            self.write_queued_stdin();
        }
    }

    /// Handles the end of a client's input, caused by a half-close or a closed connection.
    fn handle_client_eof(&mut self, index: usize) {
        let client = &mut self.clients[index];
        client.input_ended = true;
        if client.is_attached_to_stdin() && self.stdin_once && !self.terminal {
            self.input_ended = true;
            self.write_queued_stdin();
        }
    }

    fn write_queued_stdin(&mut self) {
        let Some(stdin) = &self.stdin else { return };
        while !self.input.is_empty() {
            match nix::unistd::write(stdin, self.input.as_slices().0) {
                Ok(count) => {
                    self.input.drain(..count);
                }
                Err(nix::Error::EAGAIN) => return,
                Err(nix::Error::EINTR) => {}
                // The process closed its stdin: discard the remaining input.
                Err(_) => {
                    self.input.clear();
                    self.stdin = None;
                    return;
                }
            }
        }
        if self.input_ended {
            self.stdin = None;
        }
    }

    fn read_process_output(&mut self, stream: OutputStream) {
        let source = match stream {
            OutputStream::Stdout => &mut self.stdout,
            OutputStream::Stderr => &mut self.stderr,
        };
        let Some(fd) = source else { return };
        let mut buffer = [0; READ_LENGTH];
        match nix::unistd::read(fd.as_fd(), &mut buffer) {
            Err(nix::Error::EAGAIN | nix::Error::EINTR) => {}
            // Reading a terminal whose last slave has closed returns EIO.
            Ok(0) | Err(_) => *source = None,
            Ok(count) => {
                let bytes = &buffer[..count];
                if let Some(log) = &mut self.log {
                    log.append(stream, bytes, now());
                }
                for client in self.clients.iter_mut().filter(|client| client.is_attached_to_stream(stream)) {
                    client.queue_output(stream, bytes);
                }
            }
        }
    }

    fn drop_finished_clients(&mut self) {
        let finishing = self.record.is_some();
        self.clients.retain(|client| {
            let stalled = (client.is_output_buffer_full() || (finishing && client.has_pending_output()))
                && client.last_progress.elapsed() >= STALL_TIMEOUT;
            !client.is_broken_or_finished() && !stalled
        });
    }

    /// Reaps all exited children: the process itself, and orphans reparented to the shim as their subreaper.
    fn reap_children(&mut self) {
        loop {
            let ended = match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
                Ok(WaitStatus::Exited(pid, code)) => (pid, code),
                Ok(WaitStatus::Signaled(pid, signal, _)) => (pid, 128 + signal as i32),
                Ok(WaitStatus::StillAlive) | Err(_) => return,
                Ok(_) => continue,
            };
            if self.process == ProcessLifecyclePhase::Running(ended.0.as_raw()) {
                self.process = ProcessLifecyclePhase::Ended { exit_code: ended.1, at: now(), seen: Instant::now() };
            }
        }
    }
}

/// The descriptors that `poll` found ready.
struct ReadyDescriptors {
    signal: bool,
    listener: bool,
    extra: bool,
    stdout: bool,
    stderr: bool,
    stdin: bool,
    clients: Vec<ClientPollEvents>,
}

struct ClientPollEvents {
    readable: bool,
    writable: bool,
    hung_up: bool,
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};
    use std::os::unix::net::UnixStream;

    #[test]
    fn output_is_complete_even_if_the_shim_did_not_run_during_the_drain() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("socket");
        let mut shim = ShimEventLoop::new(UnixListener::bind(&socket).unwrap(), None, true, false).unwrap();
        let mut client = UnixStream::connect(&socket).unwrap();
        shim.accept_clients();
        shim.clients[0].role = ClientProtocolPhase::Stream { stdin: false, stdout: true, stderr: true };
        // The writer stays open, as it does in a child of the process.
        let (reader, mut writer) = std::io::pipe().unwrap();
        writer.write_all(&[b'x'; 2 * READ_LENGTH]).unwrap();
        shim.stdout = Some(InheritedFd(reader.into()));
        shim.process = ProcessLifecyclePhase::Ended { exit_code: 0, at: now(), seen: Instant::now() - DRAIN_TIMEOUT };

        shim.run_until_process_exits().unwrap();
        shim.clients[0].flush();
        drop(shim);
        let mut received = Vec::new();
        client.read_to_end(&mut received).unwrap();
        assert_eq!(received.iter().filter(|byte| **byte == b'x').count(), 2 * READ_LENGTH);
    }
}
