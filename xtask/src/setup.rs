//! Installs packages that a fresh Debian lacks. Only packages of the distribution are used, and none that starts a
//! daemon.

use crate::sh::{cmd, output, run, say};
use anyhow::{Context, Result, bail};
use std::path::{Path, PathBuf};

/// Packages for building, each with the file that shows it is there.
const BUILD: [(&str, &str); 3] =
    [("gcc", "/usr/bin/gcc"), ("pkg-config", "/usr/bin/pkg-config"), ("libseccomp-dev", "/usr/include/seccomp.h")];
/// Further packages for testing.
const TESTS: [(&str, &str); 24] = [
    ("busybox-static", "/bin/busybox"),
    ("curl", "/usr/bin/curl"),
    ("iproute2", "/sbin/ip"),
    ("nftables", "/usr/sbin/nft"),
    ("openssl", "/usr/bin/openssl"),
    ("util-linux", "/usr/bin/nsenter"),
    ("docker-registry", "/usr/bin/docker-registry"),
    // Brings the SDK for Python with it.
    ("docker-compose", "/usr/bin/docker-compose"),
    ("e2fsprogs", "/sbin/mkfs.ext4"),
    ("perl-base", "/usr/bin/perl"),
    // Volumes on other machines, one of which a test plays.
    ("sshfs", "/usr/bin/sshfs"),
    ("openssh-server", "/usr/sbin/sshd"),
    // ADD of a repository.
    ("git", "/usr/bin/git"),
    // Servers to install the release on.
    ("debootstrap", "/usr/sbin/debootstrap"),
    // An authority that speaks ACME, and what reads backups of volumes.
    ("pebble", "/usr/bin/pebble"),
    ("zstd", "/usr/bin/zstd"),
    // Clocks that are wrong.
    ("libfaketime", "/usr/lib/x86_64-linux-gnu/faketime"),
    // Services that containers' logs go to.
    ("rsyslog", "/usr/sbin/rsyslogd"),
    ("rsyslog-gnutls", "/usr/share/doc/rsyslog-gnutls"),
    ("golang-go", "/usr/bin/go"),
    ("golang-github-docker-docker-dev", "/usr/share/gocode/src/github.com/docker/docker/client"),
    // SDKs from the registries of their languages.
    ("python3-pip", "/usr/lib/python3/dist-packages/pip"),
    ("nodejs", "/usr/bin/node"),
    ("npm", "/usr/bin/npm"),
];

/// Stops package scripts from starting services, for the time of one installation.
struct PolicyGuard(Option<PathBuf>);

impl PolicyGuard {
    fn new() -> Result<Self> {
        let path = PathBuf::from("/usr/sbin/policy-rc.d");
        if path.exists() {
            return Ok(Self(None));
        }
        std::fs::write(&path, "#!/bin/sh\nexit 101\n").context("cannot write /usr/sbin/policy-rc.d")?;
        run(&mut cmd("chmod", ["755", "/usr/sbin/policy-rc.d"]))?;
        Ok(Self(Some(path)))
    }
}

impl Drop for PolicyGuard {
    fn drop(&mut self) {
        if let Some(path) = &self.0 {
            let _ = std::fs::remove_file(path);
        }
    }
}

/// Installs what building needs.
pub(crate) fn packages_to_build() -> Result<()> {
    install(&BUILD)
}

/// Installs what building and testing need.
pub(crate) fn packages() -> Result<()> {
    install(&[BUILD.as_slice(), &TESTS].concat())
}

/// Installs what is missing of these packages, each given with a file that shows it is there.
pub(crate) fn install(packages: &[(&str, &str)]) -> Result<()> {
    let missing: Vec<&str> =
        packages.iter().filter(|(_, file)| !Path::new(file).exists()).map(|(package, _)| *package).collect();
    if missing.is_empty() {
        return Ok(());
    }
    say(&format!("installing {}", missing.join(" ")));
    if output(&mut cmd("id", ["-u"]))? != "0" {
        bail!("root is needed to install {}; run this command as root", missing.join(" "));
    }
    let _policy = PolicyGuard::new()?;
    run(&mut cmd("apt-get", ["update", "-qq"]))?;
    let args = ["install", "-y", "-qq", "--no-install-recommends"];
    run(cmd("apt-get", args.iter().chain(&missing)).env("DEBIAN_FRONTEND", "noninteractive"))
}
