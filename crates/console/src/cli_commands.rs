//! Runs the few CLI commands whose logic lives in the client rather than the API, so the console behaves like the CLI.

use crate::response::{HttpError, HttpResult, http_error};
use crate::sessions::Session;
use crate::users::UserRole;
use http::StatusCode;
use serde_json::{Value, json};
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;
use tokio::sync::Semaphore;

/// Timeout for a CLI command that the console runs. It is long because deploying a stack waits until its tasks are
/// running.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(900);
/// A restore that is killed leaves its service stopped, so only a hang may reach this timeout.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// The commands that read nothing of this host, so that the daemon's limits on an identity are enough.
const FOR_LIMITED_LOGINS: [&str; 5] = ["remove-stack", "roll-back-stack", "start", "update", "wait"];
static RUNNING: Semaphore = Semaphore::const_new(4);

/// The path of the skep binary, and the flags that select its daemon.
#[derive(Debug, Clone)]
pub struct CliRunner {
    pub path: PathBuf,
    pub flags: Vec<OsString>,
}

/// Returns the CLI arguments for the web console action `verb` with the parameters `given`, and the user role needed to
/// run it. Returns `None` for an unknown action.
///
/// The `diff` action changes nothing but is still denied to read-only users, because the uploaded compose file could
/// make the CLI read files on the host.
fn cli_args_and_required_role(verb: &str, given: &Value) -> Option<(Vec<String>, UserRole)> {
    let text = |key: &str| given[key].as_str().unwrap_or_default();
    let image = format!("--image={}", text("image"));
    let mut cli_args = match verb {
        "doctor" => return Some((vec!["doctor".into(), "--format=json".into()], UserRole::Look)),
        "diff" => vec!["stack", "deploy", "--compose-file=compose.yaml", "--diff", "--hide-values"],
        "deploy" => vec!["stack", "deploy", "--compose-file=compose.yaml"],
        "remove-stack" => vec!["stack", "rm", "--detach"],
        "roll-back-stack" => vec!["stack", "rollback"],
        "restore" => vec!["service", "restore"],
        "start" => vec!["service", "start", "--quiet"],
        "update" => vec!["service", "update", "--detach", &image],
        "wait" => vec!["service", "wait", "--quiet"],
        _ => return None,
    };
    cli_args.extend((given["prune"] == true).then_some("--prune"));
    let version = match verb {
        "roll-back-stack" => Some(text("release")),
        "restore" => Some(text("backup")),
        _ => None,
    };
    Some((
        cli_args.into_iter().chain(["--", text("name")]).chain(version).map(str::to_owned).collect(),
        UserRole::Change,
    ))
}

impl CliRunner {
    /// Runs a command in a temporary directory that holds only the uploaded compose file and its variables. The
    /// command continues if the browser disconnects.
    pub(crate) async fn run(&self, verb: &str, given: &Value, session: &Session) -> HttpResult<Value> {
        let Some((cli_args, needed)) = cli_args_and_required_role(verb, given) else {
            return http_error(StatusCode::NOT_FOUND, "no such command");
        };
        if needed == UserRole::Change && session.login.role() != UserRole::Change {
            return http_error(StatusCode::FORBIDDEN, "this login is read-only");
        }
        if session.login.is_limited_to_stacks() && !FOR_LIMITED_LOGINS.contains(&verb) {
            return http_error(StatusCode::FORBIDDEN, "this needs access to the whole swarm");
        }
        let Ok(place) = RUNNING.try_acquire() else {
            return http_error(
                StatusCode::TOO_MANY_REQUESTS,
                "four commands are running: try again when one has ended",
            );
        };
        // Prefer a tmpfs, because the files may contain passwords.
        let directory =
            tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).map_err(HttpError::bad_gateway)?;
        for (parameter, name) in [("file", "compose.yaml"), ("variables", ".env")] {
            let file = tempfile::NamedTempFile::new_in(&directory).map_err(HttpError::bad_gateway)?;
            std::fs::write(&file, given[parameter].as_str().unwrap_or_default()).map_err(HttpError::bad_gateway)?;
            file.persist(directory.path().join(name)).map_err(HttpError::bad_gateway)?;
        }
        let mut command = tokio::process::Command::new(&self.path);
        if let Some(actor) = &session.daemon.actor {
            command.args([format!("--as={}", actor.name), format!("--from={}", actor.from)]);
            // A release names the user who made it.
            command.env_remove("SUDO_USER").env("USER", &actor.name);
        }
        command.args(&self.flags).args(cli_args).current_dir(&directory).stdin(Stdio::null()).kill_on_drop(true);
        let timeout = if verb == "restore" { RESTORE_TIMEOUT } else { COMMAND_TIMEOUT };
        let running = tokio::spawn(async move {
            let _held = (place, directory);
            tokio::time::timeout(timeout, command.output()).await
        });
        let done = running
            .await
            .map_err(HttpError::bad_gateway)?
            .map_err(|_| {
                let minutes = timeout.as_secs() / 60;
                HttpError::bad_gateway(format!("the command did not end within {minutes} minutes: check the services"))
            })?
            .map_err(HttpError::bad_gateway)?;
        let [output, errors] = [done.stdout, done.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        Ok(json!({"ok": done.status.success(), "output": output, "errors": errors}))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_never_becomes_a_flag() {
        let (cli_args, role) =
            cli_args_and_required_role("update", &json!({"name": "--help", "image": "--force"})).unwrap();
        assert_eq!(
            (cli_args.join(" ").as_str(), role),
            ("service update --detach --image=--force -- --help", UserRole::Change)
        );
    }
}
