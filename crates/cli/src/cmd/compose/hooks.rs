//! Runs the `post_start` and `pre_stop` lifecycle hooks in containers.

use super::observed_containers::ProjectContainer;
use super::{ProjectContext, progress, stop_and_remove};
use crate::stream::FrameReader;
use crate::{Client, CommandError, CommandResult};
use anyhow::anyhow;
use serde_json::json;
use skep_api_types::container::{ExecState, IdResponse};
use skep_compose::LifecycleHook;
use std::time::Duration;
use tokio::io::AsyncReadExt;

/// Interval for polling a hook's exit status after its output has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Runs a container's `post_start` hooks.
///
/// # Errors
/// A hook fails, or the daemon returns an error.
pub(super) async fn run_post_start_hooks(context: &ProjectContext<'_>, one: &ProjectContainer) -> CommandResult {
    let Some(service) = context.service(&one.service) else { return Ok(()) };
    for hook in &service.post_start {
        run_hook(context.client, &one.id, &one.name, hook)
            .await
            .map_err(|failure| hook_error("post_start", one, failure))?;
    }
    Ok(())
}

fn hook_error(what: &str, one: &ProjectContainer, failure: CommandError) -> CommandError {
    anyhow!("container {}: {what}: {failure}", one.name).into()
}

/// Runs a container's `pre_stop` hooks, then stops it.
///
/// # Errors
/// A hook fails, or the daemon returns an error.
pub(super) async fn stop_with_hooks(
    context: &ProjectContext<'_>,
    service: &str,
    id: &str,
    name: &str,
    timeout: Option<i64>,
) -> CommandResult {
    run_pre_stop_hooks(context, service, id, name).await?;
    stop_and_remove::stop_container(context.client, id, name, timeout).await
}

/// Runs a container's `pre_stop` hooks. Does nothing if the container is not running.
///
/// # Errors
/// A hook fails.
pub(super) async fn run_pre_stop_hooks(
    context: &ProjectContext<'_>,
    service: &str,
    id: &str,
    name: &str,
) -> CommandResult {
    let hooks = context.service(service).map(|service| service.pre_stop.as_slice()).unwrap_or_default();
    for hook in hooks.iter().filter(|_| !context.is_dry_run()) {
        match run_hook(context.client, id, name, hook).await {
            Err(CommandError::Api(error)) if matches!(error.status, 404 | 409) => return Ok(()),
            Err(failure) => return Err(anyhow!("container {name}: pre_stop: {failure}").into()),
            Ok(()) => {}
        }
    }
    Ok(())
}

/// Runs one hook to completion and prints its output.
///
/// # Errors
/// The hook exits with a non-zero code.
pub(super) async fn run_hook(client: &Client, id: &str, name: &str, hook: &LifecycleHook) -> CommandResult {
    let body = json!({
        "Cmd": hook.command, "Env": hook.environment, "User": hook.user, "WorkingDir": hook.working_dir,
        "Privileged": hook.privileged, "AttachStdout": true, "AttachStderr": true,
    });
    let created = client.post_decoded::<IdResponse>(&format!("/containers/{id}/exec"), body).await?.id;
    let start = json!({"Detach": false, "Tty": false});
    let (stream, multiplexed) = client.post_and_hijack(&format!("/exec/{created}/start"), start).await?;
    print_hook_output(stream, multiplexed, name).await?;
    loop {
        let exec: ExecState = client.get_decoded(&format!("/exec/{created}/json")).await?;
        match (exec.running, exec.exit_code) {
            // A command may close its output before it ends.
            (true, _) => tokio::time::sleep(POLL_INTERVAL).await,
            (false, Some(0) | None) => return Ok(()),
            (false, Some(code)) => {
                // Only name the program, because its arguments may contain secrets.
                let program = hook.command.first().map(String::as_str).unwrap_or_default();
                return Err(anyhow!("\"{program}\" exited with status {code}").into());
            }
        }
    }
}

/// Prints a hook's output line by line, prefixed with the container's name.
async fn print_hook_output(
    mut stream: impl tokio::io::AsyncRead + Unpin,
    multiplexed: bool,
    name: &str,
) -> CommandResult {
    let mut pending = Vec::new();
    if multiplexed {
        let mut frames = FrameReader::new(stream);
        while let Some((_, data)) = frames.next_frame().await? {
            pending.extend(data);
            print_complete_lines(&mut pending, name);
        }
    } else {
        while stream.read_buf(&mut pending).await? > 0 {
            print_complete_lines(&mut pending, name);
        }
    }
    if !pending.is_empty() {
        pending.push(b'\n');
    }
    print_complete_lines(&mut pending, name);
    Ok(())
}

fn print_complete_lines(pending: &mut Vec<u8>, name: &str) {
    while let Some(end) = pending.iter().position(|byte| *byte == b'\n') {
        let line: Vec<u8> = pending.drain(..=end).collect();
        progress::print_message(&format!("{name} -> {}", String::from_utf8_lossy(&line).trim_end()));
    }
}
