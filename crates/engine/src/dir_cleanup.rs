//! Lists and removes the directories of containers, volumes and other objects. A crash never leaves a half-removed
//! directory under its original name.

use skep_model::{Error, Result};
use skep_os::disk_reserve::{Claimant, retry_when_full};
use std::path::Path;

/// The name suffix of a directory that is being removed.
pub(crate) const REMOVING_SUFFIX: &str = ".removing";

/// Returns the names of the subdirectories of `dir`, and an error if the listing may be incomplete.
pub(crate) fn list_subdirectories(dir: &Path) -> (Vec<String>, std::io::Result<()>) {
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

/// Whether a directory name ends in `.removing`. Before deleting a directory `NAME`, the engine renames it to
/// `.NAME.removing`.
///
/// A name with the suffix but no leading dot is ambiguous: the directory could be left over from a deletion by an older
/// skep version, or could simply have that name.
pub(crate) fn has_removal_suffix(name: &str) -> bool {
    name.ends_with(REMOVING_SUFFIX)
}

/// Recursively removes a leftover directory without renaming it first. A failure is only logged, because it merely
/// wastes disk space.
pub(crate) fn remove_dir_best_effort(dir: &Path) {
    if let Err(error) = std::fs::remove_dir_all(dir)
        && error.kind() != std::io::ErrorKind::NotFound
    {
        tracing::debug!(path = %dir.display(), %error, "cannot remove leftover files");
    }
}

/// Removes a directory tree. Succeeds if it does not exist.
pub(crate) fn remove_dir_tree(dir: &Path) -> Result<()> {
    let gone = |error: &std::io::Error| error.kind() == std::io::ErrorKind::NotFound;
    // Rename first, so that a directory under its original name is always complete.
    let name = dir.file_name().unwrap_or_default().to_string_lossy();
    let dying = if has_removal_suffix(&name) && name.starts_with('.') {
        dir.to_owned()
    } else {
        // No object's name begins with a dot.
        dir.with_file_name(format!(".{name}{REMOVING_SUFFIX}"))
    };
    match retry_when_full(dir, Claimant::Other, || std::fs::rename(dir, &dying)) {
        Err(error) if gone(&error) => {}
        Err(error) => return Err(Error::internal(format!("{}: {error}", dir.display()))),
        Ok(()) => {}
    }
    // A writer that opened a file by the old name may still add an entry.
    match skep_os::remove_directory_in_use(&dying) {
        Err(error) if !gone(&error) => Err(Error::internal(format!("{}: {error}", dir.display()))),
        _ => Ok(()),
    }
}
