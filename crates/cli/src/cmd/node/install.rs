//! Copies a release to a server and installs it there.

use super::release::{Artifact, Release};
use super::server::Server;
use crate::client::ssh::SshSession;
use anyhow::{Context, Result, bail, ensure};
use std::process::Stdio;
use tokio::io::{AsyncBufReadExt, BufReader};

/// What the released program needs. `install.sh` checks the same.
const GLIBC_MIN: (u32, u32) = (2, 34);
/// Makes a directory, prints its path, and removes it when the session ends, however that happens. It is not under
/// `/tmp`, where hardened servers forbid running programs.
const DIRECTORY_SCRIPT: &str = r#"mkdir -p /usr/local/lib; directory=$(mktemp -d /usr/local/lib/skep-install.XXXXXX)
trap 'rm -rf "$directory"' EXIT; trap 'exit 1' HUP PIPE TERM; echo "$directory"; read -r _"#;
/// Saves its input in the directory `$1`, and checks it against the checksum `$2`.
const RECEIVE_SCRIPT: &str = r#"cd "$1"; cat >received; echo "$2  received" | sha256sum -c >/dev/null"#;
const UNPACK_ARCHIVE_SCRIPT: &str = r#"cd "$1"; tar -xzof received --strip-components=1"#;
const RENAME_SCRIPT: &str = r#"chmod 755 received; mv received "./$3""#;
const UNPACK_PACKAGE_SCRIPT: &str = r#"cd "$1"; dpkg-deb --extract received .; ln -s usr/bin/skep skep"#;
/// Runs an installer in the directory `$1`. A lost connection must not end it halfway, so the directory is renamed out
/// of the reach of `DIRECTORY_SCRIPT`, and the output goes to a file.
const INSTALL_SCRIPT: &str = r#"directory=$1.busy; mv "$1" "$directory"; shift; trap 'rm -rf "$directory"' EXIT
cd "$directory"; umask 022; "$@" >log 2>&1 || { tail -n 20 log >&2; exit 1; }"#;

/// A release that is unpacked on a server, and is known to run there. Its files are removed when it is dropped.
pub(super) struct StagedRelease<'a> {
    server: &'a Server,
    directory: String,
    _directory_guard: BufReader<SshSession>,
}

impl<'a> StagedRelease<'a> {
    /// Sends `release` to `server`, without changing what is installed.
    ///
    /// # Errors
    /// The server has no systemd, the release has no file for it, or the program does not run on it.
    pub(super) async fn upload(server: &'a Server, release: &Release) -> Result<Self> {
        ensure!(
            server.facts.has_systemd,
            "{server}: systemd does not run there; install skep {} and start its daemon yourself, then run this again",
            release.version
        );
        // An older system that has skep is upgraded with its owner's own build.
        if let Some((major, minor)) = server.facts.glibc.filter(|found| *found < GLIBC_MIN && !server.facts.has_skep) {
            bail!(
                "{server}: has glibc {major}.{minor}, and skep needs {}.{}; use Debian 12, Ubuntu 22.04, RHEL 9 or \
                 later, or build skep there and install it with install.sh --binary",
                GLIBC_MIN.0,
                GLIBC_MIN.1
            );
        }
        let artifact = release.artifact_for(&server.facts).await.with_context(|| server.to_string())?;
        println!("{server}: sending skep {}", release.version);
        let mut guard = BufReader::new(server.ssh.spawn(&["sh", "-ec", DIRECTORY_SCRIPT], Stdio::inherit()).await?);
        let mut line = String::new();
        guard.read_line(&mut line).await?;
        ensure!(line.starts_with('/'), "{server}: cannot create a directory in /usr/local/lib");
        let directory = line.trim_end();
        let received = send_release(server, &artifact, directory).await;
        received.with_context(|| format!("{server}: cannot unpack skep in {directory}"))?;
        let staged = Self { server, directory: directory.to_owned(), _directory_guard: guard };
        server.run(&[&staged.program(), "--version"]).await.with_context(|| {
            format!("{server}: this build of skep does not run there; use --release with one for its libraries")
        })?;
        Ok(staged)
    }

    /// The path of the unpacked program.
    pub(super) fn program(&self) -> String {
        format!("{}/skep", self.directory)
    }

    /// Installs the release and restarts the daemon. Containers keep running.
    ///
    /// # Errors
    /// The installer fails, or the daemon does not start.
    pub(super) async fn install(self) -> Result<()> {
        let server = self.server;
        let installer = match server.facts.has_package {
            true => &["dpkg", "--install", "received"][..],
            false => &["./install.sh"],
        };
        let words = [&["sh", "-ec", INSTALL_SCRIPT, "sh", &self.directory], installer].concat();
        server.run(&words).await.with_context(|| format!("{server}: cannot install skep"))?;
        ensure!(
            server.daemon_info().await?.is_some(),
            "{server}: the daemon does not respond after the installation; see 'journalctl -u skep' there"
        );
        Ok(())
    }
}

async fn send_release(server: &Server, artifact: &Artifact, directory: &str) -> Result<()> {
    let send = async |file: &Artifact, then: &str, name: &str| {
        let script = format!("{RECEIVE_SCRIPT}; {then}");
        let words = ["sh", "-ec", &script, "sh", directory, &file.sha256, name];
        server.run_with_input(&words, file.content.as_slice()).await.map(drop)
    };
    if server.facts.has_package {
        return send(artifact, UNPACK_PACKAGE_SCRIPT, "").await;
    }
    if server.facts.has_tar {
        return send(artifact, UNPACK_ARCHIVE_SCRIPT, "").await;
    }
    for (name, file) in artifact.unpack()? {
        send(&file, RENAME_SCRIPT, &name).await?;
    }
    Ok(())
}
