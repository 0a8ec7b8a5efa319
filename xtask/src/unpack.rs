//! Unpacks clients from Debian packages into the target directory without installing them, so no second daemon starts
//! and the host is unchanged.

use crate::setup;
use crate::sh::{cmd, output, run, say, target};
use anyhow::{Context, Result};
use std::fs;
use std::path::{Path, PathBuf};

/// Debian 12.
const RELEASE: &str = "bookworm";
/// A newer Debian release, whose Go binaries still run with Debian 12's C library.
const NEWER_RELEASE: &str = "forky";
/// The keyring that verifies all Debian releases.
const KEYRING: &str = "/usr/share/keyrings/debian-archive-keyring.gpg";
/// The packages of the newest Docker CLI and its plugins.
const NEWER_CLIENTS: [&str; 3] = ["docker-cli", "docker-buildx", "docker-compose"];
/// The packages of the newest Docker daemon.
const NEWER_DAEMON: [&str; 3] = ["docker.io", "containerd", "golang-github-docker-docker-dev"];
const IPTABLES: (&str, &str) = ("iptables", "/usr/sbin/iptables");

/// Returns the stock Docker CLI of the Debian release that this host runs.
pub(crate) fn docker_cli() -> Result<PathBuf> {
    let directory = target().join("tools/docker.io");
    let program = directory.join("usr/bin/docker");
    if !program.exists() {
        say("unpacking the stock docker command line from Debian's docker.io package");
        run(&mut cmd("apt-get", ["update", "-qq"]))?;
        unpack(&["docker.io"], &[], &directory)?;
    }
    Ok(program)
}

/// Returns the Docker CLI of a newer Debian release. Its buildx and compose plugins are in the same tree.
pub(crate) fn newer_docker_cli() -> Result<PathBuf> {
    let directory = target().join("tools/docker-newer");
    let program = directory.join("usr/bin/docker");
    if !program.exists() {
        say(&format!("unpacking {} of Debian's {NEWER_RELEASE}", NEWER_CLIENTS.join(", ")));
        let lists = tempfile::tempdir()?;
        let options = other_release(NEWER_RELEASE, lists.path())?;
        run(cmd("apt-get", &options).args(["update", "-qq"]))?;
        unpack(&NEWER_CLIENTS, &options, &directory)?;
    }
    Ok(program)
}

/// Returns the directory with Debian 12's Docker daemon, version 20.10.
pub(crate) fn dockerd_20() -> Result<PathBuf> {
    let directory = target().join("tools/dockerd");
    if !directory.join("usr/sbin/dockerd").exists() {
        say("unpacking Debian's docker.io, containerd and runc");
        setup::install(&[IPTABLES])?;
        run(&mut cmd("apt-get", ["update", "-qq"]))?;
        unpack(&["docker.io", "containerd", "runc"], &[], &directory)?;
    }
    Ok(directory)
}

/// Returns the directory with the Docker daemon of a newer Debian release, and the description of its API.
pub(crate) fn dockerd_28() -> Result<PathBuf> {
    let directory = target().join("tools/dockerd-28");
    setup::install(&[IPTABLES])?;
    if !directory.exists() {
        say(&format!("unpacking {} of Debian's {NEWER_RELEASE}", NEWER_DAEMON.join(", ")));
        let lists = tempfile::tempdir()?;
        let options = other_release(NEWER_RELEASE, lists.path())?;
        run(cmd("apt-get", &options).args(["update", "-qq"]))?;
        let packages = tempfile::tempdir()?;
        download(&NEWER_DAEMON, &options, packages.path())?;
        // The newer release's runc needs a newer C library.
        download(&["runc", "tini"], &[], packages.path())?;
        extract(packages.path(), &directory)?;
    }
    Ok(directory)
}

/// The client of Docker 29, from conda-forge. `None` without micromamba: its scenario is then reported as skipped.
pub(crate) fn docker_29_cli() -> Result<Option<PathBuf>> {
    from_conda_forge(&["docker-cli=29"], "docker-29", "docker")
}

