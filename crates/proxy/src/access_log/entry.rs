//! Collects the facts about one request, and formats its line.

use super::writer::{RouteLog, ServiceLog};
use crate::headers::{Origin, Report};
use http::request::Parts;
use http::{HeaderValue, Method, StatusCode, Uri, Version, header};
use serde::Serialize;
use std::borrow::Cow;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

/// The status of a request whose client left before the response began, as nginx logs it.
const CLIENT_LEFT: u16 = 499;
/// Longer values are cut, so that a few requests cannot push all others out of the log.
const VALUE_BYTES_MAX: usize = 2048;

/// Writes its line when it is dropped, which is when the response has ended or the client has left.
pub(crate) struct AccessEntry {
    log: Arc<ServiceLog>,
    has_query: bool,
    began: Instant,
    origin: Origin,
    host: String,
    method: Method,
    uri: Uri,
    version: Version,
    user_agent: Option<HeaderValue>,
    referer: Option<HeaderValue>,
    user: Option<HeaderValue>,
    status: u16,
    report: Report,
    /// The bytes of the response's body that were passed on.
    pub(crate) bytes: u64,
}

#[derive(Serialize)]
struct Line<'a> {
    client: IpAddr,
    #[serde(skip_serializing_if = "Option::is_none")]
    user: Option<Cow<'a, str>>,
    method: Cow<'a, str>,
    scheme: &'a str,
    host: Cow<'a, str>,
    path: Cow<'a, str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    query: Option<Cow<'a, str>>,
    protocol: &'a str,
    status: u16,
    bytes: u64,
    duration_ms: f64,
    #[serde(skip_serializing_if = "Option::is_none")]
    task: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    referer: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    user_agent: Option<Cow<'a, str>>,
}

impl AccessEntry {
    pub(crate) fn begin(route: &RouteLog, head: &Parts, origin: Origin, host: &str) -> Box<Self> {
        Box::new(Self {
            log: route.log.clone(),
            has_query: route.has_queries,
            began: Instant::now(),
            origin,
            host: host.to_owned(),
            method: head.method.clone(),
            uri: head.uri.clone(),
            version: head.version,
            user_agent: head.headers.get(header::USER_AGENT).cloned(),
            referer: head.headers.get(header::REFERER).cloned(),
            user: None,
            status: CLIENT_LEFT,
            report: Report::default(),
            bytes: 0,
        })
    }

    pub(crate) fn record_user(&mut self, user: Option<&HeaderValue>) {
        self.user = user.cloned();
    }

    pub(crate) fn record_response(&mut self, status: StatusCode, report: Report) {
        self.status = status.as_u16();
        self.report = report;
    }

    pub(crate) fn record_broken_response(&mut self, error: &dyn std::fmt::Display) {
        self.report.error = HeaderValue::try_from(format!("the response broke off: {error}")).ok();
    }

    fn line(&self) -> Line<'_> {
        let referer = self.referer.as_ref().and_then(|referer| {
            // The page that refers has a query too.
            referer.as_bytes().split(|byte| *byte == b'?' && !self.has_query).next()
        });
        Line {
            client: self.origin.client,
            user: header_text(&self.user),
            method: text(self.method.as_str().as_bytes()),
            scheme: self.origin.scheme(),
            host: text(self.host.as_bytes()),
            path: text(self.uri.path().as_bytes()),
            query: self.uri.query().filter(|_| self.has_query).map(|query| text(query.as_bytes())),
            protocol: match self.version {
                Version::HTTP_2 => "HTTP/2",
                Version::HTTP_10 => "HTTP/1.0",
                _ => "HTTP/1.1",
            },
            status: self.status,
            bytes: self.bytes,
            duration_ms: self.began.elapsed().as_micros() as f64 / 1000.0,
            task: header_text(&self.report.task),
            error: header_text(&self.report.error),
            referer: referer.map(text),
            user_agent: header_text(&self.user_agent),
        }
    }
}

impl Drop for AccessEntry {
    fn drop(&mut self) {
        self.log.append(&self.line());
    }
}

fn header_text(value: &Option<HeaderValue>) -> Option<Cow<'_, str>> {
    value.as_ref().map(|value| text(value.as_bytes()))
}

fn text(bytes: &[u8]) -> Cow<'_, str> {
    String::from_utf8_lossy(bytes.get(..VALUE_BYTES_MAX).unwrap_or(bytes))
}
