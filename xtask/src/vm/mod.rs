//! `cargo xtask vm -- COMMAND`: runs a host command on Debian's stock kernel, in an emulated virtual machine. The guest
//! sees the host's files copy-on-write, but none of its processes, network or cgroups. This allows testing cgroup v2,
//! an older kernel and IPVS on any host.

mod image;

use crate::setup;
use crate::sh::root;
use crate::times::Skipped;
use anyhow::{Context, Result, bail};
use image::Image;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// The emulator and the packages it needs. `ipvsadm` is only used to inspect the load balancer.
const PACKAGES: [(&str, &str); 3] = [
    ("qemu-system-x86", "/usr/bin/qemu-system-x86_64"),
    ("ipvsadm", "/usr/sbin/ipvsadm"),
    ("busybox-static", "/bin/busybox"),
];
const FILE_SERVER: &str = "/usr/lib/qemu/virtiofsd";
/// How long to wait for a virtiofs server's socket, which the server creates first.
const SOCKET_DEADLINE: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(10);
/// The guest's kernel command line. Without `tsc=reliable`, the kernel reads the time from an emulated device, which
/// makes every program several times slower. The other options save a little more.
const KERNEL_OPTIONS: &str = "console=ttyS0 quiet panic=-1 tsc=reliable mitigations=off init_on_alloc=0";
/// A separate in-memory filesystem in the guest, on which overlays can be mounted.
pub(crate) const SCRATCH: &str = "/mnt";
/// Number of console lines included in an error.
const CONSOLE_LINES: usize = 30;

/// A command and the settings of the virtual machine that runs it.
pub(crate) struct Job<'a> {
    /// Program and arguments, as they would be run here from the workspace's root.
    pub(crate) command: &'a [String],
    /// Environment variables for the command, in addition to `PATH`.
    pub(crate) environment: &'a [(String, String)],
    pub(crate) memory_mib: u32,
    pub(crate) processors: u32,
    pub(crate) timeout: Duration,
}

/// Runs a command in a virtual machine, streams its output, and returns its exit code.
///
/// # Errors
/// The virtual machine cannot be started, crashes, or times out.
pub(crate) fn run(job: &Job<'_>) -> Result<u8> {
    let image = prepare()?;
    Machine::start(&image, job)?.finish(job.timeout)
}

/// Installs the emulator and unpacks the kernel, unless already done.
///
/// # Errors
/// The packages cannot be obtained.
pub(crate) fn prepare() -> Result<Image> {
    if !cfg!(target_arch = "x86_64") {
        return Err(Skipped("the virtual machine runs x86-64 programs only").into());
    }
    setup::install(&PACKAGES)?;
    image::prepare()
}

/// A running virtual machine. Dropping it stops it.
struct Machine {
    directory: TempDir,
    emulator: Child,
    servers: Vec<Child>,
}

impl Machine {
    fn start(image: &Image, job: &Job<'_>) -> Result<Self> {
        let directory = tempfile::Builder::new().prefix("skep-vm-").tempdir()?;
        let shared = directory.path().join("job");
        fs::create_dir(&shared)?;
        fs::write(shared.join("start"), include_str!("start.sh"))?;
        fs::write(shared.join("modules"), image.modules.as_os_str().as_encoded_bytes())?;
        fs::write(shared.join("command"), script(job))?;
        File::create(shared.join("output"))?;
        let servers = vec![
            serve_files(Path::new("/"), &directory.path().join("root.sock"), "always")?,
            serve_files(&shared, &directory.path().join("job.sock"), "none")?,
        ];
        let emulator = emulator(image, job, directory.path()).spawn().context("cannot start qemu-system-x86_64")?;
        let machine = Self { directory, emulator, servers };
        Ok(machine)
    }

    fn finish(mut self, timeout: Duration) -> Result<u8> {
        let shared = self.directory.path().join("job");
        let begin = Instant::now();
        let mut output = File::open(shared.join("output"))?;
        loop {
            // Read the exit code before the output, so that no final output is missed.
            let code = fs::read_to_string(shared.join("code")).ok();
            let ended = self.emulator.try_wait()?;
            pass_on(&mut output)?;
            if let Some(code) = code {
                return code.trim().parse().with_context(|| format!("not an exit code: {code}"));
            }
            if let Some(status) = ended {
                bail!("the virtual machine ended before its command ({status}):\n{}", self.console());
            }
            if begin.elapsed() > timeout {
                bail!("the command did not end within {timeout:?}:\n{}", self.console());
            }
            std::thread::sleep(POLL);
        }
    }

