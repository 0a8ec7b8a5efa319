//! The two places to which a project is deployed.

use crate::data;
use crate::machine::{Machine, base_archive, lab_options};
use crate::programs::{EngineKind, Programs};
use anyhow::{Context, Result};
use skep_lab::client::success;
use skep_lab::{Lab, Node, wait};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// A project is given by its directory, whose name is also its own.
pub(super) trait Site {
    fn lab(&self) -> &Lab;

    /// Deploys the project with the variable `ROUND`, and waits until it runs.
    fn deploy(&self, project: &Path, round: &str) -> Result<()>;

    fn logs(&self, project: &Path, service: &str) -> Result<String>;

    fn exec(&self, project: &Path, service: &str, command: &[&str]) -> Result<String>;

    fn remove(&self, project: &Path) -> Result<()>;

    fn projects_directory(&self) -> PathBuf {
        self.lab().node(1).scratch().join("projects")
    }
}

/// One machine with Docker.
pub(super) struct ComposeHost {
    machine: Machine,
    program: PathBuf,
}

impl ComposeHost {
    pub(super) fn start(programs: &Programs) -> Result<Self> {
        let machine = Machine::start(EngineKind::Docker, programs)?;
        build_image(machine.lab.node(1))?;
        Ok(Self { machine, program: programs.compose.clone().context("the path of Compose is not given")? })
    }

    fn run(&self, project: &Path, round: &str, arguments: &[&str]) -> Result<String> {
        let mut command = client_command(&self.program, project, round, arguments);
        command.env("DOCKER_HOST", format!("unix://{}", self.lab().node(1).socket()));
        success(&self.lab().spawn_outside(command)?.wait_with_output()?)
    }
}

impl Site for ComposeHost {
    fn lab(&self) -> &Lab {
        &self.machine.lab
    }

    fn deploy(&self, project: &Path, round: &str) -> Result<()> {
        self.run(project, round, &["--progress", "quiet", "up", "--detach"]).map(drop)
    }

    fn logs(&self, project: &Path, service: &str) -> Result<String> {
        self.run(project, "", &["logs", "--no-log-prefix", service])
    }

    fn exec(&self, project: &Path, service: &str, command: &[&str]) -> Result<String> {
        self.run(project, "", &[&["exec", "-T", service], command].concat())
    }

    fn remove(&self, project: &Path) -> Result<()> {
        self.run(project, "", &["down", "--volumes"]).map(drop)
    }
}

/// Three nodes, and a laptop with an administrator's key.
pub(super) struct Swarm {
    lab: Lab,
    program: PathBuf,
    key: String,
}

impl Swarm {
    pub(super) fn start(programs: &Programs) -> Result<Self> {
        let lab = Lab::up(&lab_options(EngineKind::Skep, programs).hosts(&["one", "two", "three"]))?;
        lab.form_swarm(1, &[])?;
        let manager = lab.node(1);
        let archive = manager.scratch().join("base.tar");
        std::fs::write(&archive, base_archive(programs)?)?;
        manager.ok(&["import", &archive.to_string_lossy(), "base"])?;
        build_image(manager)?;
        let key = manager.ok(&["access", "create", "laptop", "--role", "admin"])?;
        let swarm = Self { lab, program: programs.skep.clone(), key };
        // The machines share this file system, but a server must not find the laptop's files.
        let projects = swarm.projects_directory();
        std::fs::create_dir_all(&projects)?;
        for node in swarm.lab.nodes() {
            node.inside_ok(&["mount", "-t", "tmpfs", "tmpfs", &projects.to_string_lossy()])?;
        }
        wait::until("the port of keys", || swarm.run(&projects, "", &["node", "ls"]))?;
        Ok(swarm)
    }

    fn run(&self, project: &Path, round: &str, arguments: &[&str]) -> Result<String> {
        let mut command = client_command(&self.program, project, round, arguments);
        command.env("SKEP_ACCESS", &self.key);
        success(&self.lab.spawn_outside(command)?.wait_with_output()?)
    }
}

impl Site for Swarm {
    fn lab(&self) -> &Lab {
        &self.lab
    }

    fn deploy(&self, project: &Path, round: &str) -> Result<()> {
        self.run(project, round, &["deploy", "--progress-timeout", "30s"]).map(drop)
    }

    fn logs(&self, project: &Path, service: &str) -> Result<String> {
        self.run(project, "", &["service", "logs", "--raw", &format!("{}_{service}", name_of(project))])
    }

    fn exec(&self, project: &Path, service: &str, command: &[&str]) -> Result<String> {
        self.run(project, "", &[&["exec", &format!("{}_{service}.1", name_of(project))], command].concat())
    }

    fn remove(&self, project: &Path) -> Result<()> {
        self.run(project, "", &["stack", "rm", "--detach=false", &name_of(project)]).map(drop)
    }
}

fn build_image(node: &Node) -> Result<()> {
    node.ok(&["build", "--tag", "app", &data::path("projects/image").to_string_lossy()]).map(drop)
}

fn client_command(program: &Path, project: &Path, round: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new(program);
    command.args(arguments).current_dir(project).env_clear();
    command.env("HOME", project.with_file_name("home")).env("ROUND", round).env("FROM_SHELL", "shell");
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

fn name_of(project: &Path) -> String {
    project.file_name().unwrap_or_default().to_string_lossy().into_owned()
}
