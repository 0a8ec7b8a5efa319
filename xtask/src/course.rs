//! Base images for the course's Dockerfiles and for other software that tests run. They are built from Debian packages,
//! so nothing is fetched from an image registry.

use crate::sh::{cmd, output, run, say, target};
use anyhow::{Context, Result};
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

/// Packages that base images omit even though other packages depend on them.
const EXCLUDED_PACKAGES: [&str; 17] = [
    "perl",
    "libperl",
    "dpkg",
    "debconf",
    "adduser",
    "usrmerge",
    "init-system-helpers",
    "sysvinit-utils",
    "lsb-base",
    "libjs-jquery",
    "libnumber-compare",
    "libtext-glob",
    "libfile-find",
    "tar_",
    // PostgreSQL uses JIT compilation only if LLVM is present.
    "libllvm",
    "libz3",
    "postgresql-common",
];
/// Directories that are not needed at run time.
const DOCUMENTS: [&str; 5] =
    ["usr/share/doc", "usr/share/man", "usr/share/locale", "usr/share/javascript", "usr/share/lintian"];

/// Packages that the course installs with pip.
const PYTHON_PACKAGES: [&str; 2] = ["flask==3.1.3", "redis==8.2.1"];
/// A pip configuration that uses packages bundled in the image, because builds cannot reach the package index.
const PIP_CONF: &str = "[global]\n\
    no-index = true\n\
    find-links = /usr/share/pypi\n\
    break-system-packages = true\n\
    root-user-action = ignore\n";
/// A stub `apt-get` that can install only `curl`, which is a short Python script.
const APT_GET: &str = "#!/bin/sh\n\
    case \"$*\" in\n\
    update) ;;\n\
    'install -y curl') cp /usr/share/curl.py /usr/bin/curl; chmod 755 /usr/bin/curl ;;\n\
    *) echo \"E: Unable to locate package: $*\" >&2; exit 100 ;;\n\
    esac\n";
const CURL: &str = "#!/usr/bin/python3\n\
    import sys, urllib.request\n\
    url = sys.argv[-1]\n\
    url = url if '://' in url else 'http://' + url\n\
    try:\n    print(urllib.request.urlopen(url, timeout=5).read().decode(), end='')\n\
    except OSError as error:\n    sys.exit(f'curl: {error}')\n";

/// Tar archives of root filesystems, for `docker import`.
pub(crate) struct Bases {
    /// Python with pip, and the packages that the course installs with pip.
    pub(crate) python: PathBuf,
    pub(crate) redis: PathBuf,
    pub(crate) postgresql: PathBuf,
    pub(crate) nginx: PathBuf,
}

/// Returns the base image archives, building them if they are missing.
pub(crate) fn bases() -> Result<Bases> {
    let directory = target().join("tools/course");
    let tar = |name: &str| directory.join(name).with_extension("tar");
    let bases =
        Bases { python: tar("python"), redis: tar("redis"), postgresql: tar("postgresql"), nginx: tar("nginx") };
    if [&bases.python, &bases.redis, &bases.postgresql, &bases.nginx].into_iter().all(|tar| tar.exists()) {
        return Ok(bases);
    }
    say("making base images from Debian's packages");
    fs::create_dir_all(&directory)?;
    run(&mut cmd("apt-get", ["update", "-qq"]))?;
    let python = tempfile::tempdir()?;
    unpack(&["python3-pip", "passwd"], python.path())?;
    busybox(python.path())?;
    let download = ["-m", "pip", "download", "--quiet", "--only-binary", ":all:", "--dest"];
    run(cmd("/usr/bin/python3", download).arg(python.path().join("usr/share/pypi")).args(PYTHON_PACKAGES))?;
    for (name, text) in [("etc/pip.conf", PIP_CONF), ("usr/bin/apt-get", APT_GET), ("usr/share/curl.py", CURL)] {
        let path = python.path().join(name);
        fs::write(&path, text)?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;
    }
    pack(python.path(), &bases.python)?;
    for (package, tar) in
        [("redis-server", &bases.redis), ("postgresql-15", &bases.postgresql), ("nginx-light", &bases.nginx)]
    {
        let root = tempfile::tempdir()?;
        unpack(&[package], root.path())?;
        busybox(root.path())?;
        pack(root.path(), tar)?;
    }
    Ok(bases)
}

