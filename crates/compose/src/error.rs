//! Errors in compose files, and their positions.

use std::fmt;
use std::sync::Arc;

/// Error messages longer than this are truncated.
const MESSAGE_CHARS_MAX: usize = 500;

/// A position in a file, with 1-based line and column.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SourcePosition {
    pub file: Arc<str>,
    pub line: usize,
    pub column: usize,
}

impl fmt::Display for SourcePosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{}", self.file, self.line, self.column)
    }
}

/// Why a compose file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    // Not marked as `source`, or error chains would print the cause twice.
    #[error("open {path}: {}", describe_io_error(cause))]
    Read { path: String, cause: std::io::Error },
    #[error("{path}: the file is larger than {limit} bytes")]
    TooLarge { path: String, limit: usize },
    /// An error at a specific position: bad syntax, an unknown key or a value of the wrong type.
    #[error("{position}: {message}")]
    At { position: SourcePosition, message: String },
    /// A cycle in `extends`, `include` or `depends_on`.
    #[error("{what} forms a cycle: {}", chain.join(" -> "))]
    Loop { what: &'static str, chain: Vec<String> },
    /// An error without a specific position.
    #[error("{0}")]
    Whole(String),
    /// Independent errors, one per line.
    #[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"))]
    Several(Vec<Error>),
}

/// Result of this crate's functions.
pub type Result<T> = std::result::Result<T, Error>;

impl Error {
    /// Creates an error at a position. Long messages are cut, since they may quote the file.
    pub(crate) fn at_position(position: &SourcePosition, message: impl Into<String>) -> Self {
        let mut message = message.into();
        if let Some((end, _)) = message.char_indices().nth(MESSAGE_CHARS_MAX) {
            message.truncate(end);
            message.push('…');
        }
        Self::At { position: position.clone(), message }
    }
}

/// Describes an I/O error without Rust's `(os error N)` suffix.
fn describe_io_error(error: &std::io::Error) -> String {
    match error.kind() {
        std::io::ErrorKind::NotFound => "no such file or directory".into(),
        std::io::ErrorKind::PermissionDenied => "permission denied".into(),
        std::io::ErrorKind::IsADirectory => "is a directory".into(),
        _ => error.to_string(),
    }
}
