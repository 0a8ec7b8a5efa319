//! Creates the process's working directory if the image lacks it, as Docker does, and enters it.

use crate::error::LaunchError;
use libcontainer::oci_spec::runtime::{Mount, Spec};
use rustix::fs::{AtFlags, Gid, Mode, OFlags, ResolveFlags, Uid, chownat, mkdirat, openat2};
use rustix::io::Errno;
use std::os::fd::OwnedFd;
use std::path::{Component, Path, PathBuf};

const DIRECTORY: OFlags = OFlags::PATH.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// Creates the process's working directory if it is missing. If the path lies within a bind mount, it is created in
/// that mount's source, unless the mount is read-only. Otherwise it is created in `rootfs`, owned by the UID `owner`.
pub(crate) fn ensure_working_dir(rootfs: &Path, spec: &Spec, owner: u32) -> Result<(), LaunchError> {
    let Some(cwd) = spec.process().as_ref().map(|process| process.cwd().clone()) else { return Ok(()) };
    if cwd == Path::new("/") {
        return Ok(());
    }
    let made = match find_bind_containing_cwd(&cwd, spec) {
        Some((source, rest)) if is_in_read_only_mount(&cwd, spec) => require_dir_in_root(&source, &rest),
        Some((source, rest)) => create_dirs_in_root(&source, &rest, Some(0)),
        None => create_dirs_in_root(rootfs, &cwd, Some(owner)),
    };
    made.map_err(|errno| LaunchError::runtime_failure(format!("mkdir {}: {errno}", cwd.display())))
}

/// Finds the deepest bind mount that contains `cwd`. Returns the mount's source and the path of `cwd` relative to it.
fn find_bind_containing_cwd(cwd: &Path, spec: &Spec) -> Option<(PathBuf, PathBuf)> {
    let deepest = find_mount_containing(cwd, spec)?;
    let rest = cwd.strip_prefix(deepest.destination()).ok()?.to_owned();
    Some((deepest.source().clone().filter(|source| source.is_dir())?, rest))
}

fn find_mount_containing<'a>(cwd: &Path, spec: &'a Spec) -> Option<&'a Mount> {
    let mounts = spec.mounts().iter().flatten();
    let above = mounts.filter(|mount| mount.destination() != Path::new("/") && cwd.starts_with(mount.destination()));
    above.max_by_key(|mount| mount.destination().components().count())
}

fn is_in_read_only_mount(cwd: &Path, spec: &Spec) -> bool {
    let options = find_mount_containing(cwd, spec).and_then(|mount| mount.options().as_deref()).unwrap_or_default();
    options.iter().any(|option| option == "ro" || option == "rro")
}

/// Fails as mkdir(2) would inside the container, if `path` is missing.
fn require_dir_in_root(root: &Path, path: &Path) -> Result<(), Errno> {
    let root = rustix::fs::open(root, DIRECTORY, Mode::empty())?;
    open_in_root(&root, path).map(drop).map_err(|errno| if errno == Errno::NOENT { Errno::ROFS } else { errno })
}

/// Takes a working directory below a tmpfs out of `spec`, because it can be created only inside the container.
pub(crate) fn take_working_dir_in_tmpfs(spec: &mut Spec) -> Option<PathBuf> {
    let cwd = spec.process().as_ref()?.cwd().clone();
    find_mount_containing(&cwd, spec)
        .filter(|mount| mount.typ().as_deref() == Some("tmpfs") && *mount.destination() != cwd)?;
    spec.process_mut().as_mut()?.set_cwd("/".into());
    Some(cwd)
}

/// Runs inside the container.
pub(crate) fn create_and_enter_working_dir(cwd: &Path) -> Result<(), LaunchError> {
    let made = create_dirs_in_root(Path::new("/"), cwd, None);
    made.map_err(|errno| LaunchError::runtime_failure(format!("mkdir {}: {errno}", cwd.display())))?;
    enter_working_dir(cwd)
}

fn create_dirs_in_root(root: &Path, path: &Path, owner: Option<u32>) -> Result<(), Errno> {
    let root = rustix::fs::open(root, DIRECTORY, Mode::empty())?;
    let mut so_far = PathBuf::new();
    for part in path.components().filter(|part| matches!(part, Component::Normal(_))) {
        let parent = open_in_root(&root, &so_far)?;
        so_far.push(part);
        match open_in_root(&root, &so_far) {
            Ok(_) => {}
            Err(Errno::NOENT) => {
                mkdirat(&parent, part.as_os_str(), Mode::from_raw_mode(0o755))?;
                let user = owner.map(Uid::from_raw);
                let group = owner.map(Gid::from_raw);
                chownat(&parent, part.as_os_str(), user, group, AtFlags::SYMLINK_NOFOLLOW)?;
            }
            Err(errno) => return Err(errno),
        }
    }
    Ok(())
}

/// Maximum number of openat2(2) attempts. Retries are needed because the call fails with `EAGAIN` if anything on the
/// host is renamed or mounted while it resolves a `..`.
const ATTEMPTS_MAX: u32 = 64;

fn open_in_root(root: &OwnedFd, path: &Path) -> Result<OwnedFd, Errno> {
    let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    for _ in 1..ATTEMPTS_MAX {
        match openat2(root, path, DIRECTORY, Mode::empty(), resolve) {
            Err(Errno::AGAIN) => {}
            other => return other,
        }
    }
    openat2(root, path, DIRECTORY, Mode::empty(), resolve)
}

/// Changes to the process's working directory.
pub(crate) fn enter_working_dir(cwd: &Path) -> Result<(), LaunchError> {
    nix::unistd::chdir(cwd).map_err(|errno| {
        LaunchError::exec_failure(
            crate::error::EXIT_NOT_EXECUTABLE,
            format!("chdir to cwd ({:?}) set in config.json failed: {}", cwd.display(), errno.desc().to_lowercase()),
        )
    })?;
    check_cwd_inside_root()
}

/// Rejects a working directory outside the container's root. That can happen because a path like `/proc/self/fd/7` may
/// refer to a host directory that is open in this process.
fn check_cwd_inside_root() -> Result<(), LaunchError> {
    // Use the raw system call, which prefixes a path outside the root with `(unreachable)`.
    let is_inside = rustix::process::getcwd(Vec::new()).is_ok_and(|cwd| cwd.to_bytes().starts_with(b"/"));
    is_inside.then_some(()).ok_or_else(|| {
        LaunchError::exec_failure(
            crate::error::EXIT_NOT_EXECUTABLE,
            "current working directory is outside of container mount namespace root -- possible container breakout \
             detected",
        )
    })
}