/// Unpacks the packages and their dependencies into `root`, without running their maintainer scripts.
fn unpack(packages: &[&str], root: &Path) -> Result<()> {
    let archives = tempfile::tempdir()?;
    fs::create_dir_all(archives.path().join("partial"))?;
    let cache = format!("Dir::Cache::archives={}", archives.path().display());
    let mut args = vec!["install", "--download-only", "-y", "-qq", "--no-install-recommends", "-o", &cache];
    // Pretend that nothing is installed, to get all dependencies and not only those this host lacks.
    args.extend(["-o", "Dir::State::status=/dev/null", "-o", "Debug::NoLocking=1", "-o", "APT::Sandbox::User=root"]);
    args.extend(packages);
    output(&mut cmd("apt-get", args))?;
    // Create the merged-/usr symlinks that the packages expect.
    for name in ["bin", "sbin", "lib", "lib64"] {
        fs::create_dir_all(root.join("usr").join(name))?;
        symlink(format!("usr/{name}"), root.join(name))?;
    }
    for entry in fs::read_dir(archives.path())? {
        let path = entry?.path();
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        if name.ends_with(".deb") && !EXCLUDED_PACKAGES.iter().any(|left| name.starts_with(left)) {
            let tar = root.join("package.tar");
            run(cmd("dpkg-deb", ["--fsys-tarfile"]).arg(&path).stdout(fs::File::create(&tar)?))?;
            run(cmd("tar", ["--keep-directory-symlink", "-xf"]).arg(&tar).arg("-C").arg(root))?;
            fs::remove_file(tar)?;
        }
    }
    for directory in DOCUMENTS {
        let path = root.join(directory);
        if path.exists() {
            fs::remove_dir_all(&path).with_context(|| path.display().to_string())?;
        }
    }
    Ok(())
}

/// Adds busybox as the shell and for the standard tools that no package provided.
fn busybox(root: &Path) -> Result<()> {
    fs::copy("/bin/busybox", root.join("usr/bin/busybox")).context("package busybox-static is missing")?;
    for applet in output(&mut cmd("/bin/busybox", ["--list"]))?.lines().filter(|name| *name != "busybox") {
        let path = root.join("usr/bin").join(applet);
        if path.symlink_metadata().is_err() && root.join("usr/sbin").join(applet).symlink_metadata().is_err() {
            symlink("busybox", path)?;
        }
    }
    for directory in ["etc", "tmp", "root", "proc", "sys", "dev", "var", "data", "home"] {
        fs::create_dir_all(root.join(directory))?;
    }
    fs::set_permissions(root.join("tmp"), fs::Permissions::from_mode(0o1777))?;
    fs::write(root.join("etc/passwd"), "root:x:0:0:root:/root:/bin/sh\nnobody:x:65534:65534:nobody:/:/bin/false\n")?;
    fs::write(root.join("etc/group"), "root:x:0:\nnogroup:x:65534:\n")?;
    fs::write(root.join("etc/shadow"), "root:*:19000:0:99999:7:::\n")?;
    Ok(fs::write(root.join("etc/gshadow"), "root:*::\n")?)
}

fn pack(root: &Path, tar: &Path) -> Result<()> {
    let partial = tar.with_extension("partial");
    run(cmd("tar", ["--owner=0", "--group=0", "-C"]).arg(root).arg("-cf").arg(&partial).arg("."))?;
    Ok(fs::rename(partial, tar)?)
}
