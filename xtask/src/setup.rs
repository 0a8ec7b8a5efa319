//! Installs packages that a fresh Debian lacks. Only packages of the distribution are used, and none that starts a
//! daemon.

use crate::sh::{cmd, output, run, say};
use anyhow::{Context, Result, bail};
use std::path::{Path, PathBuf};

/// Packages needed for building, each with a file that indicates it is installed.
const BUILD: [(&str, &str); 3] =
    [("gcc", "/usr/bin/gcc"), ("pkg-config", "/usr/bin/pkg-config"), ("libseccomp-dev", "/usr/include/seccomp.h")];
pub(crate) const MINISIGN: (&str, &str) = ("minisign", "/usr/bin/minisign");
/// Additional packages needed for testing.
const TESTS: [(&str, &str); 29] = [
    ("busybox-static", "/bin/busybox"),
    ("curl", "/usr/bin/curl"),
    ("iproute2", "/sbin/ip"),
    ("nftables", "/usr/sbin/nft"),
    ("openssl", "/usr/bin/openssl"),
    ("util-linux", "/usr/bin/nsenter"),
    ("docker-registry", "/usr/bin/docker-registry"),
    // Also installs the Python SDK.
    ("docker-compose", "/usr/bin/docker-compose"),
    ("e2fsprogs", "/sbin/mkfs.ext4"),
    // A file system with reflinks, for snapshots of volumes.
    ("xfsprogs", "/sbin/mkfs.xfs"),
    ("perl-base", "/usr/bin/perl"),
    // For remote volumes; a test acts as the remote host.
    ("sshfs", "/usr/bin/sshfs"),
    ("openssh-server", "/usr/sbin/sshd"),
    // For ADD of a git repository.
    ("git", "/usr/bin/git"),
    // For fresh servers to install the release on.
    ("debootstrap", "/usr/sbin/debootstrap"),
    // An ACME certificate authority, and the tool that reads volume backups.
    ("pebble", "/usr/bin/pebble"),
    ("zstd", "/usr/bin/zstd"),
    // For checking and restoring backup repositories without skep.
    ("restic", "/usr/bin/restic"),
    // A load balancer in front of the proxy, and the tool that writes password files.
    ("haproxy", "/usr/sbin/haproxy"),
    ("apache2-utils", "/usr/bin/htpasswd"),
    // An authoritative DNS server, for the DNS-01 challenge.
    ("knot", "/usr/sbin/knotd"),
    // For what an observer between the nodes sees.
    ("tcpdump", "/usr/bin/tcpdump"),
    // For the signature of a release.
    MINISIGN,
    // For simulating clock skew.
    ("libfaketime", "/usr/lib/x86_64-linux-gnu/faketime"),
    // Servers that receive container logs.
    ("rsyslog", "/usr/sbin/rsyslogd"),
    ("rsyslog-gnutls", "/usr/share/doc/rsyslog-gnutls"),
    ("golang-go", "/usr/bin/go"),
    ("golang-github-docker-docker-dev", "/usr/share/gocode/src/github.com/docker/docker/client"),
    // For installing SDKs from their languages' package registries.
    ("python3-pip", "/usr/lib/python3/dist-packages/pip"),
];

/// Prevents package scripts from starting services during an installation.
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

/// Installs the packages needed for building.
pub(crate) fn packages_to_build() -> Result<()> {
    install(&BUILD)
}

/// Installs the packages needed for building and testing.
pub(crate) fn packages() -> Result<()> {
    install(&[BUILD.as_slice(), &TESTS].concat())
}

/// Installs the missing packages. Each is given with a file that indicates it is installed.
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
