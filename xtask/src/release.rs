//! `cargo xtask release`: builds the release files, an archive and a Debian package for each architecture.

use crate::architecture::Architecture;
use crate::sh::{cmd, is_newer, output, root, run, say, target};
use crate::{cross, notices, setup};
use anyhow::{Context, Result};
use clap::Args;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

const SUMS: &str = "SHA256SUMS";
const NOTICES: &str = "THIRD-PARTY-NOTICES";

#[derive(Args)]
pub(crate) struct Options {
    /// Package only this binary, which is for this host, instead of building
    #[arg(long)]
    binary: Option<PathBuf>,
    /// Build only for this host's architecture, and not also for arm64
    #[arg(long)]
    native: bool,
    /// Output directory [default: target/release-files]
    #[arg(long)]
    output: Option<PathBuf>,
    /// Sign the checksums with this secret key of minisign
    #[arg(long, value_name = "FILE")]
    sign_with: Option<PathBuf>,
}

/// Builds the binaries and packages them.
pub(crate) fn run_with(options: &Options) -> Result<()> {
    // A wrong path must not be noticed only after the build.
    let key = options
        .sign_with
        .as_ref()
        .map(|key| key.canonicalize().with_context(|| key.display().to_string()))
        .transpose()?;
    let binary = match &options.binary {
        Some(binary) => binary.clone(),
        None => build()?,
    };
    let crosses = options.binary.is_none() && !options.native && Architecture::native()? == Architecture::Amd64;
    let arm64 = if crosses { Some(cross::Toolchain::prepare()?.build_skep()?) } else { None };
    let directory = options.output.clone().unwrap_or_else(|| target().join("release-files"));
    for file in pack(&Binaries { native: &binary, arm64: arm64.as_deref() }, &directory, 9)? {
        println!("{}", file.display());
    }
    if let Some(key) = key {
        setup::install(&[setup::MINISIGN])?;
        run(cmd("minisign", ["-S", "-m", SUMS, "-s"]).arg(key).current_dir(&directory))?;
        println!("{}.minisig", directory.join(SUMS).display());
    }
    Ok(())
}

/// Packages the binary under test, unless the packages are up to date.
pub(crate) fn for_tests(binary: &Path) -> Result<PathBuf> {
    let directory = binary.with_file_name("release-files");
    if !is_newer(&directory.join(SUMS), &[binary, &root().join("deploy")])? {
        pack(&Binaries { native: binary, arm64: None }, &directory, 1)?;
    }
    Ok(directory)
}

/// Builds the release binary.
pub(crate) fn build() -> Result<PathBuf> {
    setup::packages_to_build()?;
    say("building skep: 20 minutes on two processors");
    // libseccomp is linked statically, so that the binary needs only glibc on its host.
    let libraries = output(&mut cmd("pkg-config", ["--variable=libdir", "libseccomp"]))?;
    run(cmd("cargo", ["build", "--profile=dist", "--locked", "--package", "skep"])
        .env("LIBSECCOMP_LINK_TYPE", "static")
        .env("LIBSECCOMP_LIB_PATH", libraries))?;
    Ok(target().join("dist/skep"))
}

/// The binaries of a release.
pub(crate) struct Binaries<'a> {
    /// The binary for this host. It also generates the completions and man pages of the other.
    pub(crate) native: &'a Path,
    /// The cross-compiled binary.
    pub(crate) arm64: Option<&'a Path>,
}

/// Writes the archives, the Debian packages and their checksums to `directory`. `level` is the gzip compression level.
pub(crate) fn pack(binaries: &Binaries<'_>, directory: &Path, level: u32) -> Result<Vec<PathBuf>> {
    if directory.exists() {
        fs::remove_dir_all(directory).with_context(|| directory.display().to_string())?;
    }
    let native = (Architecture::native()?, binaries.native);
    let arm64 = binaries.arm64.map(|binary| (Architecture::Arm64, binary));
    let mut files = Vec::new();
    for (architecture, binary) in [native].into_iter().chain(arm64) {
        files.extend(pack_binary(binary, architecture, binaries.native, directory, level)?);
    }
    let names = files.iter().filter_map(|file| file.file_name());
    let sums = output(cmd("sha256sum", names).current_dir(directory))?;
    let sums_file = directory.join(SUMS);
    fs::write(&sums_file, format!("{sums}\n"))?;
    files.push(sums_file);
    Ok(files)
}

/// Writes the archive and the Debian package of one binary.
fn pack_binary(
    binary: &Path,
    architecture: Architecture,
    native_binary: &Path,
    directory: &Path,
    level: u32,
) -> Result<[PathBuf; 2]> {
    let version = env!("CARGO_PKG_VERSION");
    let name = format!("skep-{version}-linux-{}", architecture.kernel_name());
    let stage = directory.join("stage");
    archive_tree(binary, architecture, native_binary, &stage.join(&name))?;
    let archive = directory.join(format!("{name}.tar.gz"));
    say(&format!("packing {}", archive.display()));
    // Make the archive reproducible: no timestamps, no owners, sorted entries.
    let compress = format!("gzip --no-name -{level}");
    let args = ["--sort=name", "--owner=0", "--group=0", "--numeric-owner", "--mtime=@0", "--use-compress-program"];
    run(cmd("tar", args).arg(compress).arg("-cf").arg(&archive).arg("-C").arg(&stage).arg(&name))?;

    let package = directory.join(format!("skep_{version}_{}.deb", architecture.debian_name()));
    say(&format!("packing {}", package.display()));
    let tree = stage.join("deb");
    package_tree(&stage.join(&name), &tree, version, architecture)?;
    let level = format!("-z{level}");
    let args = ["--build", "--root-owner-group", "-Zgzip", &level];
    run(cmd("dpkg-deb", args)
        .env("SOURCE_DATE_EPOCH", "0")
        .arg(&tree)
        .arg(&package)
        .stdout(std::process::Stdio::null()))?;
    fs::remove_dir_all(&stage)?;
    Ok([archive, package])
}

