//! Resolves relative paths against the client's working directory rather than the daemon's.

use std::path::{Component, Path, PathBuf};

/// Makes a mount source absolute if it starts with a dot. Absolute paths and volume names are returned unchanged.
pub(crate) fn resolve_mount_source(typed: &str) -> String {
    match typed.starts_with('.') {
        true => working_dir().map_or_else(|| typed.to_owned(), |directory| join_lexically(&directory, typed)),
        false => typed.to_owned(),
    }
}

/// Returns the working directory. Uses `$PWD`, which keeps symlinks unresolved, as long as that path still leads to the
/// working directory.
fn working_dir() -> Option<PathBuf> {
    let same = |a: &Path, b: &Path| {
        use std::os::unix::fs::MetadataExt as _;
        let id = |path: &Path| path.metadata().map(|data| (data.dev(), data.ino()));
        matches!((id(a), id(b)), (Ok(a), Ok(b)) if a == b)
    };
    let shells = std::env::var_os("PWD").map(PathBuf::from);
    shells.filter(|path| path.is_absolute() && same(path, Path::new("."))).or_else(|| std::env::current_dir().ok())
}

/// Joins a relative path to a directory, resolving `.` and `..` lexically.
fn join_lexically(directory: &Path, relative: &str) -> String {
    let mut path = PathBuf::new();
    for part in directory.join(relative).components() {
        match part {
            Component::CurDir => {}
            Component::ParentDir => {
                path.pop();
            }
            other => path.push(other),
        }
    }
    path.to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_begins_with_a_dot_is_a_path_from_here() {
        let directory = Path::new("/home/me/project");
        for (typed, expect) in [
            ("./data", "/home/me/project/data"),
            (".", "/home/me/project"),
            ("../other/", "/home/me/other"),
            ("./a/../b/./c", "/home/me/project/b/c"),
            ("../../../../x", "/x"),
            (".hidden", "/home/me/project/.hidden"),
        ] {
            assert_eq!(join_lexically(directory, typed), expect, "{typed}");
        }
        for typed in ["data", "/data", "~/data", ""] {
            assert_eq!(resolve_mount_source(typed), typed);
        }
        assert!(Path::new(&resolve_mount_source("./data")).is_absolute());
    }
}
