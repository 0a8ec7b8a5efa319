//! Changes records through Cloudflare's API, or a TXT record through a hook in the format of lego's `httpreq`.

use super::{Change, HostRecords, owner_record_name};
use crate::dns_provider::{Cloudflare, Hook};
use bytes::Bytes;
use http::StatusCode;
use http_body_util::{BodyExt, Limited};
use reqwest::RequestBuilder;
use serde_json::{Value, json};
use skep_http_client::failure_reason;
use skep_jobs::build_http_client;
use skep_model::certificate_orders::schedule::TxtRecord;
use skep_model::{Error, Result};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// A longer `Retry-After` fails the attempt.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(30);
const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// The lowest that Cloudflare allows.
const CLOUDFLARE_TTL_S: u32 = 60;

pub(crate) async fn apply_through_hook(hook: &Hook, change: Change, record: &TxtRecord) -> Result<()> {
    let action = match change {
        Change::Add => "present",
        Change::Remove => "cleanup",
    };
    let mut request = build_http_client(&hook.url, None)?.post(format!("{}/{action}", hook.url));
    if let Some((user, password)) = &hook.login {
        request = request.basic_auth(user, Some(password));
    }
    // The response's body is not shown, because it may hold the credentials that the hook uses.
    match send(request.json(&json!({"fqdn": record.name, "value": record.value}))).await? {
        (status, _) if status.is_success() => Ok(()),
        (status, _) => Err(Error::unavailable(format!("the hook responds to /{action} with {status}: see its log"))),
    }
}

pub(crate) async fn apply_at_cloudflare(api: &Cloudflare, change: Change, record: &TxtRecord) -> Result<()> {
    let client = build_http_client(&api.url, None)?;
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

/// The records of a host name at Cloudflare.
pub(crate) struct CloudflareHost<'a> {
    api: &'a Cloudflare,
    client: reqwest::Client,
    host: &'a str,
    url: String,
    /// Its A, AAAA and CNAME records.
    targets: Vec<Value>,
    owners: Vec<Value>,
}

impl<'a> CloudflareHost<'a> {
    pub(crate) async fn read(api: &'a Cloudflare, host: &'a str) -> Result<Self> {
        let client = build_http_client(&api.url, None)?;
        let mut zone = host.trim_start_matches("*.");
        let url = loop {
            let zones =
                call(client.get(format!("{}/zones", api.url)).query(&[("name", zone)]), &api.zone_token).await?;
            if let Some(id) = zones[0]["id"].as_str() {
                break format!("{}/zones/{id}/dns_records", api.url);
            }
            let unknown =
                || Error::unavailable("Cloudflare shows no zone for it: give the token the permission Zone:Read");
            (_, zone) = zone.split_once('.').ok_or_else(unknown)?;
        };
        let list = |name: &str| call(client.get(&url).query(&[("name", name), ("per_page", "1000")]), &api.dns_token);
        let of_types = |listed: Value, types: &[&str]| {
            let records = listed.as_array().into_iter().flatten();
            records.filter(|record| types.iter().any(|kind| record["type"] == *kind)).cloned().collect()
        };
        let targets = of_types(list(host).await?, &["A", "AAAA", "CNAME"]);
        let owners = of_types(list(&owner_record_name(host)).await?, &["TXT"]);
        Ok(Self { api, client, host, url, targets, owners })
    }

    pub(crate) fn records(&self, owner: &str) -> HostRecords {
        HostRecords {
            addresses: self.targets.iter().flat_map(|record| content(record).parse()).collect(),
            is_alias: self.targets.iter().any(|record| record["type"] == "CNAME"),
            is_owned: self.owners.iter().any(|record| content(record) == owner),
        }
    }

