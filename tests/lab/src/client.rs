//! The clients under test: two generations of the stock Docker CLI, and the skep CLI.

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

    /// Debian's Docker client, which is always available.
    #[must_use]
    pub fn debian_docker() -> Self {
        Self { label: "docker_20_10", program: environment("SKEP_TEST_DOCKER") }
    }

    /// The skep CLI.
    #[must_use]
    pub fn skep() -> Self {
        Self { label: "skep", program: environment("SKEP_TEST_SKEP") }
    }

    /// Returns the directory of this client's plugins, if it has any.
    #[must_use]
    pub fn plugins(&self) -> Option<PathBuf> {
        let tree = self.program.parent()?.parent()?;
        Some(tree.join("libexec/docker/cli-plugins")).filter(|directory| directory.exists())
    }

    /// A command that talks to the daemon on `socket`.
    #[must_use]
    pub fn command(&self, socket: &str, args: &[&str]) -> Command {
        let mut command = Command::new(&self.program);
        command
            .args(args)
            .env("DOCKER_HOST", format!("unix://{socket}"))
            // Otherwise the stock client asks for the buildx plugin; use the classic builder.
            .env("DOCKER_BUILDKIT", "0")
            .env("DOCKER_CLI_HINTS", "false")
            .stdin(Stdio::null());
        command
    }
}

/// Returns the directory for the machines' disks: `SKEP_TEST_SCRATCH` if set, otherwise next to the `skep` binary. In a
/// virtual machine the latter is on overlayfs, which cannot hold containers.
#[must_use]
pub fn scratch() -> PathBuf {
    let beside = || environment("SKEP_TEST_SKEP").parent().map_or_else(|| PathBuf::from("."), Path::to_path_buf);
    std::env::var_os("SKEP_TEST_SCRATCH").map_or_else(beside, PathBuf::from)
}

/// Returns the path in an environment variable set by `cargo xtask test`.
///
/// # Panics
///
/// Panics if the variable is missing, which means that the tests were started another way.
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
