//! Debian's Docker, running on a [`Host`] or on a machine next to it.

use crate::client::{environment, success};
use crate::host::in_namespace;
use crate::{Cli, Client, Host, wait};
use anyhow::{Context, Result, ensure};
use std::fs::{self, File};
use std::ops::Deref;
use std::path::PathBuf;
use std::process::{Command, Stdio};

/// Address of Docker's machine, on its loopback.
pub const DOCKER_ADDRESS: &str = "10.98.0.1";

/// A dockerd in a network namespace named after the host, so that it is cleaned up with the host.
pub struct Docker {
    cli: Cli,
    namespace: String,
}

impl Deref for Docker {
    type Target = Cli;

    fn deref(&self) -> &Cli {
        &self.cli
    }
}

impl Docker {
    /// Starts dockerd with the image `busybox`.
    ///
    /// # Errors
    /// dockerd does not respond.
    pub fn start(host: &Host) -> Result<Self> {
        let name = host.exec_root().file_name().and_then(|name| name.to_str()).context("a host has a name")?;
        let namespace = format!("{name}h2");
        for line in [
            format!("netns add {namespace}"),
            format!("-n {namespace} link set lo up"),
            format!("-n {namespace} addr add {DOCKER_ADDRESS}/32 dev lo"),
        ] {
            ensure!(Command::new("ip").args(line.split(' ')).status()?.success(), "ip {line}");
        }
        Self::start_in(host, namespace)
    }

    /// The same on the host itself, beside skep.
    ///
    /// # Errors
    /// dockerd does not respond.
    pub fn start_on(host: &Host) -> Result<Self> {
        Self::start_in(host, host.namespace.clone())
    }

    fn start_in(host: &Host, namespace: String) -> Result<Self> {
        let run = host.exec_root().join("docker");
        let state = host.scratch().join("docker");
        fs::create_dir_all(&run)?;
        fs::create_dir_all(&state)?;
        let socket = run.join("docker.sock").to_string_lossy().into_owned();
        let containerd = run.join("containerd.sock");
        let config = state.join("containerd.toml");
        fs::write(&config, "version = 2\ndisabled_plugins = [\"io.containerd.grpc.v1.cri\"]\n")?;
        let log = File::options().create(true).append(true).open(state.join("log"))?;
        let tools = environment("SKEP_TEST_DOCKERD");
        let path = format!("{0}/usr/sbin:{0}/usr/bin:/usr/sbin:/usr/bin:/sbin:/bin", tools.display());
        // Both run in one mount namespace, so their mounts disappear with them.
        let script = "containerd --config \"$1\" --root \"$2/containerd\" --state \"$3/containerd\" --address \"$4\" \
                      --log-level warn & exec dockerd --data-root \"$2/docker\" --exec-root \"$3/docker\" --pidfile \
                      \"$3/pid\" --host \"unix://$5\" --containerd \"$4\" --cgroup-parent \"$6\" --log-level warn";
        let words: [PathBuf; 6] = [config, state, run, containerd, socket.clone().into(), host.cgroup_parent().into()];
        in_namespace(&namespace, &["unshare", "--mount", "--propagation", "slave", "sh", "-c", script, "sh"])
            .args(words)
            .env("PATH", path)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()?;
        let docker = Self { cli: Cli::new(Client::debian_docker(), socket), namespace };
        wait::until("Docker's first answer", || docker.ok(&["version"]))?;
        docker.ok(&[
            "import",
            "-c",
            "CMD [\"sh\"]",
            &environment("SKEP_TEST_BUSYBOX_TAR").to_string_lossy(),
            "busybox",
        ])?;
        Ok(docker)
    }

    /// Runs a command on Docker's machine and returns its output.
    ///
    /// # Errors
    /// The command fails.
    pub fn inside_ok(&self, args: &[&str]) -> Result<String> {
        success(&in_namespace(&self.namespace, args).output()?).with_context(|| args.join(" "))
    }

    /// Lists the Docker state that an import must leave unchanged.
    ///
    /// # Errors
    /// dockerd does not respond.
    pub fn state(&self) -> Result<String> {
        let swarm: [&[&str]; 3] = [
            &["service", "ls", "--format", "{{.Name}} {{.Image}} {{.Mode}}"],
            &["secret", "ls", "-q"],
            &["config", "ls", "-q"],
        ];
        let machine: [&[&str]; 4] =
            [&["network", "ls", "-q"], &["image", "ls", "-aq"], &["ps", "-aq"], &["volume", "ls", "-q"]];
        let mut state = String::new();
        let is_manager = self.ok(&["info", "--format", "{{.Swarm.ControlAvailable}}"])? == "true";
        for words in swarm.iter().filter(|_| is_manager).chain(&machine) {
            state += &self.ok(words)?;
            state.push('\n');
        }
        Ok(state)
    }
}
