//! Lists the objects that have a stack's label.

use crate::client::{encode_filters, query};
use crate::{Client, Outcome};
use serde_json::Value;
use skep_compose::NAMESPACE_LABEL;

/// Lists a stack's objects of one kind (`services`, `tasks`, `networks`, `secrets` or `configs`). Services include
/// their task counts.
///
/// # Errors
/// A filter is malformed, or the daemon returns an error.
pub(super) async fn list(client: &Client, kind: &str, stack: &str, given: &[String]) -> Outcome<Vec<Value>> {
    let mut wanted = given.to_vec();
    wanted.push(format!("label={NAMESPACE_LABEL}={stack}"));
    let status = if kind == "services" { "true" } else { "" };
    let answer =
        client.get(&format!("/{kind}{}", query(&[("status", status), ("filters", &encode_filters(&wanted)?)]))).await?;
    match answer {
        Value::Array(list) => Ok(list),
        _ => Ok(Vec::new()),
    }
}