/// An S3 server, from conda-forge. `None` without micromamba: its scenario is then reported as skipped.
pub(crate) fn minio() -> Result<Option<PathBuf>> {
    from_conda_forge(&["minio-server"], "minio", "minio")
}

/// A client of the API in tests, and a peer of skep's proxy in benchmarks, from conda-forge. `None` without micromamba.
pub(crate) fn traefik() -> Result<Option<PathBuf>> {
    from_conda_forge(&["traefik=3"], "traefik", "traefik")
}

/// The dependency checker, from conda-forge, because building it takes longer than building skep. `None` without
/// micromamba.
pub(crate) fn cargo_deny() -> Result<Option<PathBuf>> {
    from_conda_forge(&["cargo-deny"], "cargo-deny", "cargo-deny")
}

/// `None` without micromamba.
pub(crate) fn mdbook() -> Result<Option<PathBuf>> {
    from_conda_forge(&["mdbook"], "mdbook", "mdbook")
}

/// A `rustc` with the standard library of another target, from conda-forge. `None` without micromamba.
pub(crate) fn rust_with_target(target: &str) -> Result<Option<PathBuf>> {
    from_conda_forge(&["rust=1.96", &format!("rust-std-{target}=1.96")], &format!("rust-{target}"), "rustc")
}

fn from_conda_forge(packages: &[&str], directory: &str, program: &str) -> Result<Option<PathBuf>> {
    let directory = target().join("tools").join(directory);
    let program = directory.join("bin").join(program);
    if program.exists() {
        return Ok(Some(program));
    }
    match cmd("micromamba", ["--version"]).output() {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        found => found.context("cannot run micromamba")?,
    };
    say(&format!("installing {} from conda-forge", packages.join(" and ")));
    let create = ["create", "--yes", "--quiet", "--override-channels", "--channel", "conda-forge", "--prefix"];
    output(cmd("micromamba", create).arg(&directory).args(packages))?;
    Ok(Some(program))
}

/// Returns the directory with Debian's static busybox for arm64, and the emulator that runs arm64 programs.
pub(crate) fn arm64_programs() -> Result<PathBuf> {
    let directory = target().join("tools/arm64-programs");
    if !directory.exists() {
        say("unpacking busybox for arm64, and its emulator");
        AptWithArm64::update()?.unpack(&["busybox-static:arm64", "qemu-user-static"], &directory)?;
    }
    Ok(directory)
}

/// Returns the root filesystem of a fresh Debian installation, used as a server in tests.
pub(crate) fn fresh_debian() -> Result<PathBuf> {
    let directory = target().join("tools/debian-server");
    if !directory.exists() {
        say("making a fresh Debian to install the release on");
        let partial = tempfile::tempdir_in(target())?;
        let root = partial.path().join("root");
        // Use a mount namespace, so that `/proc` does not stay mounted there after an interruption.
        let packages = "--include=systemd,curl,man-db,procps,openssh-server,sudo";
        let args = ["--mount", "debootstrap", "--variant=minbase", packages, RELEASE];
        output(cmd("unshare", args).arg(&root).arg(mirror()?))?;
        fs::create_dir_all(target().join("tools"))?;
        fs::rename(root, &directory)?;
    }
    Ok(directory)
}

/// Returns the Debian mirror that this host uses.
pub(crate) fn mirror() -> Result<String> {
    // apt knows the mirror only after it has downloaded the package lists.
    run(&mut cmd("apt-get", ["update", "-qq"]))?;
    let wanted = ["indextargets", "--format", "$(REPO_URI)", "Created-By: Packages", "Origin: Debian", "Label: Debian"];
    let mirrors = output(&mut cmd("apt-get", wanted))?;
    mirrors.lines().next().map(str::to_owned).context("apt knows no mirror of Debian's")
}

