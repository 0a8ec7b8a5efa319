//! Clones a Git repository for `ADD`, using the host's `git` binary.

use super::copy::SourceTree;
use super::error::{BuildError, BuildResult};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::process::Command;

/// The timeout for one `git` command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum number of bytes of git's stderr included in an error.
const ERROR_BYTES_MAX: usize = 2000;
/// Minimum length of an abbreviated commit hash.
const COMMIT_LENGTH_MIN: usize = 7;

/// A parsed Git source such as `https://host/x.git#branch:directory`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct GitSource {
    remote: String,
    /// A branch, tag or commit; empty for the remote's `HEAD`.
    reference: String,
    /// The subdirectory to use; empty for the whole repository.
    directory: String,
}

impl GitSource {
    /// Parses a Git URL. Returns `None` if `source` is not one.
    pub(crate) fn parse(source: &str) -> Option<Self> {
        let (remote, fragment) = source.split_once('#').unwrap_or((source, ""));
        let is_http = remote.starts_with("http://") || remote.starts_with("https://");
        let is_scp = remote.starts_with("git@") && remote.contains(':');
        let is_other = remote.starts_with("git://") || remote.starts_with("ssh://") || is_scp;
        if !(is_other || is_http && remote.trim_end_matches('/').ends_with(".git")) {
            return None;
        }
        let (reference, directory) = fragment.split_once(':').unwrap_or((fragment, ""));
        let own = |text: &str| text.to_owned();
        Some(Self { remote: own(remote), reference: own(reference), directory: own(directory) })
    }
}

/// Creates `directory` and clones the repository into it. `checksum` is the expected commit hash.
///
/// # Errors
/// `git` is not installed or fails.
pub(crate) async fn clone_repository(
    repository: &GitSource,
    directory: &Path,
    keep_git_dir: bool,
    checksum: Option<&str>,
) -> BuildResult<SourceTree> {
    let GitSource { remote, reference, directory: wanted } = repository;
    std::fs::create_dir(directory).map_err(BuildError::wrap_io_error("create a directory for ADD"))?;
    run_git(directory, &["init", "--quiet", "."]).await?;
    let reference = if reference.is_empty() { "HEAD" } else { reference };
    // A leading dash would be parsed as an option.
    if reference.starts_with('-') || remote.starts_with('-') {
        return Err(git_error(remote, "invalid reference"));
    }
    run_git(directory, &["remote", "add", "origin", remote]).await?;
    let shallow = run_git(directory, &["fetch", "--quiet", "--depth=1", "origin", reference]).await;
    if let Err(error) = shallow {
        // Not every server allows fetching a commit by hash, so fall back to a full fetch.
        let is_commit = reference.len() >= COMMIT_LENGTH_MIN && reference.bytes().all(|b| b.is_ascii_hexdigit());
        if !is_commit {
            return Err(error);
        }
        run_git(directory, &["fetch", "--quiet", "--tags", "origin"]).await?;
        run_git(directory, &["checkout", "--quiet", "--detach", reference]).await?;
    } else {
        run_git(directory, &["checkout", "--quiet", "--detach", "FETCH_HEAD"]).await?;
    }
    let commit = run_git(directory, &["rev-parse", "HEAD"]).await?;
    if let Some(expected) = checksum
        && !(expected.len() >= COMMIT_LENGTH_MIN && commit.trim().starts_with(expected))
    {
        return Err(git_error(remote, &format!("expected checksum to match {expected}, got {}", commit.trim())));
    }
    run_git(directory, &["submodule", "--quiet", "update", "--init", "--recursive", "--depth=1"]).await?;
    let directory = directory.to_owned();
    let wanted = wanted.clone();
    let remote = remote.clone();
    let finish = move || checkout_to_source_tree(&directory, &wanted, keep_git_dir, &remote);
    tokio::task::spawn_blocking(finish)
        .await
        .map_err(|error| BuildError::wrap_io_error("keep a repository")(std::io::Error::other(error)))?
}

