//! Helpers that stop or remove a single container and add context to daemon errors.

use super::progress::report_status;
use super::stop_query;
use crate::client::{encode_segment, query};
use crate::{Client, Failure, Outcome};
use serde_json::Value;

/// Stops a container and reports progress.
///
/// # Errors
/// The daemon returns an error other than "not found".
pub(super) async fn stop(client: &Client, id: &str, name: &str, timeout: Option<i64>) -> Outcome {
    report_status("Container", name, "Stopping");
    ignore_not_found(
        client.post(&format!("/containers/{}/stop{}", encode_segment(id), stop_query(timeout)), Value::Null).await,
    )?;
    report_status("Container", name, "Stopped");
    Ok(())
}

/// Force-removes a container and reports progress.
///
/// # Errors
/// The daemon returns an error other than "not found".
pub(super) async fn remove(client: &Client, id: &str, name: &str, volumes: bool) -> Outcome {
    report_status("Container", name, "Removing");
    let options = query(&[("v", if volumes { "1" } else { "" }), ("force", "1")]);
    ignore_not_found(client.delete(&format!("/containers/{}{options}", encode_segment(id))).await)?;
    report_status("Container", name, "Removed");
    Ok(())
}

fn ignore_not_found(result: Outcome<Value>) -> Outcome {
    match result {
        Err(Failure::Api(error)) if error.status == 404 => Ok(()),
        other => other.map(drop),
    }
}

/// Prefixes a daemon error with the text that `doing` returns, which describes the failed operation.
pub(super) fn with_error_context<T>(result: Outcome<T>, doing: impl FnOnce() -> String) -> Outcome<T> {
    result.map_err(|failure| match failure {
        Failure::Api(error) => Failure::Other(anyhow::Error::from(error).context(doing())),
        other => other,
    })
}
