//! The actions that need the client's code, such as converting a compose file. The leader carries out the long ones.
//!
//! Each runs as a command of the client, on a thread of its own. For a limited identity it reads only the uploaded
//! files.

use crate::response::{HttpError, HttpResult, http_error};
use crate::sessions::Session;
use crate::users::UserRole;
use http::StatusCode;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, oneshot};

/// Timeout for a CLI command that the console runs. It is long because deploying a stack waits until its tasks are
/// running.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(900);
/// With managers of 0.4, the timeout would leave the service stopped, so only a hang may reach it.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// The commands that look at this host or its backups. For the others, the daemon's limits on an identity are enough.
const FOR_THE_WHOLE_SWARM: [&str; 2] = ["doctor", "restore"];
const FILES: [(&str, &str); 2] = [("file", "compose.yaml"), ("variables", ".env")];
static RUNNING: Semaphore = Semaphore::const_new(4);
/// As much as a main thread has, for which the client's code is written.
const STACK_BYTES: usize = 8 << 20;

/// Runs commands of the client in this process.
pub struct CommandRunner(Arc<dyn Fn(Command) -> CommandOutput + Send + Sync>);

pub struct Command {
    /// As they follow `skep`.
    pub arguments: Vec<String>,
    /// The identity whose rights the command has, and where its request came from.
    pub actor: Option<(String, String)>,
    pub timeout: Duration,
    /// For a limited identity, the only files of this host that the command may read.
    pub only_readable: Option<Vec<PathBuf>>,
}

pub struct CommandOutput {
    pub has_succeeded: bool,
    pub output: String,
    pub errors: String,
}

/// Returns the CLI arguments for the web console action `verb` with the parameters `given`, and the user role needed to
/// run it. Returns `None` for an unknown action.
///
/// The `diff` action changes nothing but is still denied to read-only users, because the uploaded compose file could
/// make the CLI read files on the host.
fn cli_args_and_required_role(verb: &str, given: &Value, directory: &Path) -> Option<(Vec<String>, UserRole)> {
    let text = |key: &str| given[key].as_str().unwrap_or_default();
    let image = format!("--image={}", text("image"));
    let cli_args = match verb {
        "doctor" => return Some((vec!["doctor".into(), "--format=json".into()], UserRole::Look)),
        "diff" | "deploy" => {
            return Some((
                deploy_args(text("name"), directory, verb == "diff", given["prune"] == true),
                UserRole::Change,
            ));
        }
        "set-variable" | "remove-variable" => {
            let stack = format!("--stack={}", text("name"));
            let words = match verb {
                "set-variable" => {
                    ["env", "set", &stack, "--", &format!("{}={}", text("key"), text("value"))].map(str::to_owned)
                }
                _ => ["env", "rm", &stack, "--", text("key")].map(str::to_owned),
            };
            return Some((words.into(), UserRole::Change));
        }
        "cancel-release" => vec!["stack", "cancel"],
        "remove-stack" => vec!["stack", "rm", "--detach"],
        "roll-back-stack" if given["keepsVariables"] == true => vec!["stack", "rollback", "--keep-variables"],
        "roll-back-stack" => vec!["stack", "rollback"],
        "restore" => vec!["service", "restore"],
        "start" => vec!["service", "start", "--quiet", "--in-order"],
        "stop" => vec!["service", "stop", "--quiet", "--in-order"],
        "restart" => vec!["service", "restart", "--quiet", "--in-order"],
        "update" => vec!["service", "update", "--detach", &image],
        "wait" => vec!["service", "wait", "--quiet"],
        _ => return None,
    };
    let version = match verb {
        "roll-back-stack" => Some(text("release")),
        "restore" => Some(text("backup")),
        _ => None,
    };
    let names = match given["names"].as_array() {
        Some(names) => names.iter().filter_map(Value::as_str).collect(),
        None => vec![text("name")],
    };
    Some((
        cli_args.into_iter().chain(["--"]).chain(names).chain(version).map(str::to_owned).collect(),
        UserRole::Change,
    ))
}

