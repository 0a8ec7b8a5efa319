//! Injects in-memory files such as secrets and configs into a container. They are stored in memory that is never
//! swapped: a `noswap` tmpfs, or a ramfs on older kernels.

use crate::container::project_files::{self, Owner};
use crate::container::spec::HostBindMount;
use crate::container::{shim_client, user, volume_subpaths};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use skep_fs::normalize_absolute_path;
use skep_model::container::InjectedFile;
use skep_model::shim_protocol::SECRET_ENV;
use skep_model::{Error, Result};
use std::collections::BTreeMap;
use std::fs::{OpenOptions, Permissions};
use std::io::Write;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

const DIRECTORY: &str = "files";
/// The name of the subdirectory of a container's run directory that backs `/dev/shm` if the container uses `--ipc
/// shareable`.
pub(crate) const SHARED_MEMORY: &str = "shm";

/// Writes `files` and `secret_env` below `run_dir`, and returns the bind mounts of the files.
pub(super) fn write_injected_files(
    run_dir: &Path,
    files: &[InjectedFile],
    secret_env: &BTreeMap<String, String>,
    container_user: Owner,
) -> Result<Vec<HostBindMount>> {
    if files.is_empty() && secret_env.is_empty() {
        return Ok(Vec::new());
    }
    let dir = run_dir.join(DIRECTORY);
    std::fs::create_dir_all(&dir)?;
    std::fs::set_permissions(&dir, Permissions::from_mode(0o700))?;
    mount_unswappable_fs(&dir, files.iter().any(|file| file.archive_kind.is_some() || file.mode & 0o111 != 0))?;
    if !secret_env.is_empty() {
        shim_client::write_json_atomically(&run_dir.join(SECRET_ENV), secret_env)?;
    }
    let mut out = Vec::new();
    for (number, file) in files.iter().enumerate() {
        user::validate_uids_and_gids([file.uid, file.gid])
            .map_err(|error| error.context(format!("owner of {}", file.target)))?;
        let mut path = dir.join(number.to_string());
        match file.archive_kind {
            Some(_) => path = project_files::unpack(file, &path, container_user)?,
            None => write_file(file, &path)?,
        }
        let source = path.to_string_lossy().into_owned();
        out.push(HostBindMount { source, target: normalize_absolute_path(&file.target), readonly: true });
    }
    Ok(out)
}

fn write_file(file: &InjectedFile, path: &Path) -> std::io::Result<()> {
    let mut open = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    open.write_all(&file.data)?;
    fchown(&open, Some(file.uid), Some(file.gid))?;
    open.set_permissions(Permissions::from_mode(file.mode))
}

/// Returns the content of [`SECRET_ENV`]. Each of the `variables` replaces the entry of its name in the container's
/// `env`, or else an empty one.
pub(crate) fn build_secret_env(env: &[String], variables: &[InjectedFile]) -> Result<BTreeMap<String, String>> {
    let mut replacements = BTreeMap::new();
    for variable in variables {
        let empty = format!("{}=", variable.variable.as_deref().unwrap_or_default());
        let shown = env.iter().rfind(|entry| entry.starts_with(&empty)).cloned().unwrap_or(empty);
        replacements.insert(shown, format_env_variable(variable)?);
    }
    Ok(replacements)
}

/// Formats a secret that is injected as an environment variable as `NAME=value`.
fn format_env_variable(file: &InjectedFile) -> Result<String> {
    let name = file.variable.as_deref().unwrap_or_default();
    match std::str::from_utf8(&file.data) {
        Ok(text) if !text.contains('\0') => Ok(format!("{name}={text}")),
        _ => Err(Error::invalid(format!("the secret for the variable {name} is not text: mount it as a file"))),
    }
}

/// Mounts the `/dev/shm` tmpfs that a container shares with others.
pub(crate) fn mount_shared_memory(run_dir: &Path, bytes: u64) -> Result<PathBuf> {
    let dir = run_dir.join(SHARED_MEMORY);
    std::fs::create_dir_all(&dir)?;
    let flags = MsFlags::MS_NODEV | MsFlags::MS_NOSUID | MsFlags::MS_NOEXEC;
    let options = format!("mode=1777,size={bytes}");
    mount(Some("shm"), &dir, Some("tmpfs"), flags, Some(options.as_str()))
        .map_err(|errno| Error::internal(format!("mount shared memory: {errno}")))?;
    Ok(dir)
}

/// Unmounts any mounts in `run_dir`, a container's directory of runtime files below the exec root.
pub(crate) fn unmount_run_dir_mounts(run_dir: &Path) {
    let own = [DIRECTORY, SHARED_MEMORY, "rootfs"].map(|name| run_dir.join(name));
    // The shim's mounts propagate to the host if the container shares a directory above the exec root (`rshared`).
    // Removing the run directory must not delete the files in them.
    let subpaths = std::fs::read_dir(run_dir.join(volume_subpaths::DIRECTORY)).into_iter().flatten().flatten();
    for path in own.into_iter().chain(subpaths.map(|entry| entry.path())) {
        // Fails with EINVAL or ENOENT once nothing is mounted there.
        while umount2(&path, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW).is_ok() {}
    }
}

fn mount_unswappable_fs(dir: &Path, may_hold_programs: bool) -> Result<()> {
    let mut flags = MsFlags::MS_NODEV | MsFlags::MS_NOSUID;
    flags.set(MsFlags::MS_NOEXEC, !may_hold_programs);
    // `noswap` requires Linux 6.4.
    let mounted = mount(Some("skep-files"), dir, Some("tmpfs"), flags, Some("mode=700,noswap"));
    let mounted = mounted.or_else(|_| mount(Some("skep-files"), dir, Some("ramfs"), flags, Some("mode=700")));
    mounted.map_err(|errno| Error::internal(format!("mount memory for secrets: {errno}")))
}