fn checkout_to_source_tree(
    directory: &Path,
    wanted: &str,
    keep_git_dir: bool,
    remote: &str,
) -> BuildResult<SourceTree> {
    if !keep_git_dir {
        for found in skep_fs::walk_tree(directory).into_iter().flatten().filter(|entry| entry.file_name() == ".git") {
            let path = found.path();
            let removed =
                if found.file_type().is_dir() { std::fs::remove_dir_all(path) } else { std::fs::remove_file(path) };
            match removed {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                    return Err(BuildError::wrap_io_error("take .git out of a repository")(error));
                }
                _ => {}
            }
        }
    }
    let tree = SourceTree::open(directory, false)?;
    if wanted.trim_matches('/').is_empty() {
        return Ok(tree);
    }
    match tree.resolve_symlinks(Path::new(wanted.trim_start_matches('/')))? {
        Some(inside) if directory.join(&inside).is_dir() => SourceTree::open(&directory.join(inside), false),
        _ => Err(git_error(remote, &format!("no directory {wanted} in the repository"))),
    }
}

/// Runs `git` non-interactively, ignoring the host's system and global configuration.
async fn run_git(directory: &Path, arguments: &[&str]) -> BuildResult<String> {
    let mut command = Command::new("git");
    command
        .args(arguments)
        .current_dir(directory)
        .env("GIT_TERMINAL_PROMPT", "0")
        .env("GIT_CONFIG_NOSYSTEM", "1")
        .env("GIT_CONFIG_GLOBAL", "/dev/null")
        .env("GIT_SSH_COMMAND", "ssh -o BatchMode=yes")
        // Forbid transports that read local files or run commands named by the URL.
        .env("GIT_ALLOW_PROTOCOL", "http:https:git:ssh")
        .env_remove("GIT_DIR")
        .env_remove("GIT_WORK_TREE")
        .stdin(Stdio::null())
        .kill_on_drop(true);
    let text = || arguments.join(" ");
    let output = match tokio::time::timeout(COMMAND_TIMEOUT, command.output()).await {
        Ok(Ok(output)) => output,
        Ok(Err(error)) if error.kind() == std::io::ErrorKind::NotFound => {
            let message = "ADD failed: a git repository needs the program git on this machine, which is not there: \
                           install the package git";
            return Err(BuildError::Instruction(message.to_owned()));
        }
        Ok(Err(error)) => return Err(BuildError::wrap_io_error(format!("run git {}", text()))(error)),
        Err(_) => return Err(git_error(&text(), "git timed out")),
    };
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let mut words = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    words.truncate(words.floor_char_boundary(ERROR_BYTES_MAX));
    Err(git_error(&format!("git {}", text()), &words))
}

fn git_error(what: &str, why: &str) -> BuildError {
    BuildError::Instruction(format!("ADD failed: {what}: {why}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(source: &str, expect: Option<(&str, &str, &str)>) {
        let expect = expect.map(|(remote, reference, directory)| GitSource {
            remote: remote.into(),
            reference: reference.into(),
            directory: directory.into(),
        });
        assert_eq!(GitSource::parse(source), expect, "{source}");
    }

    #[test]
    fn addresses_of_repositories_are_distinguished_from_files() {
        check("https://a/b.git", Some(("https://a/b.git", "", "")));
        check("https://a/b.git#v1:sub", Some(("https://a/b.git", "v1", "sub")));
        check("git@a:b/c.git#main", Some(("git@a:b/c.git", "main", "")));
        check("git://a/b", Some(("git://a/b", "", "")));
        check("ssh://git@a/b", Some(("ssh://git@a/b", "", "")));
        check("https://a/b.tar.gz", None);
        check("http://a/b#c", None);
        check("file", None);
    }

    #[tokio::test]
    async fn files_of_this_machine_are_no_repositories() {
        let dir = tempfile::tempdir().unwrap();
        let repository =
            GitSource { remote: "ext::sh -c true".into(), reference: String::new(), directory: String::new() };
        let error = clone_repository(&repository, &dir.path().join("x"), false, None).await.unwrap_err();
        assert!(error.to_string().contains("not allowed") || error.to_string().contains("not there"), "{error}");
    }
}
