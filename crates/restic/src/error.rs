//! The errors of operations on a repository.

/// Why an operation on a repository has failed. No message contains the password, or the repository's location.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, serde::Serialize, serde::Deserialize)]
pub enum RepositoryError {
    #[error("it does not exist")]
    Missing,
    #[error("it is not the repository to which the earlier backups were written")]
    Different,
    #[error("the password is wrong")]
    WrongPassword,
    /// Holds the description of the other lock.
    #[error("it is locked {0}: try again later; a lock expires 30 minutes after its process has ended")]
    Locked(String),
    #[error("it is damaged: {0}")]
    Damaged(String),
    /// Holds the path of the small file that describes one backup.
    #[error("the file {0} is damaged, so that one backup is lost: move the file away")]
    DamagedBackup(String),
    /// No backup, or more than one, matches what the user has asked for.
    #[error("{0}")]
    Selection(String),
    /// The volumes cannot be backed up or restored, for a reason that is not the repository's.
    #[error("{0}")]
    Volume(String),
    #[error("{0}")]
    Failed(String),
}

pub(crate) type Result<T> = std::result::Result<T, RepositoryError>;

impl From<std::io::Error> for RepositoryError {
    fn from(error: std::io::Error) -> Self {
        Self::Failed(error.to_string())
    }
}

impl From<Box<rustic_core::RusticError>> for RepositoryError {
    fn from(error: Box<rustic_core::RusticError>) -> Self {
        // The library shows an error's kind only in its text.
        let message = error.display_log();
        if error.is_incorrect_password() {
            Self::WrongPassword
        } else if message.contains(&rustic_core::ErrorKind::Cryptography.to_string()) {
            Self::Damaged("some of its data fails authentication".into())
        } else {
            Self::Failed(one_line(&message))
        }
    }
}

/// Shortens a message of the library, which spreads advice and a backtrace over many lines.
pub(crate) fn one_line(message: &str) -> String {
    const LENGTH_MAX: usize = 300;
    let summary = message.split("`rustic_core` experienced").next().filter(|summary| !summary.trim().is_empty());
    let words: Vec<&str> = summary.unwrap_or(message).trim_start_matches("Error: ").split_whitespace().collect();
    words.join(" ").trim_end_matches([' ', ':']).chars().take(LENGTH_MAX).collect()
}
