//! One simulated machine: its power state, its daemon, and the faults that can be injected.

use crate::cgroups;
use crate::cli::Cli;
use crate::client::success;
use crate::disk::MachineDisk;
use crate::inside;
use crate::network::{OUTSIDE_ADDRESS, Switch, address, address_ipv6};
use crate::wait;
use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read};
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Lines of a log that go into an error.
const LOG_LINES: usize = 40;

/// Settings common to all machines of a lab.
#[derive(Debug, Clone)]
pub(crate) struct Site {
    /// Name of the lab, which prefixes all names that it creates on this machine.
    pub(crate) lab: String,
    pub(crate) switch: Switch,
    /// Path of the `skep` binary.
    pub(crate) program: PathBuf,
    /// Options of every daemon.
    pub(crate) daemon_options: Vec<String>,
}

/// One simulated machine in a lab. It derefs to [`Cli`] for running client commands.
#[derive(Debug)]
pub struct Node {
    site: Site,
    number: usize,
    name: String,
    home: PathBuf,
    run: PathBuf,
    disk: MachineDisk,
    cli: Cli,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Process 1 of the machine; `None` while it is off.
    first: Option<Child>,
    daemon: Option<Child>,
    /// The program that the next daemon runs.
    program: PathBuf,
}

/// Makes the client's command methods available on the machine.
impl Deref for Node {
    type Target = Cli;

    fn deref(&self) -> &Cli {
        &self.cli
    }
}

impl Node {
    /// Creates a powered-off machine. `run` is a directory on a tmpfs, `home` one on a disk.
    pub(crate) fn new(
        site: Site,
        number: usize,
        name: &str,
        home: PathBuf,
        run: PathBuf,
        parts: (MachineDisk, Cli),
    ) -> Self {
        let (disk, cli) = parts;
        let state = State { program: site.program.clone(), ..State::default() };
        Self { site, number, name: name.to_owned(), home, run, disk, cli, state: Mutex::new(state) }
    }

    /// Returns the machine's number, counted from 1.
    #[must_use]
    pub fn number(&self) -> usize {
        self.number
    }

    /// Returns the machine's host name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the machine's IPv4 address on the switch.
    #[must_use]
    pub fn address(&self) -> String {
        address(self.number)
    }

    /// Returns the machine's IPv6 address on the switch.
    #[must_use]
    pub fn address_ipv6(&self) -> String {
        address_ipv6(self.number)
    }

    /// Returns a scratch directory that survives power cuts and is removed with the lab.
    #[must_use]
    pub fn scratch(&self) -> &Path {
        &self.home
    }

    /// Returns the name of the machine's network namespace.
    #[must_use]
    pub fn namespace(&self) -> String {
        format!("{}h{}", self.site.lab, self.number)
    }

