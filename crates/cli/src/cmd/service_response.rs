//! Helpers for the daemon's responses about services.

use crate::cell::text;
use crate::client::encode_segment;
use crate::{Client, Outcome};
use serde_json::Value;

pub(crate) fn print_warnings(answer: &Value) {
    for warning in answer["Warnings"].as_array().into_iter().flatten() {
        eprintln!("{}", text(warning));
    }
}

/// Fetches a service's ID, version and spec.
pub(super) async fn fetch_spec(client: &Client, name: &str) -> Outcome<(String, String, Value)> {
    let service = client.get(&format!("/services/{}", encode_segment(name))).await?;
    Ok((text(&service["ID"]), service["Version"]["Index"].to_string(), service["Spec"].clone()))
}

pub(crate) fn mode(mode: &Value) -> &'static str {
    match mode.as_object().and_then(|m| m.iter().find(|(_, value)| !value.is_null())).map(|(name, _)| name.as_str()) {
        Some("Global") => "global",
        Some("ReplicatedJob") => "replicated job",
        Some("GlobalJob") => "global job",
        _ => "replicated",
    }
}
