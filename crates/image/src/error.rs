//! Errors of the image store, before they become user-visible errors.

use skep_model::{Error, ErrorKind};
use skep_registry::RegistryError;
use std::path::{Path, PathBuf};

/// The result type of the image store's internals.
pub type ImageResult<T> = std::result::Result<T, ImageError>;

/// An error from the image store, an archive or a registry.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    #[error("{what} {}: {source}", path.display())]
    File { what: &'static str, path: PathBuf, source: std::io::Error },
    #[error("{what}: {source}")]
    Io { what: &'static str, source: std::io::Error },
    #[error("{}: {}", unpack_failure(.0), .0)]
    Tar(std::io::Error),
    #[error("{}: entry \"{name}\": {source}", unpack_failure(.source))]
    Entry { name: String, source: std::io::Error },
    #[error("invalid tar: \"{0}\" is outside of the archive's root")]
    EscapesRoot(String),
    #[error("invalid tar: \"{name}\": {why}")]
    BadEntry { name: String, why: &'static str },
    #[error("the content does not match its digest: expected {expected}, got {actual}")]
    DigestMismatch { expected: String, actual: String },
    #[error("invalid image config: {0}")]
    Config(String),
    #[error("invalid archive: {0}")]
    Archive(String),
    #[error("{0}")]
    Limit(String),
    #[error("cannot make a layer of {name}: {why}")]
    Pack { name: String, why: String },
    #[error("the client stopped reading the progress")]
    Cancelled,
    #[error("{0}")]
    Model(#[from] Error),
}

fn unpack_failure(error: &std::io::Error) -> &'static str {
    if error.kind() == std::io::ErrorKind::StorageFull { "cannot unpack" } else { "invalid tar" }
}

impl ImageError {
    /// Returns a `map_err` closure that adds an operation and a path to an I/O error.
    pub fn wrap_file_error<'a>(what: &'static str, path: &'a Path) -> impl FnOnce(std::io::Error) -> Self + 'a {
        move |source| Self::File { what, path: path.to_owned(), source }
    }

    /// Returns a `map_err` closure that wraps an I/O error with `what`, a description of the failed operation. Use it
    /// when there is no path to report.
    pub fn wrap_io_error<E: Into<std::io::Error>>(what: &'static str) -> impl FnOnce(E) -> Self {
        move |source| Self::Io { what, source: source.into() }
    }
}

impl From<ImageError> for Error {
    fn from(error: ImageError) -> Self {
        let kind = match &error {
            ImageError::Model(inner) => return inner.clone(),
            ImageError::File { .. } | ImageError::Io { .. } | ImageError::Cancelled => ErrorKind::Internal,
            ImageError::Tar(_)
            | ImageError::Entry { .. }
            | ImageError::EscapesRoot(_)
            | ImageError::BadEntry { .. }
            | ImageError::DigestMismatch { .. }
            | ImageError::Config(_)
            | ImageError::Archive(_)
            | ImageError::Limit(_)
            | ImageError::Pack { .. } => ErrorKind::InvalidArgument,
        };
        Self::new(kind, error.to_string())
    }
}

impl From<ImageError> for RegistryError {
    fn from(error: ImageError) -> Self {
        Self::Content(error.into())
    }
}
