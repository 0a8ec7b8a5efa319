//! Looks up an executable as runc does, with the same error messages.

use crate::error::{EXIT_NOT_EXECUTABLE, EXIT_NOT_FOUND, LaunchError};
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// Resolves `program` against the `PATH` in `environment`, inside the current root.
pub(crate) fn find_executable(program: &str, environment: &[String]) -> Result<PathBuf, LaunchError> {
    if program.contains('/') {
        return check_executable(Path::new(program))
            .map(|()| PathBuf::from(program))
            .map_err(|why| why.to_launch_error(program));
    }
    let path = environment.iter().rev().find_map(|entry| entry.strip_prefix("PATH=")).unwrap_or_default();
    let found = path.split(':').map(|dir| Path::new(if dir.is_empty() { "." } else { dir }).join(program));
    for candidate in found {
        if check_executable(&candidate).is_ok() {
            return Ok(candidate);
        }
    }
    Err(LaunchError::exec_failure(EXIT_NOT_FOUND, format!("exec: {program:?}: executable file not found in $PATH")))
}

enum LookupError {
    Missing(String),
    Forbidden,
}

impl LookupError {
    fn to_launch_error(&self, program: &str) -> LaunchError {
        match self {
            Self::Missing(text) => {
                LaunchError::exec_failure(EXIT_NOT_FOUND, format!("exec: {program:?}: stat {program}: {text}"))
            }
            Self::Forbidden => {
                LaunchError::exec_failure(EXIT_NOT_EXECUTABLE, format!("exec: {program:?}: permission denied"))
            }
        }
    }
}

fn check_executable(path: &Path) -> Result<(), LookupError> {
    let metadata = std::fs::metadata(path).map_err(|error| match error.kind() {
        ErrorKind::NotFound => LookupError::Missing("no such file or directory".into()),
        ErrorKind::NotADirectory => LookupError::Missing("not a directory".into()),
        _ => LookupError::Forbidden,
    })?;
    let executable = metadata.is_file() && metadata.permissions().mode() & 0o111 != 0;
    executable.then_some(()).ok_or(LookupError::Forbidden)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check_text(program: &str, exit_code: i32, text: &str) {
        let error = find_executable(program, &["PATH=/usr/bin:/bin".into()]).unwrap_err();
        assert_eq!(error.exit_code, exit_code);
        assert!(error.text.contains(text), "{}", error.text);
    }

    #[test]
    fn missing_and_unfit_programs_are_reported_in_dockers_words() {
        check_text("nosuchcmd", 127, "exec: \"nosuchcmd\": executable file not found in $PATH: unknown");
        check_text("/nosuch", 127, "exec: \"/nosuch\": stat /nosuch: no such file or directory");
        check_text("/etc", 126, "exec: \"/etc\": permission denied");
        check_text("/etc/passwd", 126, "exec: \"/etc/passwd\": permission denied");
    }

    #[test]
    fn the_last_path_wins_and_is_searched_in_order() {
        let environment = ["PATH=/nowhere".to_owned(), "PATH=/nowhere:/bin".to_owned()];
        assert_eq!(find_executable("sh", &environment).unwrap(), PathBuf::from("/bin/sh"));
    }
}
