//! An emulated Debian 13 server on the lab's switch, with its own kernel, systemd, cgroup v2, AppArmor and IPVS.
//!
//! Clients run natively and reach its API through a relay, so that the slow emulated processor runs skep alone. The
//! guest's end of the relays is in `xtask/src/guest/image.sh`.

use crate::client::Client;
use crate::{Cli, KillOnDrop, Lab, Node, sweep, wait};
use anyhow::{Context, Result, bail, ensure};
use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::Shutdown;
use std::ops::Deref;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

const TAP: &str = "tap0";
const SHELL_SOCKET: &str = "guest-shell.sock";
const API_SOCKET: &str = "guest-api.sock";
const CONSOLE_SOCKET: &str = "guest-console.sock";
const CONSOLE_LOG: &str = "guest-console.log";
/// Sockets on this machine, and the guest's ports that they lead to.
const RELAYS: [(&str, u16); 2] = [(SHELL_SOCKET, 2300), (API_SOCKET, 2301)];
/// Without `tsc=reliable` the kernel reads the time from an emulated device, which makes every program several times
/// slower. `no_timer_check` avoids a panic at boot when the emulator is short of processor time.
const AMD64_KERNEL_OPTIONS: &str = "console=ttyS0 tsc=reliable no_timer_check";
/// systemd's timeouts allow for an emulator that is short of processor time. The rest shortens the boot.
const KERNEL_OPTIONS: &str = "root=/dev/nvme0n1 rootwait rw quiet net.ifnames=0 \
                              nowatchdog mitigations=off init_on_alloc=0 cryptomgr.notests lsm=yama,apparmor \
                              systemd.default_device_timeout_sec=300 systemd.default_timeout_start_sec=300";
/// The kernel's last line before a reboot.
const RESTART_LINE: &str = "reboot: Restarting system";
/// For a boot, a shutdown or one script. Each takes less than a minute on an idle machine.
const TIMEOUT: Duration = Duration::from_secs(300);
/// Lines of a log that go into an error.
const LOG_LINES: usize = 40;

/// An emulated Debian 13 server. It derefs to [`Cli`] for running client commands, and stops with its lab, which
/// discards its disk.
pub struct Guest {
    lab: String,
    cli: Cli,
    is_arm64: bool,
    /// The emulator and the relays.
    processes: Vec<KillOnDrop>,
}

impl Deref for Guest {
    type Target = Cli;

    fn deref(&self) -> &Cli {
        &self.cli
    }
}

impl Guest {
    /// The guest's host name.
    pub const NAME: &str = "debian13";
    /// The guest's address on the switch.
    pub const ADDRESS: &str = "10.99.0.100";

    /// Boots the image in the directory `image`, and waits until scripts can be run. A lab has at most one guest.
    ///
    /// # Errors
    /// When the emulator does not start or the guest does not boot; the console is part of the text.
    pub fn boot(lab: &Lab, image: &Path, client: Client) -> Result<Self> {
        lab.outside_ok(&["ip", "tuntap", "add", TAP, "mode", "tap"])?;
        lab.outside_ok(&["ip", "link", "set", TAP, "master", "br0", "up"])?;
        let mut guest = Self::of_lab(lab.name(), client);
        guest.is_arm64 = Self::is_arm64_image(image)?;
        let log = File::options().create(true).append(true).open(guest.path(CONSOLE_LOG))?;
        let relays = RELAYS.map(|(socket, port)| guest.relay(socket, port));
        let mut emulator = guest.emulator(image)?;
        // The disk's changes go to a deleted file there.
        emulator.env("TMPDIR", lab.node(1).scratch());
        for (mut command, errors) in relays.into_iter().map(|relay| (relay, None)).chain([(emulator, Some(log))]) {
            // A relay logs every connection that a booting guest refuses; its client gets that error too.
            command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(errors.map_or_else(Stdio::null, Stdio::from));
            // A terminal's interrupt is meant for the program that runs the lab.
            command.process_group(0);
            guest.processes.push(KillOnDrop(lab.spawn_outside(command)?));
        }
        guest.wait_for_shell()?;
        Ok(guest)
    }

    /// Refers to the guest that another process booted in the lab of this name.
    #[must_use]
    pub fn of_lab(lab: &str, client: Client) -> Self {
        let socket = sweep::run_root(lab).join(API_SOCKET).to_string_lossy().into_owned();
        Self { lab: lab.to_owned(), cli: Cli::new(client, socket), is_arm64: false, processes: Vec::new() }
    }

    /// Whether the image in the directory `image` is for arm64, and not for x86-64.
    ///
    /// # Errors
    /// The directory holds no image.
    pub fn is_arm64_image(image: &Path) -> Result<bool> {
        let path = image.join("architecture");
        Ok(fs::read_to_string(&path).with_context(|| path.display().to_string())?.trim() == "arm64")
    }

