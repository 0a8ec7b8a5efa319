//! The engines under test, each started in its own network namespace.

use crate::sh::output;
use crate::unpack;
use anyhow::{Context, Result};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// A container engine that serves the Docker API.
pub(crate) trait Engine: Sync {
    fn label(&self) -> &'static str;
    /// Returns the command that starts the engine, with its state in `state` and its socket at `socket`. The engine may
    /// fork helpers.
    fn command(&self, state: &Path, run_directory: &Path, socket: &str) -> Result<Command>;
    /// Returns the helper processes to start before the engine. They stop with the benchmark's namespace.
    fn helpers(&self, state: &Path, run_directory: &Path) -> Result<Vec<Command>>;
    /// Returns whether a command line belongs to the engine's daemon, helpers or shims. Containers do not count.
    fn owns(&self, command_line: &str, run_directory: &str) -> bool;
}

pub(crate) struct Skep {
    pub(crate) program: PathBuf,
    /// The CPU core that the daemon is pinned to, if any.
    pub(crate) core: Option<usize>,
}

impl Engine for Skep {
    fn label(&self) -> &'static str {
        "skep"
    }

    fn command(&self, state: &Path, run_directory: &Path, socket: &str) -> Result<Command> {
        let mut command = match self.core {
            Some(core) => {
                let mut pinned = Command::new("taskset");
                pinned.args(["-c", &core.to_string()]).arg(&self.program);
                pinned
            }
            None => Command::new(&self.program),
        };
        command.arg("daemon").arg("--data-root").arg(state).arg("--exec-root").arg(run_directory);
        command.args(["--host", &format!("unix://{socket}"), "--cgroup-parent", "/skep-bench", "--log-level", "warn"]);
        command.arg("--pidfile").arg(run_directory.join("pid"));
        Ok(command)
    }

    fn helpers(&self, _state: &Path, _run_directory: &Path) -> Result<Vec<Command>> {
        Ok(Vec::new())
    }

    fn owns(&self, command_line: &str, run_directory: &str) -> bool {
        command_line.contains("skep") && command_line.contains(run_directory)
    }
}

/// Docker 28 from Debian, unpacked but not installed.
pub(crate) struct Docker {
    tools: PathBuf,
}

impl Docker {
    pub(crate) fn unpack() -> Result<Self> {
        let tools = unpack::dockerd_28()?;
        output(Command::new(tools.join("usr/sbin/dockerd")).arg("--version")).context("dockerd does not run here")?;
        Ok(Self { tools })
    }

    fn path(&self) -> String {
        let old = std::env::var("PATH").unwrap_or_default();
        format!("{0}/usr/sbin:{0}/usr/bin:{old}:/usr/sbin:/sbin", self.tools.display())
    }
}

impl Engine for Docker {
    fn label(&self) -> &'static str {
        "Docker 28"
    }

    fn command(&self, state: &Path, run_directory: &Path, socket: &str) -> Result<Command> {
        let mut command = Command::new(self.tools.join("usr/sbin/dockerd"));
        command.env("PATH", self.path());
        command.arg("--data-root").arg(state.join("docker")).arg("--exec-root").arg(run_directory.join("docker"));
        command.arg("--pidfile").arg(run_directory.join("pid")).args(["--host", &format!("unix://{socket}")]);
        command.arg("--containerd").arg(run_directory.join("containerd.sock")).args(["--log-level", "warn"]);
        Ok(command)
    }

    fn helpers(&self, state: &Path, run_directory: &Path) -> Result<Vec<Command>> {
        let config = state.join("containerd.toml");
        fs::write(&config, "version = 2\ndisabled_plugins = [\"io.containerd.grpc.v1.cri\"]\n")?;
        let mut containerd = Command::new(self.tools.join("usr/bin/containerd"));
        containerd.env("PATH", self.path()).arg("--config").arg(config);
        containerd.arg("--root").arg(state.join("containerd")).arg("--state").arg(run_directory.join("containerd"));
        containerd.arg("--address").arg(run_directory.join("containerd.sock")).args(["--log-level", "warn"]);
        containerd.stdin(Stdio::null());
        Ok(vec![containerd])
    }

    fn owns(&self, command_line: &str, run_directory: &str) -> bool {
        let ours = command_line.contains(run_directory) || command_line.contains(&*self.tools.to_string_lossy());
        ours && ["dockerd", "containerd", "docker-proxy"].iter().any(|name| command_line.contains(name))
    }
}