    /// Returns the machine's cgroup, whose processes are killed with the lab.
    #[must_use]
    pub fn group(&self) -> String {
        format!("{}/h{}", self.site.lab, self.number)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    // --- power

    /// Starts the machine, without its daemon.
    ///
    /// # Errors
    /// When it is on already, or the kernel refuses.
    pub fn power_on(&self) -> Result<()> {
        let mut state = self.state();
        ensure!(state.first.is_none(), "{} is on already", self.name);
        self.site.switch.plug_in(self.number, &self.namespace())?;
        cgroups::make(&self.group())?;
        fs::create_dir_all(&self.run)?;
        let mut command = Command::new("sh");
        let join: Vec<String> = cgroups::hierarchies()
            .iter()
            .map(|hierarchy| format!("echo 0 > {}/cgroup.procs", hierarchy.path.join(self.group()).display()))
            .collect();
        command.args(["-euc", &format!("{}\nexec unshare --cgroup sh -euc \"$LAB_START\"", join.join("\n"))]);
        command.env("LAB_START", self.start_script());
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        // A terminal's interrupt is meant for the lab's process, not for its machines.
        std::os::unix::process::CommandExt::process_group(&mut command, 0);
        let mut first = inside::spawn_first(&self.namespace(), command)?;
        let mut line = String::new();
        BufReader::new(first.stdout.take().context("a piped output")?).read_line(&mut line)?;
        if line.trim() != "ready" {
            let mut reason = String::new();
            let _ = first.kill();
            first.stderr.take().context("a piped output")?.read_to_string(&mut reason)?;
            first.wait()?;
            bail!("{} does not start: {reason}", self.name);
        }
        state.first = Some(first);
        Ok(())
    }

    /// Returns the script that process 1 runs before it sleeps for good.
    fn start_script(&self) -> String {
        let disk = self.disk.directory().display();
        let run = self.run.display();
        let mut lines = vec![
            "mount --make-rprivate /".to_owned(),
            "mount -t proc proc /proc".to_owned(),
            "mount -t sysfs sysfs /sys".to_owned(),
        ];
        let hierarchies = cgroups::hierarchies();
        if hierarchies.iter().all(|hierarchy| hierarchy.path != Path::new("/sys/fs/cgroup")) {
            lines.push("mount -t tmpfs -o mode=755 tmpfs /sys/fs/cgroup".to_owned());
        }
        for hierarchy in hierarchies {
            let path = hierarchy.path.display();
            lines.push(format!("mkdir -p {path}; mount {} {path}", hierarchy.mount));
        }
        lines.extend([
            // Version 2: a group with controllers for its children holds no process itself.
            "if [ -e /sys/fs/cgroup/cgroup.controllers ]; then mkdir /sys/fs/cgroup/system; \
             echo 0 > /sys/fs/cgroup/system/cgroup.procs; fi"
                .to_owned(),
            self.disk.mount_line(),
            format!("mkdir -p {disk}/lib {disk}/etc {disk}/etc.work"),
            format!("mount -t overlay overlay -o lowerdir=/etc,upperdir={disk}/etc,workdir={disk}/etc.work /etc"),
            format!("mount --bind {disk}/lib /var/lib"),
            format!("mount --bind {run} /run"),
            format!("echo {} > /proc/sys/kernel/hostname", self.name),
            format!("printf '127.0.0.1 localhost\\n{} {}\\n' > /etc/hosts", self.address(), self.name),
            // A resolver that refuses at once: an unreachable one costs ten seconds a look-up.
            "rm -f /etc/resolv.conf; echo nameserver 127.0.0.1 > /etc/resolv.conf".to_owned(),
            // Reap orphans automatically.
            "trap '' CHLD".to_owned(),
            "echo ready".to_owned(),
            "exec sleep infinity > /dev/null 2>&1".to_owned(),
        ]);
        lines.join("\n")
    }

    /// Cuts the power: all processes die at once without notifying the network, and in-memory state is lost (`/run`,
    /// interfaces, rules, cgroups). On a `Disk::Image`, unsynced data is lost too.
    ///
    /// # Errors
    /// The machine is already off, or cannot be fully stopped.
    pub fn power_off(&self) -> Result<()> {
        let mut state = self.state();
        let mut first = state.first.take().with_context(|| format!("{} is off already", self.name))?;
        self.site.switch.set_cable(self.number, false)?;
        // Nothing may happen between the loss of the disk and the end of the processes.
        cgroups::freeze(&self.group(), true)?;
        if let Some(command) = self.disk.drop_unsynced() {
            let mut child = inside::spawn(first.id(), command)?;
            ensure!(child.wait()?.success(), "the disk of {} does not go down", self.name);
        }
        first.kill()?;
        cgroups::freeze(&self.group(), false)?;
        // Kill before thawing, so that a paused container does not run and no lease process freezes it again.
        for pid in cgroups::processes(&self.group()) {
            let _has_exited = signal(pid, Signal::SIGKILL).is_err();
        }
        cgroups::thaw_all(&self.group());
        if let Some(mut daemon) = state.daemon.take() {
            daemon.wait()?;
        }
        first.wait()?;
        self.disk.wait_unmounted()?;
        self.site.switch.unplug(self.number, &self.namespace())?;
        cgroups::remove(&self.group());
        fs::remove_dir_all(&self.run).with_context(|| self.run.display().to_string())
    }

    /// Ends the machine's processes without a check, for the end of a lab.
    pub(crate) fn discard(&self) {
        let mut state = self.state();
        let first = state.first.take();
        let daemon = state.daemon.take();
        for mut child in [daemon, first].into_iter().flatten() {
            // Errors are ignored, since the process may already have exited.
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Drops the process handles, so that the machine and its daemon outlive this process.
    pub(crate) fn release(&self) {
        let mut state = self.state();
        state.first = None;
        state.daemon = None;
    }

    /// Freezes all processes, including containers, to simulate a hung machine.
    ///
    /// # Errors
    /// The cgroup cannot be frozen.
    pub fn freeze(&self) -> Result<()> {
        cgroups::freeze(&self.group(), true)
    }

    /// Resumes the processes of a frozen machine.
    ///
    /// # Errors
    /// The cgroup cannot be thawed.
    pub fn thaw(&self) -> Result<()> {
        cgroups::freeze(&self.group(), false)
    }

    /// Limits all processes of the machine together to a part of one CPU, or lifts the limit.
    ///
    /// # Errors
    /// The cgroup has no CPU controller.
    pub fn limit_cpu_percent(&self, percent: Option<u32>) -> Result<()> {
        cgroups::limit_cpu_percent(&self.group(), percent)
    }

    /// Limits the memory of the daemon, its helpers and the containers together, until the machine is powered off. The
    /// machine sees the limit on its root cgroup, and the host's memory in `/proc/meminfo`.
    ///
    /// # Errors
    /// The cgroup has no memory controller.
    pub fn limit_memory_mib(&self, size_mib: u64) -> Result<()> {
        cgroups::limit_memory(&self.group(), size_mib << 20)
    }

    // --- the daemon

    /// Starts the daemon and waits until it responds.
    ///
    /// # Errors
    /// The daemon exits or does not respond; the error includes its log.
    pub fn start_daemon(&self) -> Result<()> {
        self.spawn_daemon()?;
        self.wait_for_daemon()
    }

    /// Sets the binary that the next daemon start uses, as an upgrade would.
    pub fn set_program(&self, program: &Path) {
        self.state().program = program.to_owned();
    }

    pub(crate) fn spawn_daemon(&self) -> Result<()> {
        let mut state = self.state();
        ensure!(state.daemon.is_none(), "the daemon of {} runs already", self.name);
        let log = File::options().create(true).append(true).open(self.log_path())?;
        let mut command = Command::new("sh");
        command.args(["-euc", cgroups::JOIN_SCRIPT, "sh"]).arg(&state.program).args(["daemon", "--debug"]);
        command.args(&self.site.daemon_options);
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).current_dir("/");
        std::os::unix::process::CommandExt::process_group(&mut command, 0);
        let first = state.first.as_ref().with_context(|| format!("{} is off", self.name))?;
        state.daemon = Some(inside::spawn(first.id(), command)?);
        Ok(())
    }

    pub(crate) fn wait_for_daemon(&self) -> Result<()> {
        let begin = Instant::now();
        loop {
            let Err(failure) = self.cli.ping() else { return Ok(()) };
            let mut state = self.state();
            let ended = state.daemon.as_mut().context("no daemon")?.try_wait()?;
            if let Some(status) = ended {
                state.daemon = None;
                bail!("the daemon of {} ended with {status}:\n{}", self.name, self.log());
            }
            if begin.elapsed() > wait::DEADLINE {
                return Err(failure.context(format!("no answer of the daemon of {}:\n{}", self.name, self.log())));
            }
            drop(state);
            std::thread::sleep(wait::SHORT_POLL);
        }
    }

    /// Sends SIGKILL to the daemon process only.
    ///
    /// # Errors
    /// The daemon is not running.
    pub fn kill_daemon(&self) -> Result<()> {
        let mut child = self.take_daemon()?;
        child.kill()?;
        child.wait()?;
        Ok(())
    }

    /// Sends SIGTERM to the daemon and waits for it to exit.
    ///
    /// # Errors
    /// The daemon exits with an error or does not exit.
    pub fn stop_daemon(&self) -> Result<()> {
        let mut child = self.take_daemon()?;
        signal(child.id(), Signal::SIGTERM)?;
        let status = wait::until("the daemon to stop", || child.try_wait()?.context("still running"))?;
        ensure!(status.success(), "the daemon of {} ended with {status}: {}", self.name, self.log());
        Ok(())
    }

    fn take_daemon(&self) -> Result<Child> {
        self.state().daemon.take().with_context(|| format!("the daemon of {} does not run", self.name))
    }

    /// Sends SIGKILL to netd, which the daemon then restarts.
    ///
    /// # Errors
    /// netd is not running.
    pub fn kill_netd(&self) -> Result<()> {
        let pid = self.role_pids("netd")?.first().copied().with_context(|| format!("no netd on {}", self.name))?;
        signal(pid, Signal::SIGKILL)
    }

    /// Sends SIGSTOP to the daemon and netd. Containers keep running.
    ///
    /// # Errors
    /// One of the two is not running.
    pub fn suspend_daemon_and_netd(&self) -> Result<()> {
        self.signal_daemon_and_netd(Signal::SIGSTOP)
    }

    /// Sends SIGSTOP to netd only.
    ///
    /// # Errors
    /// The machine is off.
    pub fn suspend_netd(&self) -> Result<()> {
        self.role_pids("netd")?.into_iter().try_for_each(|pid| signal(pid, Signal::SIGSTOP))
    }

    /// Sends SIGCONT to the daemon and netd.
    ///
    /// # Errors
    /// One of the two is not running.
    pub fn resume_daemon_and_netd(&self) -> Result<()> {
        self.signal_daemon_and_netd(Signal::SIGCONT)
    }

    fn signal_daemon_and_netd(&self, sent: Signal) -> Result<()> {
        ["netd", "daemon"].into_iter().try_for_each(|role| {
            let pids = self.role_pids(role)?;
            ensure!(!pids.is_empty(), "no {role} on {}", self.name);
            pids.into_iter().try_for_each(|pid| signal(pid, sent))
        })
    }

    /// Returns the host PIDs of this machine's skep processes with the given role (`daemon`, `netd`, `shim`).
    ///
    /// # Errors
    /// The machine is off.
    pub fn role_pids(&self, role: &str) -> Result<Vec<u32>> {
        let namespace = fs::read_link(format!("/proc/{}/ns/pid", self.first_pid()?))?;
        let mut pids = Vec::new();
        for pid in cgroups::processes(&self.group()) {
            // One that ends while we look has no namespace any more.
            let same = fs::read_link(format!("/proc/{pid}/ns/pid")).is_ok_and(|link| link == namespace);
            if same && crate::command_line(pid).get(1).is_some_and(|word| word == role) {
                pids.push(pid);
            }
        }
        Ok(pids)
    }

    /// Returns the host PID of the machine's process 1.
    ///
    /// # Errors
    /// The machine is off.
    pub fn first_pid(&self) -> Result<u32> {
        self.state().first.as_ref().map(Child::id).with_context(|| format!("{} is off", self.name))
    }

    /// Returns the last log lines of the daemon, netd and the proxy, after the last earlier ones above the debug level.
    #[must_use]
    pub fn log(&self) -> String {
        let tail = |path: PathBuf| {
            let text = fs::read_to_string(path).unwrap_or_default();
            // A leader writes dozens of these a second while a manager is away; they would leave no other line.
            let is_noise = |line: &&str| line.contains("WARN openraft::") && line.contains("Unreachable");
            // So would the requests with which a test polls.
            let is_request = |line: &&str| line.contains("skep_api::request_log");
            let lines: Vec<&str> = text.lines().filter(|line| !is_noise(line) && !is_request(line)).collect();
            let (earlier, last) = lines.split_at(lines.len().saturating_sub(LOG_LINES));
            // The cause of a failure, such as a node being marked down, is often older than the last debug lines.
            let events: Vec<&str> = earlier.iter().copied().filter(|line| !line.contains(" DEBUG ")).collect();
            [&events[events.len().saturating_sub(LOG_LINES)..], last].concat().join("\n")
        };
        let netd = self.run.join("skep/netd/netd.log");
        let proxy = self.run.join("skep/proxy/proxy.log");
        let logs = [("", self.log_path()), ("netd of ", netd), ("the proxy of ", proxy)];
        logs.map(|(title, path)| format!("--- {title}{}:\n{}", self.name, tail(path))).join("\n")
    }

    /// Returns the path of the daemon's log, which spans all its restarts.
    #[must_use]
    pub fn log_path(&self) -> PathBuf {
        self.home.join("daemon.log")
    }

    // --- on the machine

    /// Limits the machine's link to `megabits` per second, with a queue of the given duration.
    ///
    /// # Errors
    /// The machine is off, or `tc` fails.
    pub fn slow_down(&self, megabits: u32, queue: Duration) -> Result<()> {
        let rate = format!("{megabits}mbit");
        let latency = format!("{}ms", queue.as_millis());
        let shape = ["tbf", "rate", &rate, "burst", "32kb", "latency", &latency];
        self.inside_ok(&[&["tc", "qdisc", "replace", "dev", "eth0", "root"], &shape[..]].concat()).map(drop)
    }

    /// Runs a program on the machine, like a user who is logged in there.
    ///
    /// # Errors
    /// When the machine is off or the program cannot be started.
    pub fn inside(&self, args: &[&str]) -> Result<Output> {
        let child = self.spawn_inside(args)?;
        Ok(child.wait_with_output()?)
    }

    /// Starts a program in the daemon's control groups, so that both get the same share of the processors.
    ///
    /// # Errors
    /// When the machine is off or the program cannot be started.
    pub fn spawn_beside_daemon(&self, args: &[&str]) -> Result<Child> {
        self.spawn_inside(&[&["sh", "-euc", cgroups::JOIN_SCRIPT, "sh"], args].concat())
    }

    /// Starts a program on the machine, its outputs piped.
    ///
    /// # Errors
    /// When the machine is off or the program cannot be started.
    pub fn spawn_inside(&self, args: &[&str]) -> Result<Child> {
        let (program, rest) = args.split_first().context("an empty command")?;
        let mut command = Command::new(program);
        command.args(rest).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).current_dir("/");
        inside::spawn(self.first_pid()?, command)
    }

    /// Runs `work` on a thread in the machine's network namespace.
    ///
    /// # Errors
    /// The machine is off.
    pub fn thread_in_network<T, F>(&self, work: F) -> Result<std::thread::JoinHandle<Result<T>>>
    where
        T: Send + 'static,
        F: FnOnce() -> Result<T> + Send + 'static,
    {
        inside::thread_in_network(&self.namespace(), work)
    }

    /// Output of a program on the machine.
    ///
    /// # Errors
    /// When it fails.
    pub fn inside_ok(&self, args: &[&str]) -> Result<String> {
        success(&self.inside(args)?).with_context(|| format!("{}: {}", self.name, args.join(" ")))
    }

    /// Requests a URL from the machine itself and returns the response body.
    ///
    /// # Errors
    /// The request fails.
    pub fn curl(&self, url: &str) -> Result<String> {
        self.inside_ok(&["curl", "--silent", "--show-error", "--fail", "--max-time", "5", url])
    }

    /// Lists what the daemon left on the machine, one item per line: processes, mounts, cgroups, links and rules.
    ///
    /// # Errors
    /// The machine is off.
    pub fn leftovers(&self) -> Result<Vec<String>> {
        let mut found = Vec::new();
        for role in ["daemon", "netd", "shim"] {
            found.extend(self.role_pids(role)?.iter().map(|pid| format!("process: skep {role} {pid}")));
        }
        for line in self.inside_ok(&["cat", "/proc/1/mountinfo"])?.lines().filter(|line| line.contains(" /run/skep")) {
            found.push(format!("mount: {line}"));
        }
        let containers = format!("{}/skep", self.group());
        found.extend(cgroups::below(&containers).iter().map(|directory| format!("cgroup: {}", directory.display())));
        for line in self.inside_ok(&["ip", "-o", "link"])?.lines() {
            let name = line.split(": ").nth(1).unwrap_or_default();
            if name != "lo" && !name.starts_with("eth0") {
                found.push(format!("link: {line}"));
            }
        }
        let tables = self.inside_ok(&["nft", "list", "tables"])?;
        found.extend(tables.lines().map(|line| format!("nft: {line}")));
        Ok(found)
    }
}

/// Runs a command on the outside machine and returns its output.
pub(crate) fn curl_outside(switch: &Switch, args: &[&str]) -> Result<String> {
    let (program, rest) = args.split_first().context("an empty command")?;
    let mut command = Command::new(program);
    command.args(rest).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let child = inside::spawn_in_network(&switch.namespace, command)?;
    success(&child.wait_with_output()?).with_context(|| format!("{OUTSIDE_ADDRESS}: {}", args.join(" ")))
}

pub(crate) fn signal(pid: u32, signal: Signal) -> Result<()> {
    kill(Pid::from_raw(i32::try_from(pid)?), signal).with_context(|| format!("{signal} to {pid}"))
}
