//! The command lines that are tried: stock docker of two generations, and our own.

use anyhow::{Result, anyhow, ensure};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

/// One client program.
#[derive(Debug, Clone)]
pub struct Client {
    /// Shown in test names.
    pub label: &'static str,
    pub program: PathBuf,
}

impl Client {
    /// The newest stock client, with its plugins.
    #[must_use]
    pub fn newer_docker() -> Self {
        Self { label: "docker_newer", program: environment("SKEP_TEST_DOCKER_NEWER") }
    }

    /// The client of Docker 29, unless `cargo xtask test` could not get it.
    #[must_use]
    pub fn docker_29() -> Option<Self> {
        std::env::var_os("SKEP_TEST_DOCKER_29").map(|program| Self { label: "docker_29", program: program.into() })
    }

    /// The stock client that is always there.
    #[must_use]
    pub fn debian_docker() -> Self {
        Self { label: "docker_20_10", program: environment("SKEP_TEST_DOCKER") }
    }

    /// Our own command line.
    #[must_use]
    pub fn skep() -> Self {
        Self { label: "skep", program: environment("SKEP_TEST_SKEP") }
    }

    /// Folder of this program's plugins, if it came with some.
    #[must_use]
    pub fn plugins(&self) -> Option<PathBuf> {
        let tree = self.program.parent()?.parent()?;
        Some(tree.join("libexec/docker/cli-plugins")).filter(|folder| folder.exists())
    }

    /// A command that talks to the daemon on `socket`.
    #[must_use]
    pub fn command(&self, socket: &str, args: &[&str]) -> Command {
        let mut command = Command::new(&self.program);
        command
            .args(args)
            .env("DOCKER_HOST", format!("unix://{socket}"))
            // The stock client asks for a plugin otherwise; the classic builder is what we serve.
            .env("DOCKER_BUILDKIT", "0")
            .env("DOCKER_CLI_HINTS", "false")
            .stdin(Stdio::null());
        command
    }
}

/// Folder for the machines' disks: beside the program `skep`, or what `SKEP_TEST_SCRATCH` names. In a
/// virtual machine our own folder is on overlayfs, which cannot hold containers.
#[must_use]
pub fn scratch() -> PathBuf {
    let beside = || environment("SKEP_TEST_SKEP").parent().map_or_else(|| PathBuf::from("."), Path::to_path_buf);
    std::env::var_os("SKEP_TEST_SCRATCH").map_or_else(beside, PathBuf::from)
}

/// A file that `cargo xtask test` prepared.
///
/// # Panics
/// When the variable is missing: the tests only make sense started by that command.
#[must_use]
pub fn environment(name: &str) -> PathBuf {
    std::env::var_os(name).map(PathBuf::from).unwrap_or_else(|| panic!("{name} is not set; run `cargo xtask test`"))
}

/// Trimmed standard output of a run that must succeed.
///
/// # Errors
/// With both outputs when it fails.
pub fn success(output: &Output) -> Result<String> {
    ensure!(output.status.success(), "{}: {}{}", output.status, text(&output.stdout), text(&output.stderr));
    Ok(text(&output.stdout).trim_end().to_owned())
}

/// Trimmed standard error of a run that must fail.
///
/// # Errors
/// When it succeeds.
pub fn failure(output: &Output) -> Result<String> {
    if output.status.success() {
        return Err(anyhow!("should have failed but printed: {}", text(&output.stdout)));
    }
    Ok(text(&output.stderr).trim_end().to_owned())
}

fn text(bytes: &[u8]) -> std::borrow::Cow<'_, str> {
    String::from_utf8_lossy(bytes)
}
