//! A fresh Debian system with real systemd, running in namespaces, for testing skep as an installed service. It cannot
//! see the files of the machine that runs the tests.

use crate::client::{environment, success};
use crate::{Host, KillOnDrop, Node, wait};
use anyhow::{Context, Result, ensure};
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

const FIRST_PROCESS: &str = include_str!("machine.sh");
const NAMESPACES: [&str; 7] = ["unshare", "--mount", "--uts", "--ipc", "--pid", "--fork", "--kill-child"];
const SSHD_LOG: &str = "/var/log/sshd.log";
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// A running Debian machine with the release files in root's home directory. It stops when dropped.
pub struct Machine(KillOnDrop);

impl Machine {
    /// Boots a machine on the network of `host`.
    ///
    /// # Errors
    /// systemd does not come up.
    pub fn beside(host: &Host) -> Result<Self> {
        Self::boot(host.inside(&[]), "server", host.cgroup_parent())
    }

    /// Stops `node`'s daemon and boots a machine with the node's name and network connection.
    ///
    /// # Errors
    /// systemd does not come up.
    pub fn in_place_of(node: &Node) -> Result<Self> {
        node.stop_daemon()?;
        let in_network = crate::host::in_namespace(&node.namespace(), &[]);
        Self::boot(in_network, node.name(), &format!("/{}-debian", node.group()))
    }

    fn boot(mut in_network: Command, name: &str, group: &str) -> Result<Self> {
        in_network.args(NAMESPACES).args(["sh", "-c", FIRST_PROCESS, "sh", name, group]);
        let first = in_network.arg(environment("SKEP_TEST_DEBIAN")).stdin(Stdio::null()).stdout(Stdio::piped());
        let mut machine = Self(KillOnDrop(first.spawn()?));
        // Until then its namespaces are those of the machine that runs the tests.
        let said = BufReader::new(machine.0.0.stdout.take().context("a piped output")?).lines().next().transpose()?;
        ensure!(said.as_deref() == Some("ready"), "{name} does not boot");
        wait::until("systemd to run", || machine.run(&["systemctl", "is-active", "machine.target"]))?;
        for file in fs::read_dir(environment("SKEP_TEST_RELEASE"))? {
            machine.upload(&file?.path())?;
        }
        Ok(machine)
    }

    /// Builds a command that runs as root in root's home directory.
    pub fn command(&self, args: &[&str]) -> Command {
        let of = |kind: &str| format!("/proc/{}/ns/{kind}", self.0.0.id());
        let mut command = Command::new("nsenter");
        command.args(
            [("mount", "mnt"), ("uts", "uts"), ("ipc", "ipc"), ("net", "net"), ("pid", "pid_for_children")]
                .map(|(option, kind)| format!("--{option}={}", of(kind))),
        );
        command.args(["--", "env", "--chdir=/root"]).args(args).stdin(Stdio::null());
        command.env_clear().env("PATH", PATH).env("HOME", "/root");
        command
    }

    /// Output of a command on the machine.
    ///
    /// # Errors
    /// When it fails.
    pub fn run(&self, args: &[&str]) -> Result<String> {
        success(&self.command(args).output()?).with_context(|| args.join(" "))
    }

    /// Runs a shell script on the machine and returns its output.
    ///
    /// # Errors
    /// A command fails.
    pub fn shell(&self, lines: &str) -> Result<String> {
        self.run(&["bash", "-ec", lines])
    }

    /// Writes a file, creating its parent directories.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn write(&self, path: &str, text: &str) -> Result<()> {
        self.run(&["sh", "-ec", r#"mkdir -p "$(dirname "$1")"; printf %s "$2" >"$1""#, "sh", path, text]).map(drop)
    }

    /// Starts sshd, and lets the owner of `public_key` log in as root and as `admin`, who may use sudo without a
    /// password.
    ///
    /// # Errors
    /// sshd does not start.
    pub fn start_sshd(&self, public_key: &str) -> Result<()> {
        self.write("/etc/ssh/authorized_keys", public_key)?;
        // PAM's modules need a machine that has booted completely.
        self.write("/etc/ssh/sshd_config.d/lab.conf", "UsePAM no\nAuthorizedKeysFile /etc/ssh/authorized_keys\n")?;
        self.write("/etc/default/ssh", &format!("SSHD_OPTS=-E{SSHD_LOG}\n"))?;
        self.write("/etc/sudoers.d/admin", "admin ALL=(ALL) NOPASSWD: ALL\n")?;
        let start = r#"useradd --create-home --password '*' admin; echo "127.0.1.1 $(hostname)" >>/etc/hosts
                       systemctl start ssh"#;
        self.shell(start).map(drop)
    }

    /// Returns how many logins sshd has accepted.
    ///
    /// # Errors
    /// sshd has not been started.
    pub fn ssh_logins(&self) -> Result<usize> {
        Ok(self.run(&["cat", SSHD_LOG])?.matches("Accepted publickey").count())
    }

    /// Copies a file to root's home.
    ///
    /// # Errors
    /// When it cannot be read or written.
    pub fn upload(&self, file: &Path) -> Result<()> {
        let mut copy = self.command(&["cp", "/dev/stdin"]);
        success(&copy.arg(file.file_name().context("no file")?).stdin(File::open(file)?).output()?).map(drop)
    }
}