fn deploy_args(stack: &str, directory: &Path, is_diff: bool, prunes: bool) -> Vec<String> {
    let file = directory.join("compose.yaml").to_string_lossy().into_owned();
    let project = format!("--project-name={stack}");
    // A compose project has no capital letters in its name, so such a stack can have no releases.
    let has_releases = !stack.contains(|letter: char| letter.is_ascii_uppercase());
    let mut args = match has_releases {
        true => vec!["deploy", "--no-build", "--pull", "--file", &file, &project],
        false => vec!["stack", "deploy", "--compose-file", &file],
    };
    args.extend(is_diff.then_some("--diff"));
    args.extend(prunes.then_some("--prune"));
    if !has_releases {
        args.extend(is_diff.then_some("--hide-values"));
        args.extend(["--", stack]);
    }
    args.into_iter().map(str::to_owned).collect()
}

impl CommandRunner {
    /// `run` blocks until the command has ended. It gets a thread of its own.
    pub fn new(run: impl Fn(Command) -> CommandOutput + Send + Sync + 'static) -> Self {
        Self(Arc::new(run))
    }

    /// Runs a command with a temporary directory that holds only the uploaded compose file and its variables. The
    /// command continues if the browser disconnects.
    pub(crate) async fn run(&self, verb: &str, given: &Value, session: &Session) -> HttpResult<Value> {
        // Prefer a tmpfs, because the files may contain passwords.
        let directory =
            tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).map_err(HttpError::bad_gateway)?;
        let Some((cli_args, needed)) = cli_args_and_required_role(verb, given, directory.path()) else {
            return http_error(StatusCode::NOT_FOUND, "no such command");
        };
        if needed == UserRole::Change && session.login.role() != UserRole::Change {
            return http_error(StatusCode::FORBIDDEN, "this login is read-only");
        }
        if session.login.is_limited_to_stacks() && FOR_THE_WHOLE_SWARM.contains(&verb) {
            return http_error(StatusCode::FORBIDDEN, "this needs access to the whole swarm");
        }
        let Ok(place) = RUNNING.try_acquire() else {
            return http_error(
                StatusCode::TOO_MANY_REQUESTS,
                "four commands are running: try again when one has ended",
            );
        };
        for (parameter, name) in FILES {
            let file = tempfile::NamedTempFile::new_in(&directory).map_err(HttpError::bad_gateway)?;
            std::fs::write(&file, given[parameter].as_str().unwrap_or_default()).map_err(HttpError::bad_gateway)?;
            file.persist(directory.path().join(name)).map_err(HttpError::bad_gateway)?;
        }
        // The client resolves links in the path of a project.
        let resolved = directory.path().canonicalize().map_err(HttpError::bad_gateway)?;
        let uploads = [directory.path(), &resolved].into_iter().flat_map(|path| FILES.map(|(_, name)| path.join(name)));
        let command = Command {
            only_readable: session.login.is_limited_to_stacks().then(|| uploads.collect()),
            arguments: cli_args,
            actor: session.daemon.actor.as_ref().map(|actor| (actor.name.clone(), actor.from.to_string())),
            timeout: if verb == "restore" { RESTORE_TIMEOUT } else { COMMAND_TIMEOUT },
        };
        let prefix = format!("{}/", directory.path().display());
        let run = self.0.clone();
        let (sender, receiver) = oneshot::channel();
        let started = std::thread::Builder::new().stack_size(STACK_BYTES).spawn(move || {
            let _held = (place, directory);
            // The browser may have left.
            let _ = sender.send(run(command));
        });
        started.map_err(HttpError::bad_gateway)?;
        let done = receiver.await.map_err(HttpError::bad_gateway)?;
        Ok(json!({"ok": done.has_succeeded, "output": done.output, "errors": done.errors.replace(&prefix, "")}))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_never_becomes_a_flag() {
        let (cli_args, role) =
            cli_args_and_required_role("update", &json!({"name": "--help", "image": "--force"}), Path::new(""))
                .unwrap();
        assert_eq!(
            (cli_args.join(" ").as_str(), role),
            ("service update --detach --image=--force -- --help", UserRole::Change)
        );
    }
}