    /// Adds before it deletes, so that the name always has an address.
    pub(crate) async fn write(&self, owner: &str, addresses: &BTreeSet<IpAddr>) -> Result<()> {
        let present = self.records(owner);
        if !present.is_owned {
            let record =
                json!({"type": "TXT", "name": owner_record_name(self.host), "content": format!("\"{owner}\"")});
            self.put(self.owners.first(), record).await?;
        }
        // A site behind Cloudflare's proxy stays behind it.
        let is_proxied = self.targets.iter().any(|record| record["proxied"] == true);
        let mut alias = self.targets.iter().find(|record| record["type"] == "CNAME");
        for address in addresses.difference(&present.addresses) {
            let kind = if address.is_ipv4() { "A" } else { "AAAA" };
            self.put(alias.take(), json!({"type": kind, "name": self.host, "content": address, "proxied": is_proxied}))
                .await?;
        }
        for record in &self.targets {
            let Ok(address) = content(record).parse() else { continue };
            if !addresses.contains(&address) {
                call(self.client.delete(self.url_of(record)), &self.api.dns_token).await?;
            } else if !is_proxied && record["ttl"] != CLOUDFLARE_TTL_S {
                self.put(Some(record), json!({"type": record["type"], "name": self.host, "content": address})).await?;
            }
        }
        Ok(())
    }

    async fn put(&self, replaced: Option<&Value>, mut record: Value) -> Result<()> {
        record["ttl"] = CLOUDFLARE_TTL_S.into();
        let request = replaced.map_or_else(|| self.client.post(&self.url), |old| self.client.put(self.url_of(old)));
        call(request.json(&record), &self.api.dns_token).await.map(drop)
    }

    fn url_of(&self, record: &Value) -> String {
        format!("{}/{}", self.url, record["id"].as_str().unwrap_or_default())
    }
}

fn content(record: &Value) -> &str {
    record["content"].as_str().unwrap_or_default().trim_matches('"')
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
    let advice = if is_busy(status) { "" } else { "; the token needs the permissions Zone:Read and DNS:Edit" };
    Err(Error::unavailable(format!("Cloudflare responds with {status}: {reason}{advice}")))
}

fn is_busy(status: StatusCode) -> bool {
    status == StatusCode::TOO_MANY_REQUESTS || status.is_server_error()
}

/// Sends a request, and once more after a short `Retry-After`.
async fn send(request: RequestBuilder) -> Result<(StatusCode, Bytes)> {
    let second_try = request.try_clone();
    let (mut head, mut body) = send_once(request).await?;
    let pause = skep_http_client::retry_after(&head.headers, Duration::MAX);
    if let Some(pause) = pause.filter(|pause| is_busy(head.status) && *pause <= RETRY_AFTER_MAX)
        && let Some(request) = second_try
    {
        tokio::time::sleep(pause).await;
        (head, body) = send_once(request).await?;
    }
    Ok((head.status, body))
}

async fn send_once(request: RequestBuilder) -> Result<(http::response::Parts, Bytes)> {
    // The URL comes from the secret, and may hold a password.
    let sent = request.timeout(REQUEST_TIMEOUT).send().await;
    let response = sent.map_err(|error| Error::unavailable(failure_reason(&error.without_url())))?;
    let (head, body) = http::Response::from(response).into_parts();
    let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await;
    Ok((head, body.map_err(|error| Error::unavailable(failure_reason(&*error)))?.to_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{BufRead, BufReader, Write};

    /// Calls a provider that asks for a pause, and accepts the next request.
    async fn call_throttled(pause_s: u32) -> Result<Value> {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        std::thread::spawn(move || {
            for (status, body) in [(429, "{}"), (200, r#"{"success":true,"result":7}"#)] {
                let (mut stream, _) = listener.accept().unwrap();
                BufReader::new(&stream).lines().find(|line| line.as_ref().unwrap().is_empty());
                write!(stream, "HTTP/1.0 {status} -\r\nRetry-After: {pause_s}\r\n\r\n{body}").unwrap();
            }
        });
        call(build_http_client(&url, None)?.get(&url), "token").await
    }

    #[tokio::test]
    async fn a_short_pause_is_made_and_a_long_one_is_not_blamed_on_the_token() {
        assert_eq!(call_throttled(0).await.unwrap(), 7);
        let error = call_throttled(300).await.unwrap_err();
        assert_eq!(error.message, "Cloudflare responds with 429 Too Many Requests: no reason given");
    }
}
