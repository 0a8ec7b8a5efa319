//! Makes the data root and the exec root accessible only to root, because images contain setuid binaries with known
//! vulnerabilities, and volumes and state files contain private data. Containers are unaffected, since they reach their
//! files through mounts.

use skep_model::{Error, Result};
use std::fs::{DirBuilder, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::Path;

const DIRECTORY_MODE: u32 = 0o700;
const FILE_MODE: u32 = 0o600;
const DATA_ROOT_DIRS: [&str; 7] = ["build", "containers", "image", "network", "overlay", "plugins", "volumes"];
const EXEC_ROOT_DIRS: [&str; 5] = ["c", "p", "runtime", "seccomp", "volumes"];
/// The subdirectory of the exec root in which third-party plugins put their sockets. The engine does not restrict its
/// permissions.
const PLUGIN_SOCKET_DIR: &str = "plugins";

/// Creates the data root and the exec root. Also restricts any permissions in them that an older version or a lax umask
/// left too open.
///
/// # Errors
/// A directory cannot be created. A failure to change permissions is only logged.
pub(crate) fn create_data_and_exec_roots(data_root: &Path, exec_root: &Path) -> Result<()> {
    for (root, names) in [(data_root, &DATA_ROOT_DIRS[..]), (exec_root, &EXEC_ROOT_DIRS)] {
        for name in names {
            create_private_dir(&root.join(name))?;
        }
    }
    restrict_entry_permissions(data_root, |_, is_directory| {
        Some(if is_directory { DIRECTORY_MODE } else { FILE_MODE })
    });
    // Files in the exec root stay accessible, because clients connect to the API socket there.
    restrict_entry_permissions(exec_root, |name, is_directory| {
        (is_directory && name != PLUGIN_SOCKET_DIR).then_some(DIRECTORY_MODE)
    });
    Ok(())
}

/// Creates a directory with mode 0700. Succeeds if it already exists.
pub(crate) fn create_private_dir(directory: &Path) -> Result<()> {
    let made = DirBuilder::new().recursive(true).mode(DIRECTORY_MODE).create(directory);
    made.map_err(|error| Error::internal(format!("make {}: {error}", directory.display())))
}

/// Tightens the permissions of each entry of `root` that other users can access. `mode_of` returns the entry's new
/// mode, or `None` to leave it alone.
fn restrict_entry_permissions(root: &Path, mode_of: impl Fn(&str, bool) -> Option<u32>) {
    for entry in std::fs::read_dir(root).into_iter().flatten().flatten() {
        let closed = entry.metadata().and_then(|metadata| {
            let mode = mode_of(&entry.file_name().to_string_lossy(), metadata.is_dir());
            let is_open = metadata.permissions().mode() & 0o077 != 0;
            match mode.filter(|_| is_open && (metadata.is_dir() || metadata.is_file())) {
                Some(mode) => std::fs::set_permissions(entry.path(), Permissions::from_mode(mode)),
                None => Ok(()),
            }
        });
        match closed {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                tracing::warn!(path = %entry.path().display(), %error, "other users of this host may be able to read this directory");
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_open_data_root_is_closed() {
        let root = tempfile::tempdir().unwrap();
        let data = root.path().join("data");
        let exec = root.path().join("run");
        for directory in ["data/image", "data/swarm", "run/c", "run/plugins"] {
            std::fs::create_dir_all(root.path().join(directory)).unwrap();
            std::fs::set_permissions(root.path().join(directory), Permissions::from_mode(0o755)).unwrap();
        }
        for file in ["data/engine-id", "run/skep.pid"] {
            std::fs::write(root.path().join(file), "").unwrap();
            std::fs::set_permissions(root.path().join(file), Permissions::from_mode(0o644)).unwrap();
        }
        std::os::unix::fs::symlink("/etc/passwd", data.join("link")).unwrap();
        create_data_and_exec_roots(&data, &exec).unwrap();
        let mode = |path: &str| std::fs::metadata(root.path().join(path)).unwrap().permissions().mode() & 0o777;
        for (path, expect) in [
            ("data/image", 0o700),
            ("data/swarm", 0o700),
            ("data/volumes", 0o700),
            ("data/engine-id", 0o600),
            ("data/link", 0o644),
            ("run/c", 0o700),
            ("run/plugins", 0o755),
            ("run/skep.pid", 0o644),
        ] {
            assert_eq!(mode(path), expect, "{path}");
        }
    }
}