/// Lays out the archive's contents: everything that `install.sh` and packagers need.
fn archive_tree(binary: &Path, architecture: Architecture, native_binary: &Path, tree: &Path) -> Result<()> {
    fs::create_dir_all(tree.join("completions"))?;
    run(Command::new(architecture.gnu_tool("strip")).arg("-o").arg(tree.join("skep")).arg(binary))?;
    for file in ["install.sh", "skep.service", "skep-shutdown.service", "docker-socket.conf", "daemon.json"] {
        copy(&root().join("deploy").join(file), &tree.join(file))?;
    }
    for file in ["README.md", "LICENSE"] {
        copy(&root().join(file), &tree.join(file))?;
    }
    fs::write(tree.join(NOTICES), notices::generate(architecture)?)?;
    for (shell, file) in [("bash", "skep"), ("zsh", "_skep"), ("fish", "skep.fish")] {
        fs::write(
            tree.join("completions").join(file),
            output(Command::new(native_binary).args(["completion", shell]))? + "\n",
        )?;
    }
    output(Command::new(native_binary).arg("man").arg(tree.join("man")))?;
    Ok(())
}

/// Lays out the Debian package from the archive's contents.
fn package_tree(archive: &Path, tree: &Path, version: &str, architecture: Architecture) -> Result<()> {
    let places = [
        ("skep", "usr/bin/skep"),
        ("skep.service", "lib/systemd/system/skep.service"),
        ("skep-shutdown.service", "lib/systemd/system/skep-shutdown.service"),
        ("completions/skep", "usr/share/bash-completion/completions/skep"),
        ("completions/_skep", "usr/share/zsh/vendor-completions/_skep"),
        ("completions/skep.fish", "usr/share/fish/vendor_completions.d/skep.fish"),
        ("daemon.json", "usr/share/doc/skep/examples/daemon.json"),
        ("docker-socket.conf", "usr/share/doc/skep/examples/docker-socket.conf"),
        ("LICENSE", "usr/share/doc/skep/copyright"),
        (NOTICES, "usr/share/doc/skep/THIRD-PARTY-NOTICES"),
    ];
    for (from, to) in places {
        copy(&archive.join(from), &tree.join(to))?;
    }
    for unit in fs::read_dir(tree.join("lib/systemd/system"))? {
        let unit = unit?.path();
        fs::write(&unit, fs::read_to_string(&unit)?.replace("/usr/local/bin/skep", "/usr/bin/skep"))?;
    }
    for page in fs::read_dir(archive.join("man"))? {
        let page = page?;
        copy(&page.path(), &tree.join("usr/share/man/man1").join(page.file_name()))?;
    }
    run(cmd("gzip", ["--no-name", "--best", "--recursive"]).arg(tree.join("usr/share/man/man1")))?;
    let control = tree.join("DEBIAN");
    fs::create_dir_all(&control)?;
    let depends = package_dependencies(&archive.join("skep"), &architecture.gnu_tool("objdump"))?;
    let architecture = architecture.debian_name();
    fs::write(
        control.join("control"),
        format!(
            "Package: skep\nVersion: {version}\nArchitecture: {architecture}\nSection: admin\nPriority: optional\n\
             Maintainer: skep\nDepends: {depends}\n\
             Recommends: ca-certificates\nDescription: container engine and cluster orchestrator\n \
             Containers on one machine, services on many, in the manner of Docker Swarm.\n \
             Serves the Docker Engine API.\n"
        ),
    )?;
    for script in ["postinst", "prerm", "postrm"] {
        copy(&root().join("deploy/debian").join(script), &control.join(script))?;
        fs::set_permissions(control.join(script), fs::Permissions::from_mode(0o755))?;
    }
    Ok(())
}

/// Returns the package's `Depends` field. A binary from a plain `cargo build` also needs libseccomp.
fn package_dependencies(program: &Path, objdump: &str) -> Result<String> {
    let mut depends = format!("libc6 (>= {}), libgcc-s1", newest_libc(program, objdump)?);
    if output(Command::new(objdump).arg("-p").arg(program))?.contains("libseccomp.so") {
        depends.push_str(", libseccomp2");
    }
    Ok(depends)
}

/// Returns the newest glibc symbol version that the binary requires.
fn newest_libc(program: &Path, objdump: &str) -> Result<String> {
    let symbols = output(Command::new(objdump).arg("-T").arg(program))?;
    let versions = symbols.split("GLIBC_").skip(1).filter_map(|rest| {
        let version = rest.split(|c: char| !c.is_ascii_digit() && c != '.').next()?;
        let (major, minor) = version.split_once('.')?;
        Some((major.parse::<u32>().ok()?, minor.split('.').next()?.parse::<u32>().ok()?))
    });
    let (major, minor) = versions.max().context("the program names no version of glibc")?;
    Ok(format!("{major}.{minor}"))
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    if let Some(directory) = to.parent() {
        fs::create_dir_all(directory)?;
    }
    fs::copy(from, to).with_context(|| format!("cannot copy {} to {}", from.display(), to.display()))?;
    Ok(())
}
