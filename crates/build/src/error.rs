//! Errors that end a build, with the text the user sees.

use super::parse::ParseError;
use super::variable_expansion::ExpandError;
use skep_model::Error;
use std::io;

pub(crate) type BuildResult<T> = Result<T, BuildError>;

#[derive(Debug, thiserror::Error)]
pub(crate) enum BuildError {
    #[error(transparent)]
    Parse(#[from] ParseError),
    #[error("failed to process {word:?}: {source}")]
    Expand { word: String, source: ExpandError },
    #[error("Cannot locate specified Dockerfile: {0}")]
    MissingDockerfile(String),
    /// The build context is invalid or malicious.
    #[error("{0}")]
    Context(String),
    /// A Dockerfile instruction cannot be executed.
    #[error("{0}")]
    Instruction(String),
    #[error("{0}")]
    Unsupported(String),
    #[error("The command '{command}' returned a non-zero code: {code}")]
    Command { command: String, code: i32 },
    #[error("The command '{command}' returned a non-zero code: {code}: it ran out of memory. {remedy}")]
    OutOfMemory { command: String, code: i32, remedy: &'static str },
    #[error("The command '{command}' was stopped: no space left on device. See skep system df")]
    DiskFull { command: String, code: i32 },
    /// The build was cancelled, for example because the client stopped receiving its output.
    #[error("Build cancelled")]
    Cancelled,
    #[error("No image was generated. Is your Dockerfile empty?")]
    NoImage,
    #[error("{doing}: {source}")]
    Io { doing: String, source: io::Error },
    #[error(transparent)]
    Engine(#[from] Error),
}

impl BuildError {
    /// Adds the Dockerfile line number to an `Unsupported` error. Other errors are left unchanged, because their text
    /// must match Docker's.
    pub(crate) fn with_line_number(self, line: usize) -> Self {
        match self {
            Self::Unsupported(message) if line > 0 => ParseError::Unsupported { line, message }.into(),
            other => other,
        }
    }

    /// Returns a `map_err` closure that wraps an I/O error with a description of the operation.
    pub(crate) fn wrap_io_error<E: Into<io::Error>>(doing: impl Into<String>) -> impl FnOnce(E) -> Self {
        let doing = doing.into();
        move |source| Self::Io { doing, source: source.into() }
    }
}

impl From<BuildError> for Error {
    fn from(error: BuildError) -> Self {
        let message = error.to_string();
        match error {
            BuildError::Engine(error) => error,
            BuildError::Parse(ParseError::Unsupported { .. }) | BuildError::Unsupported(_) => {
                Self::not_implemented(message)
            }
            BuildError::Parse(_)
            | BuildError::Expand { .. }
            | BuildError::MissingDockerfile(_)
            | BuildError::Context(_)
            | BuildError::Instruction(_) => Self::invalid(message),
            BuildError::Command { code, .. }
            | BuildError::OutOfMemory { code, .. }
            | BuildError::DiskFull { code, .. } => Self { exit_code: Some(code), ..Self::internal(message) },
            BuildError::Cancelled | BuildError::NoImage | BuildError::Io { .. } => Self::internal(message),
        }
    }
}
