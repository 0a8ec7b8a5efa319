//! Lists and removes the folders of objects, so that a crash leaves no half-removed one under its name.

use skep_model::{Error, Result};
use std::path::Path;

/// Ends the name of a folder that is being removed.
pub(crate) const DYING: &str = ".removing";
/// Attempts to remove a directory that is still being written to.
const REMOVE_TRIES: usize = 3;

/// Names of the folders in `dir`, and an error if there may be more.
pub(crate) fn subdirectories(dir: &Path) -> (Vec<String>, std::io::Result<()>) {
    let mut names = Vec::new();
    let mut complete = Ok(());
    let entries = match std::fs::read_dir(dir) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return (names, Ok(())),
        Err(error) => return (names, Err(error)),
        Ok(entries) => entries,
    };
    for entry in entries {
        match entry.and_then(|entry| Ok((entry.file_type()?.is_dir(), entry.file_name()))) {
            Ok((true, name)) => names.extend(name.into_string()),
            Ok((false, _)) => {}
            Err(error) => complete = Err(error),
        }
    }
    (names, complete)
}

/// Whether a folder has the name that folders get before they are removed. Without a dot in front, as
/// an older version left them, it may also be an object's own.
pub(crate) fn is_dying(name: &str) -> bool {
    name.ends_with(DYING)
}

/// Removes a directory; one that is not there is removed already.
pub(crate) fn delete_tree(dir: &Path) -> Result<()> {
    let gone = |error: &std::io::Error| error.kind() == std::io::ErrorKind::NotFound;
    // Renamed first: a name that exists is whole, whatever happens meanwhile.
    let name = dir.file_name().unwrap_or_default().to_string_lossy();
    let dying = if is_dying(&name) && name.starts_with('.') {
        dir.to_owned()
    } else {
        // No object's name begins with a dot.
        dir.with_file_name(format!(".{name}{DYING}"))
    };
    match std::fs::rename(dir, &dying) {
        Err(error) if gone(&error) => {}
        Err(error) => return Err(Error::internal(format!("{}: {error}", dir.display()))),
        Ok(()) => {}
    }
    let mut removed = std::fs::remove_dir_all(&dying);
    for _ in 1..REMOVE_TRIES {
        // Whoever had begun to write a file there by its old name ends meanwhile.
        if removed.as_ref().is_err_and(|error| error.kind() == std::io::ErrorKind::DirectoryNotEmpty) {
            removed = std::fs::remove_dir_all(&dying);
        }
    }
    match removed {
        Err(error) if !gone(&error) => Err(Error::internal(format!("{}: {error}", dir.display()))),
        _ => Ok(()),
    }
}