    fn console(&self) -> String {
        let text = fs::read(self.directory.path().join("console")).unwrap_or_default();
        let text = String::from_utf8_lossy(&text).into_owned();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(CONSOLE_LINES)..].join("\n")
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        for child in std::iter::once(&mut self.emulator).chain(&mut self.servers) {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

fn pass_on(output: &mut File) -> Result<()> {
    let mut bytes = Vec::new();
    output.read_to_end(&mut bytes)?;
    let mut stdout = std::io::stdout().lock();
    stdout.write_all(&bytes)?;
    stdout.flush()?;
    Ok(())
}

/// Returns the script for the guest's shell: the command with its working directory and environment.
fn script(job: &Job<'_>) -> String {
    let mut text = format!("cd {}\n", quoted(&root().to_string_lossy()));
    let path = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
    let fixed = [("PATH", path), ("HOME", "/root"), ("TMPDIR", SCRATCH)]
        .map(|(name, value)| (name.to_owned(), value.to_owned()));
    for (name, value) in fixed.iter().chain(job.environment) {
        text.push_str(&format!("export {name}={}\n", quoted(value)));
    }
    let words: Vec<String> = job.command.iter().map(|word| quoted(word)).collect();
    text + &words.join(" ") + "\n"
}

fn quoted(word: &str) -> String {
    format!("'{}'", word.replace('\'', r"'\''"))
}

fn serve_files(directory: &Path, socket: &Path, cache: &str) -> Result<Child> {
    let mut child = Command::new(FILE_SERVER)
        .arg(format!("--socket-path={}", socket.display()))
        .args(["-o", &format!("source={}", directory.display()), "-o", &format!("cache={cache}")])
        // Leave the open file limit unchanged: raising it needs a capability that root may lack.
        .args(["-o", "sandbox=chroot", "--rlimit-nofile=0"])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .with_context(|| format!("cannot start {FILE_SERVER}"))?;
    let begin = Instant::now();
    while !socket.exists() {
        let ended: Option<ExitStatus> = child.try_wait()?;
        if ended.is_some() || begin.elapsed() > SOCKET_DEADLINE {
            let _ = child.kill();
            let _ = child.wait();
            bail!("{FILE_SERVER} does not serve {}", directory.display());
        }
        std::thread::sleep(POLL);
    }
    Ok(child)
}

/// Returns the QEMU command. Uses full emulation, because a virtualized host often has a `/dev/kvm` on which a stock
/// kernel never finishes booting.
fn emulator(image: &Image, job: &Job<'_>, directory: &Path) -> Command {
    let mut command = Command::new("qemu-system-x86_64");
    let memory = format!("memory-backend-memfd,id=memory,size={}M,share=on", job.memory_mib);
    command
        .args(["-accel", "tcg", "-machine", "q35,memory-backend=memory", "-cpu", "max"])
        .args(["-smp", &job.processors.to_string(), "-m", &format!("{}M", job.memory_mib), "-object", &memory])
        .args(["-nodefaults", "-no-user-config", "-display", "none", "-no-reboot"])
        .arg("-serial")
        .arg(format!("file:{}", directory.join("console").display()))
        .arg("-kernel")
        .arg(&image.kernel)
        .arg("-initrd")
        .arg(&image.initramfs)
        .args(["-append", KERNEL_OPTIONS]);
    for tag in ["root", "job"] {
        let socket: PathBuf = directory.join(format!("{tag}.sock"));
        command.arg("-chardev").arg(format!("socket,id={tag},path={}", socket.display()));
        command.args(["-device", &format!("vhost-user-fs-pci,chardev={tag},tag={tag}")]);
    }
    command.stdin(Stdio::null()).stdout(Stdio::null());
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_guest_gets_every_word_as_it_is() {
        let job = Job {
            command: &["echo".into(), "it's".into(), "$HOME".into()],
            environment: &[("A".into(), "b c".into())],
            memory_mib: 1,
            processors: 1,
            timeout: Duration::ZERO,
        };
        let text = script(&job);
        assert!(text.contains("export A='b c'\n"), "{text}");
        assert!(text.ends_with("'echo' 'it'\\''s' '$HOME'\n"), "{text}");
    }
}
