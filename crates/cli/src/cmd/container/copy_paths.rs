//! Determines the destination of a copy, following the rules of `cp`. Does no I/O.

use std::path::Path;

/// The kind of file at the destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DestinationFileType {
    Nothing,
    File,
    Directory,
}

/// The directory to unpack the archive into, and the new name of its top-level entry, if any.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct UnpackTarget {
    pub(super) directory: String,
    pub(super) rename: Option<String>,
}

/// Why a copy's destination is invalid.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub(super) enum DestinationError {
    #[error("cannot copy directory")]
    DirectoryOverFile,
    #[error("no such directory")]
    NoSuchDirectory,
}

impl From<DestinationError> for crate::CommandError {
    fn from(incompatibility: DestinationError) -> Self {
        Self::Other(incompatibility.into())
    }
}

/// Splits `CONTAINER:PATH` into container and path. Local paths (absolute, relative or `-`) have no container.
pub(super) fn split_container_path(text: &str) -> (Option<&str>, &str) {
    match text.split_once(':') {
        // A container name contains no slash and does not start with a dot.
        Some((name, path)) if !text.starts_with(['/', '.']) && !name.is_empty() => {
            (Some(name), if path.is_empty() { "/" } else { path })
        }
        _ => (None, text),
    }
}

/// Determines where a copy is unpacked.
///
/// # Errors
/// A directory would replace a file, or a file is copied into a directory that does not exist.
pub(super) fn resolve_unpack_target(
    source: &str,
    is_directory: bool,
    target: &str,
    there: DestinationFileType,
) -> Result<UnpackTarget, DestinationError> {
    // `dir/.` means the directory's contents. The root directory is treated the same way, as it has no name.
    let content_only = source == "." || source.ends_with("/.") || source.trim_end_matches('/').is_empty();
    let parent = |path: &str| {
        let trimmed = path.trim_end_matches('/');
        let parent = Path::new(trimmed).parent().filter(|parent| !parent.as_os_str().is_empty());
        parent.map_or_else(
            || if path.starts_with('/') { "/".to_owned() } else { ".".to_owned() },
            |p| p.to_string_lossy().into_owned(),
        )
    };
    let name =
        |path: &str| Path::new(path.trim_end_matches('/')).file_name().map(|name| name.to_string_lossy().into_owned());
    match (there, is_directory) {
        (DestinationFileType::Directory, true) if content_only => {
            Ok(UnpackTarget { directory: target.to_owned(), rename: Some(".".to_owned()) })
        }
        (DestinationFileType::Directory, _) => Ok(UnpackTarget { directory: target.to_owned(), rename: None }),
        (DestinationFileType::File, true) => Err(DestinationError::DirectoryOverFile),
        (DestinationFileType::File, false) => Ok(UnpackTarget { directory: parent(target), rename: name(target) }),
        (DestinationFileType::Nothing, false) if target.ends_with('/') => Err(DestinationError::NoSuchDirectory),
        (DestinationFileType::Nothing, _) => Ok(UnpackTarget { directory: parent(target), rename: name(target) }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn containers_and_paths_are_distinguished() {
        assert_eq!(split_container_path("box:/etc"), (Some("box"), "/etc"));
        assert_eq!(split_container_path("box:"), (Some("box"), "/"));
        assert_eq!(split_container_path("/a:b"), (None, "/a:b"));
        assert_eq!(split_container_path("./a:b"), (None, "./a:b"));
        assert_eq!(split_container_path("-"), (None, "-"));
    }

    #[test]
    fn cps_rules() {
        let check = |source: &str,
                     is_directory: bool,
                     target: &str,
                     there: DestinationFileType,
                     expect: Result<(&str, Option<&str>), DestinationError>| {
            let expect = expect.map(|(directory, rename)| UnpackTarget {
                directory: directory.into(),
                rename: rename.map(Into::into),
            });
            assert_eq!(resolve_unpack_target(source, is_directory, target, there), expect, "{source} to {target}");
        };
        check("/a/f", false, "/t", DestinationFileType::Directory, Ok(("/t", None)));
        check("/a/f", false, "/t/g", DestinationFileType::File, Ok(("/t", Some("g"))));
        check("/a/f", false, "g", DestinationFileType::Nothing, Ok((".", Some("g"))));
        check("/a/f", false, "/g", DestinationFileType::Nothing, Ok(("/", Some("g"))));
        check("/a/f", false, "/t/none/", DestinationFileType::Nothing, Err(DestinationError::NoSuchDirectory));
        check("/a", true, "/t", DestinationFileType::Directory, Ok(("/t", None)));
        check("/a/.", true, "/t", DestinationFileType::Directory, Ok(("/t", Some("."))));
        check("/", true, "/t", DestinationFileType::Directory, Ok(("/t", Some("."))));
        check("/a", true, "/t/b", DestinationFileType::Nothing, Ok(("/t", Some("b"))));
        check("/a/.", true, "/t/b", DestinationFileType::Nothing, Ok(("/t", Some("b"))));
        check("/a", true, "/t/b", DestinationFileType::File, Err(DestinationError::DirectoryOverFile));
    }
}
