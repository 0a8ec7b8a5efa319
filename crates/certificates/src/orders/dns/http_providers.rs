//! Changes a TXT record through Cloudflare's API, or through a hook in the format of lego's `httpreq`.

use super::Change;
use crate::dns_provider::{Cloudflare, Hook};
use bytes::Bytes;
use http::StatusCode;
use http_body_util::{BodyExt, Limited};
use reqwest::RequestBuilder;
use serde_json::{Value, json};
use skep_identity::root_cause_message;
use skep_jobs::build_http_client;
use skep_model::certificate_orders::schedule::TxtRecord;
use skep_model::{Error, Result};
use std::time::Duration;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// The lowest that Cloudflare allows.
const CLOUDFLARE_TTL_S: u32 = 60;

pub(super) async fn apply_through_hook(hook: &Hook, change: Change, record: &TxtRecord) -> Result<()> {
    let action = match change {
        Change::Add => "present",
        Change::Remove => "cleanup",
    };
    let mut request = build_http_client(None)?.post(format!("{}/{action}", hook.url));
    if let Some((user, password)) = &hook.login {
        request = request.basic_auth(user, Some(password));
    }
    // The response's body is not shown, because it may hold the credentials that the hook uses.
    match send(request.json(&json!({"fqdn": record.name, "value": record.value}))).await? {
        (status, _) if status.is_success() => Ok(()),
        (status, _) => Err(Error::unavailable(format!("the hook responds to /{action} with {status}: see its log"))),
    }
}

pub(super) async fn apply_at_cloudflare(api: &Cloudflare, change: Change, record: &TxtRecord) -> Result<()> {
    let client = build_http_client(None)?;
    let zone = record.zone.trim_end_matches('.');
    let name = record.name.trim_end_matches('.');
    let zones = call(client.get(format!("{}/zones", api.url)).query(&[("name", zone)]), &api.zone_token).await?;
    let zone_id = zones[0]["id"].as_str().ok_or_else(|| {
        Error::unavailable(format!("Cloudflare shows no zone {zone}: give the token the permission Zone:Read for it"))
    })?;
    let url = format!("{}/zones/{zone_id}/dns_records", api.url);
    let listed = call(client.get(&url).query(&[("type", "TXT"), ("name", name)]), &api.dns_token).await?;
    let has_value = |one: &&Value| one["content"].as_str().is_some_and(|text| text.trim_matches('"') == record.value);
    let present = listed.as_array().into_iter().flatten().find(has_value).and_then(|one| one["id"].as_str());
    let request = match (change, present) {
        (Change::Add, Some(_)) | (Change::Remove, None) => return Ok(()),
        (Change::Add, None) => {
            let content = format!("\"{}\"", record.value);
            client.post(&url).json(&json!({"type": "TXT", "name": name, "content": content, "ttl": CLOUDFLARE_TTL_S}))
        }
        (Change::Remove, Some(id)) => client.delete(format!("{url}/{id}")),
    };
    call(request, &api.dns_token).await.map(drop)
}

/// Returns the `result` of a call to Cloudflare.
async fn call(request: RequestBuilder, token: &str) -> Result<Value> {
    let (status, body) = send(request.bearer_auth(token)).await?;
    // A response that is not JSON is reported by its status.
    let mut response: Value = serde_json::from_slice(&body).unwrap_or_default();
    if status.is_success() && response["success"] == true {
        return Ok(response["result"].take());
    }
    let reason = response["errors"][0]["message"].as_str().unwrap_or("no reason given").replace(token, "…");
    Err(Error::unavailable(format!(
        "Cloudflare responds with {status}: {reason}; the token needs the permissions Zone:Read and DNS:Edit"
    )))
}

async fn send(request: RequestBuilder) -> Result<(StatusCode, Bytes)> {
    // The URL comes from the secret, and may hold a password.
    let sent = request.timeout(REQUEST_TIMEOUT).send().await;
    let response = sent.map_err(|error| Error::unavailable(root_cause_message(&error.without_url())))?;
    let (head, body) = http::Response::from(response).into_parts();
    let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await;
    Ok((head.status, body.map_err(|error| Error::unavailable(root_cause_message(&*error)))?.to_bytes()))
}