    /// Whether this process booted the guest as an arm64 machine.
    #[must_use]
    pub fn is_arm64(&self) -> bool {
        self.is_arm64
    }

    fn path(&self, name: &str) -> PathBuf {
        sweep::run_root(&self.lab).join(name)
    }

    fn relay(&self, socket: &str, port: u16) -> Command {
        let mut command = Command::new("socat");
        // `-t`: a response may go on long after the client has closed its side.
        command.args(["-t", "3600", "-b", "131072"]);
        command.arg(format!("UNIX-LISTEN:{},fork,backlog=64", self.path(socket).display()));
        command.arg(format!("TCP:{}:{port},nodelay,connect-timeout=10", Self::ADDRESS));
        command
    }

    /// Full emulation: a machine that is virtual itself often has a `/dev/kvm` on which a stock kernel never
    /// finishes booting. One processor: with two, the emulator now and then runs stale code while the kernel patches
    /// itself, and the kernel panics.
    fn emulator(&self, image: &Path) -> Result<Command> {
        let disk = format!("id=disk,if=none,format=raw,snapshot=on,file={}", image.join("disk.img").display());
        let socket = self.console_socket();
        let log = self.path(CONSOLE_LOG);
        let socket = socket.display();
        let log = log.display();
        let console = format!("socket,id=console,path={socket},server=on,wait=off,logfile={log},logappend=on");
        let (program, machine, cpu, options) = if self.is_arm64 {
            // The processor of many rented servers. `max` has pointer authentication, which is slow to emulate.
            ("qemu-system-aarch64", "virt", "neoverse-n1", "console=ttyAMA0".to_owned())
        } else {
            let options = format!("{AMD64_KERNEL_OPTIONS} tsc_early_khz={}", tsc_khz()?);
            ("qemu-system-x86_64", "q35,sata=off,smbus=off", "max,la57=off", options)
        };
        let mut command = Command::new(program);
        command
            .args(["-accel", "tcg", "-machine", machine, "-cpu", cpu])
            .args(["-smp", "1", "-m", "3072M"])
            .args(["-nodefaults", "-no-user-config", "-display", "none", "-device", "virtio-rng-pci"])
            .args(["-chardev", &console, "-serial", "chardev:console"])
            .args(["-drive", &disk, "-device", "nvme,drive=disk,serial=root"])
            .args(["-netdev", &format!("tap,id=lab,ifname={TAP},script=no,downscript=no")])
            .args(["-device", "virtio-net-pci,netdev=lab,romfile="])
            .args(["-append", &format!("{KERNEL_OPTIONS} {options}"), "-kernel"])
            .arg(image.join("vmlinuz"));
        Ok(command)
    }

    fn wait_for_shell(&mut self) -> Result<()> {
        let booted = wait::within(TIMEOUT, "the guest to boot", || {
            for process in &mut self.processes {
                if let Some(status) = process.0.try_wait()? {
                    return Ok(Some(format!("the emulator or a relay ended with {status}")));
                }
            }
            if self.console().contains("Kernel panic") {
                return Ok(Some("the guest's kernel panicked".to_owned()));
            }
            self.run("true").map(|_| None)
        });
        match booted.with_context(|| self.console_tail())? {
            Some(failure) => bail!("{failure}:\n{}", self.console_tail()),
            None => Ok(()),
        }
    }

    /// Installs the Debian package in the directory `release`, and waits for the daemon.
    ///
    /// # Errors
    /// When there is no package, dpkg fails, or the daemon does not respond.
    pub fn install(&self, release: &Path) -> Result<()> {
        let mut files = fs::read_dir(release).with_context(|| release.display().to_string())?.flatten();
        let suffix = if self.is_arm64 { "_arm64.deb" } else { "_amd64.deb" };
        let package = files.find(|file| file.file_name().to_string_lossy().ends_with(suffix));
        let package = package.with_context(|| format!("no package *{suffix} in {}", release.display()))?;
        let script = "cat >/tmp/skep.deb; dpkg --install /tmp/skep.deb; rm /tmp/skep.deb";
        self.run_with_input(script, File::open(package.path())?)?;
        self.wait_for_daemon()
    }

    /// Joins the swarm of `manager` as a worker.
    ///
    /// # Errors
    /// When a verb fails.
    pub fn join(&self, manager: &Node) -> Result<()> {
        let token = manager.ok(&["swarm", "join-token", "--quiet", "worker"])?;
        self.ok(&["swarm", "join", "--token", &token, &manager.address()]).map(drop)
    }

