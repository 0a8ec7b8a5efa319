//! Helpers that stop or remove a single container and add context to daemon errors.

use super::progress::report_status;
use super::stop_timeout_query;
use crate::client::{build_query_string, encode_path_segment};
use crate::{Client, CommandError, CommandResult};
use serde_json::Value;

/// Stops a container and reports progress.
///
/// # Errors
/// The daemon returns an error other than "not found".
pub(super) async fn stop_container(client: &Client, id: &str, name: &str, timeout: Option<i64>) -> CommandResult {
    report_status("Container", name, "Stopping");
    ignore_not_found(
        client
            .post(&format!("/containers/{}/stop{}", encode_path_segment(id), stop_timeout_query(timeout)), Value::Null)
            .await,
    )?;
    report_status("Container", name, "Stopped");
    Ok(())
}

/// Force-removes a container and reports progress.
///
/// # Errors
/// The daemon returns an error other than "not found".
pub(super) async fn remove_container(client: &Client, id: &str, name: &str, volumes: bool) -> CommandResult {
    report_status("Container", name, "Removing");
    let options = build_query_string(&[("v", if volumes { "1" } else { "" }), ("force", "1")]);
    ignore_not_found(client.delete(&format!("/containers/{}{options}", encode_path_segment(id))).await)?;
    report_status("Container", name, "Removed");
    Ok(())
}

fn ignore_not_found(result: CommandResult<Value>) -> CommandResult {
    match result {
        Err(CommandError::Api(error)) if error.status == 404 => Ok(()),
        other => other.map(drop),
    }
}

/// Prefixes a daemon error with the text that `doing` returns, which describes the failed operation.
pub(super) fn with_error_context<T>(result: CommandResult<T>, doing: impl FnOnce() -> String) -> CommandResult<T> {
    result.map_err(|failure| match failure {
        CommandError::Api(error) => CommandError::Other(anyhow::Error::from(error).context(doing())),
        other => other,
    })
}