/// Returns apt options that select only the given release, from this host's mirror.
fn other_release(release: &str, directory: &Path) -> Result<Vec<String>> {
    let mirror = mirror()?;
    let sources = directory.join("sources.list");
    fs::write(&sources, format!("deb [signed-by={KEYRING}] {mirror} {release} main\n"))?;
    let selection = [&*format!("Dir::Etc::sourcelist={}", sources.display()), "Dir::Etc::sourceparts=/dev/null"];
    with_own_lists(&selection, directory)
}

/// apt with this host's sources, and with package lists of its own that include arm64.
pub(crate) struct AptWithArm64 {
    options: Vec<String>,
    _lists: tempfile::TempDir,
}

impl AptWithArm64 {
    /// Downloads the package lists.
    pub(crate) fn update() -> Result<Self> {
        let lists = tempfile::tempdir()?;
        let options = with_own_lists(&["APT::Architectures::=amd64", "APT::Architectures::=arm64"], lists.path())?;
        run(cmd("apt-get", &options).args(["update", "-qq"]))?;
        Ok(Self { options, _lists: lists })
    }

    /// Returns the dependency of `package` whose name starts with `prefix`.
    pub(crate) fn find_dependency(&self, package: &str, prefix: &str) -> Result<String> {
        let listed = output(cmd("apt-cache", &self.options).env("LC_ALL", "C").args(["depends", package]))?;
        let mut names = listed.lines().filter_map(|line| line.trim().strip_prefix("Depends: "));
        let name = names.find(|name| name.starts_with(prefix));
        name.map(str::to_owned).with_context(|| format!("Debian's {package} depends on no package named {prefix}*"))
    }

    /// Unpacks packages into `directory`, which is created atomically.
    pub(crate) fn unpack(&self, packages: &[&str], directory: &Path) -> Result<()> {
        unpack(packages, &self.options, directory)
    }
}

/// Returns apt options for the settings in `selection`, which keep the package lists in `directory`.
fn with_own_lists(selection: &[&str], directory: &Path) -> Result<Vec<String>> {
    fs::create_dir_all(directory.join("lists/partial"))?;
    fs::create_dir_all(directory.join("cache/archives/partial"))?;
    let path = |name: &str| directory.join(name).display().to_string();
    let options = [
        format!("Dir::State::lists={}", path("lists")),
        format!("Dir::Cache={}", path("cache")),
        "Acquire::Languages=none".to_owned(),
        "Acquire::IndexTargets::deb::DEP-11::DefaultEnabled=false".to_owned(),
        "APT::Sandbox::User=root".to_owned(),
    ];
    let options = selection.iter().map(ToString::to_string).chain(options);
    Ok(options.flat_map(|option| ["-o".to_owned(), option]).collect())
}

/// Downloads packages and unpacks them into `directory`, which is created atomically.
fn unpack(packages: &[&str], options: &[String], directory: &Path) -> Result<()> {
    let downloads = tempfile::tempdir()?;
    download(packages, options, downloads.path())?;
    extract(downloads.path(), directory)
}

fn download(packages: &[&str], options: &[String], downloads: &Path) -> Result<()> {
    let apt = ["-o", "APT::Sandbox::User=root", "download", "-qq"];
    run(cmd("apt-get", options).args(apt).args(packages).current_dir(downloads))
}

fn extract(downloads: &Path, directory: &Path) -> Result<()> {
    let partial = directory.with_extension("partial");
    if partial.exists() {
        fs::remove_dir_all(&partial)?;
    }
    fs::create_dir_all(&partial)?;
    for entry in fs::read_dir(downloads)? {
        run(cmd("dpkg-deb", ["-x"]).arg(entry?.path()).arg(&partial))?;
    }
    if directory.exists() {
        fs::remove_dir_all(directory)?;
    }
    fs::rename(&partial, directory).with_context(|| format!("cannot make {}", directory.display()))
}