    /// Waits until the API responds.
    ///
    /// # Errors
    /// When it does not.
    pub fn wait_for_daemon(&self) -> Result<()> {
        wait::within(TIMEOUT, "the guest's daemon", || self.get("/version").map(drop))
    }

    /// Runs a script of `sh -e` as root, and returns both its outputs.
    ///
    /// # Errors
    /// When it fails, or the guest does not respond.
    pub fn run(&self, script: &str) -> Result<String> {
        self.run_with_input(script, std::io::empty())
    }

    /// Runs a script as root with `input` on stdin, which the script must read to the end.
    ///
    /// # Errors
    /// The script fails, or the guest does not respond.
    pub fn run_with_input(&self, script: &str, input: impl Read) -> Result<String> {
        let (code, output) = self.exchange(script, input).with_context(|| format!("{}: {script}", Self::NAME))?;
        ensure!(code == 0, "{}: {script}: exit code {code}: {output}", Self::NAME);
        Ok(output.trim_end().to_owned())
    }

    /// Runs a script, and returns its exit code and both its outputs.
    ///
    /// # Errors
    /// When the guest does not respond.
    pub fn exchange(&self, script: &str, mut input: impl Read) -> Result<(u8, String)> {
        let mut stream = UnixStream::connect(self.path(SHELL_SOCKET)).context("the lab has no guest")?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        stream.write_all(format!("{}\n{script}", script.len()).as_bytes())?;
        std::io::copy(&mut input, &mut stream)?;
        stream.shutdown(Shutdown::Write)?;
        let mut response = Vec::new();
        stream.read_to_end(&mut response)?;
        let response = String::from_utf8_lossy(&response);
        let parsed = response.rsplit_once('\n').and_then(|(output, code)| Some((code.parse().ok()?, output.into())));
        parsed.with_context(|| format!("the guest closed the connection without an exit code: {response}"))
    }

    /// Runs `systemctl reboot` and waits until scripts can be run again. Returns how long the shutdown took.
    ///
    /// # Errors
    /// When the guest does not go down or does not come back.
    pub fn reboot(&mut self) -> Result<Duration> {
        let restarts = |guest: &Self| guest.console().matches(RESTART_LINE).count();
        let before = restarts(self);
        let begin = Instant::now();
        // The shutdown may end the shell before it has sent the exit code; the console tells what happened.
        let requested = self.run("systemctl reboot");
        wait::within(TIMEOUT, "the guest to shut down", || {
            ensure!(restarts(self) > before, "systemctl reboot: {requested:?}\n{}", self.console_tail());
            Ok(())
        })?;
        let shutdown = begin.elapsed();
        self.wait_for_shell()?;
        Ok(shutdown)
    }

    /// Path of the socket of the serial console, on which root is logged in.
    #[must_use]
    pub fn console_socket(&self) -> PathBuf {
        self.path(CONSOLE_SOCKET)
    }

    /// Everything that the guest has written to its console, through all its boots.
    #[must_use]
    pub fn console(&self) -> String {
        let bytes = fs::read(self.path(CONSOLE_LOG)).unwrap_or_else(|error| error.to_string().into_bytes());
        String::from_utf8_lossy(&bytes).into_owned()
    }

    fn console_tail(&self) -> String {
        let console = self.console();
        let lines: Vec<&str> = console.lines().collect();
        format!("--- console of {}:\n{}", Self::NAME, lines[lines.len().saturating_sub(LOG_LINES)..].join("\n"))
    }

    /// The last lines of the console and of skep's journal, and AppArmor's denials, for the text of a failure.
    #[must_use]
    pub fn log(&self) -> String {
        let script = format!("journalctl --no-pager -n {LOG_LINES} -u 'skep*'; dmesg | grep DENIED | tail");
        let journal = self.run(&script).unwrap_or_else(|error| format!("{error:#}"));
        format!("{}\n--- journal of {}:\n{journal}", self.console_tail(), Self::NAME)
    }

    /// Leaves the guest running when this process ends; it goes with its lab.
    pub fn keep(self) {
        self.processes.into_iter().for_each(std::mem::forget);
    }
}

/// Returns the frequency of this machine's time stamp counter, which the guest reads too. A guest that measures it on
/// a busy machine can be wrong by a factor of twenty, and so is its clock then. On x86, BogoMIPS is twice its MHz.
fn tsc_khz() -> Result<u64> {
    let processors = fs::read_to_string("/proc/cpuinfo").context("cannot read /proc/cpuinfo")?;
    let value = processors.lines().find_map(|line| line.strip_prefix("bogomips")?.split_once(':'));
    let bogomips: f64 = value.context("/proc/cpuinfo has no bogomips")?.1.trim().parse()?;
    Ok((bogomips * 500.0) as u64)
}
