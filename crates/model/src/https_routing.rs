//! HTTPS by host name: the routes that a service asks for, and the table that a node's proxy serves.

use crate::autoscaling::RequestLoad;
use crate::cluster::SecretBytes;
use crate::error::{Error, Result};
use crate::id::{ContainerId, ServiceId, TaskId};
use crate::route_settings::RouteSettings;
use crate::time::Timestamp;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

/// Service label that lists comma-separated routes of the form `HOST[/PATH]:PORT`.
pub const ROUTES_LABEL: &str = "skep.https";

/// Swarm label with the addresses of trusted CDNs and load balancers.
pub const FRONTS_LABEL: &str = "skep.https-fronts";
/// Swarm label that names the secret with the certificate for clients that name no host.
pub const DEFAULT_SECRET_LABEL: &str = "skep.https-default-secret";
/// Swarm label with the constraint that selects the nodes which serve clients.
pub const INGRESS_LABEL: &str = "skep.https-ingress";

/// Name prefix of all secrets that the managers maintain for HTTPS.
pub const SECRETS_PREFIX: &str = "skep.https";
/// Secret with the certificate and key that the swarm's proxies use to authenticate each other.
pub const PEER_SECRET: &str = "skep.https-nodes";
/// Server name in the certificate of [`PEER_SECRET`].
pub const PEER_NAME: &str = "nodes.skep.invalid";
/// Secret with the ACME account.
pub const ACCOUNT_SECRET: &str = "skep.https-account";
/// Label on [`ACCOUNT_SECRET`] that holds the account key's thumbprint, which is enough to answer any HTTP-01
/// challenge.
pub const THUMBPRINT_LABEL: &str = "skep.acme-thumbprint";
pub const CHALLENGE_PATH: &str = "/.well-known/acme-challenge/";
/// Where a proxy that serves clients responds with `ok`.
pub const HEALTH_PATH: &str = "/.well-known/skep/health";
pub const HTTP_PORT: u16 = 80;
pub const HTTPS_PORT: u16 = 443;

const HOST_LENGTH_MAX: usize = 253;
const HOST_LABEL_LENGTH_MAX: usize = 63;

/// Returns the name of the secret that holds a host's ACME certificate. A wildcard's `*` becomes `_`, which no host
/// name has.
pub fn certificate_secret_name(host: &str) -> String {
    format!("{SECRETS_PREFIX}.{}", host.replace('*', "_"))
}

/// Returns the name of the secret with the certificate and key that answer a TLS-ALPN-01 challenge for `host`.
pub fn challenge_secret_name(host: &str) -> String {
    format!("{SECRETS_PREFIX}-challenge.{host}")
}

/// Returns the wildcard name that covers `host`. As in certificates, the `*` stands for exactly one label.
pub fn covering_wildcard(host: &str) -> Option<String> {
    host.split_once('.').filter(|(first, _)| !first.is_empty()).map(|(_, parent)| format!("*.{parent}"))
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HttpsRoute {
    /// Host name in lower case. It may begin with `*.`.
    pub host: String,
    /// Path prefix such as `/api`, matching that path and everything below it. Empty matches all paths.
    pub path: String,
    /// Port on which the tasks speak plain HTTP.
    pub port: u16,
}

impl HttpsRoute {
    /// Parses the routes in a service's labels.
    ///
    /// # Errors
    /// A route is malformed.
    pub fn from_labels(labels: &BTreeMap<String, String>) -> Result<Vec<Self>> {
        let parts = labels.get(ROUTES_LABEL).into_iter().flat_map(|text| text.split(','));
        parts.map(str::trim).filter(|part| !part.is_empty()).map(Self::parse).collect()
    }

    /// Parses `HOST[/PATH]:PORT`.
    ///
    /// # Errors
    /// The route is malformed.
    pub fn parse(text: &str) -> Result<Self> {
        let bad = |why: &str| Error::invalid(format!("HTTPS route {text:?}: {why}, as in app.example.com/api:8000"));
        if text.contains("://") {
            return Err(bad("leave out the scheme"));
        }
        let (place, port) = text.rsplit_once(':').ok_or_else(|| bad("add the port of the container"))?;
        let port = port.parse().ok().filter(|port| *port > 0).ok_or_else(|| bad("end with a port from 1 to 65535"))?;
        Ok(Self { port, ..Self::parse_place(place).map_err(bad)? })
    }

    /// Parses `HOST[/PATH]` into a route without a port.
    ///
    /// # Errors
    /// The text is malformed. The error says what to write instead.
    pub fn parse_place(place: &str) -> Result<Self, &'static str> {
        let (host, path) = place.split_at(place.find('/').unwrap_or(place.len()));
        let host = host.trim_end_matches('.').to_ascii_lowercase();
        let is_label = |label: &str| {
            (1..=HOST_LABEL_LENGTH_MAX).contains(&label.len())
                && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
        };
        let is_name =
            host.len() <= HOST_LENGTH_MAX && host.strip_prefix("*.").unwrap_or(&host).split('.').all(is_label);
        if !is_name || host.parse::<IpAddr>().is_ok() || host == PEER_NAME {
            return Err("begin with one host name of ASCII letters, digits and dashes");
        }
        let path = normalise_percent_encoding(path);
        let is_plain = path.bytes().all(|byte| byte.is_ascii_graphic() && !b"?#*".contains(&byte));
        if !is_plain || path.split('/').any(is_dot_segment) {
            return Err("give the path as the plain beginning of a URL's path");
        }
        Ok(Self { host, path: path.trim_end_matches('/').to_owned(), port: 0 })
    }

    pub fn is_wildcard(&self) -> bool {
        self.host.starts_with('*')
    }

    /// Whether a normalised request path equals this route's path or lies below it.
    pub fn matches_path(&self, path: &str) -> bool {
        path.strip_prefix(&self.path).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    }
}

pub fn is_dot_segment(segment: &str) -> bool {
    matches!(segment, "." | "..")
}

/// Returns the byte that the percent-encoding at the start of `text` stands for.
pub fn decode_percent_escape(text: &[u8]) -> Option<u8> {
    let [b'%', high, low, ..] = *text else { return None };
    u8::try_from(char::from(high).to_digit(16)? * 16 + char::from(low).to_digit(16)?).ok()
}

/// Decodes unreserved characters, and writes all other percent-encodings in upper case (RFC 3986, 6.2.2).
pub fn normalise_percent_encoding(path: &str) -> Cow<'_, str> {
    if !path.contains('%') {
        return path.into();
    }
    let mut normal = String::with_capacity(path.len());
    let mut rest = path;
    while let Some(at) = rest.find('%') {
        normal.push_str(&rest[..at]);
        let byte = decode_percent_escape(&rest.as_bytes()[at..]);
        let (escape, after) = rest[at..].split_at(if byte.is_some() { 3 } else { 1 });
        match byte {
            Some(byte) if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) => normal.push(byte.into()),
            _ => normal.push_str(&escape.to_ascii_uppercase()),
        }
        rest = after;
    }
    (normal + rest).into()
}

/// The routing table of one node's proxy. Never written to disk.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ProxyRoutingTable {
    pub sites: Vec<RouteWithBackends>,
    /// Chain and key in PEM, by host.
    pub certificates: BTreeMap<String, SecretBytes>,
    /// The certificate and key with which the swarm's proxies authenticate each other, from [`PEER_SECRET`].
    pub peer: SecretBytes,
    /// The thumbprint of the ACME account key, for answering HTTP-01 challenges; see [`THUMBPRINT_LABEL`].
    pub thumbprint: String,
    /// The certificates that answer TLS-ALPN-01 challenges, with their keys in PEM, by host.
    pub challenge_certificates: BTreeMap<String, SecretBytes>,
    /// The chain and key for clients that name no host, and for hosts that have no certificate. May be empty.
    pub default_certificate: SecretBytes,
    /// The addresses of the CDNs and load balancers that are believed about a client's address and protocol.
    pub fronts: Vec<IpNet>,
    /// Whether this is not an ingress node, so that its proxy only passes other proxies' requests to its tasks.
    pub is_relay: bool,
    /// Whether DNS records follow this node, so that clients need time to leave it before a shutdown.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_listed_in_dns: bool,
}

/// A route and the tasks that serve its requests.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RouteWithBackends {
    /// Name of the service.
    pub service: String,
    pub route: HttpsRoute,
    /// Whether all requests from one client go to the same task.
    pub by_source: bool,
    /// Maximum request body size; 0 means unlimited.
    pub body_bytes_max: u64,
    /// How long the proxy waits for a task to begin its response, counted from the last progress in sending it the
    /// request.
    pub timeout: Duration,
    pub tasks: Vec<RouteBackend>,
    /// Names the service's access log. Empty in a table from skep 0.3.
    pub service_id: ServiceId,
    pub settings: RouteSettings,
    /// Whether the proxy measures the service's load.
    pub is_autoscaled: bool,
    /// Whether the service stops when it is idle, so that a request must wait for a task to be started.
    pub starts_on_demand: bool,
    /// Whether requests are judging an update of the service, so that the tasks must take turns in no fixed order.
    pub is_watched: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RouteBackend {
    pub task: TaskId,
    /// The task's container, if it runs on this node.
    pub container: Option<ContainerId>,
    /// The address to which the proxy forwards requests. For a task on this node, the agent fills in its container's
    /// address. For any other task, it is the address of the task's node.
    pub address: Option<IpAddr>,
    /// A second address of the task's node. One of the two is inside the link between the nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fallback_address: Option<IpAddr>,
    /// PID of the local container's main process, filled in by the agent. `address` is valid only while this process
    /// lives.
    pub pid: u32,
    /// The port of a task on this node, if it is not the route's: the task is from before a change of that port.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
}

/// The status that the HTTPS proxy reports to its node's agent.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ProxyStatus {
    /// The tasks on this node to which the proxy still routes new requests, or for which it has requests in flight.
    pub in_use: BTreeSet<TaskId>,
    /// Counts of the requests that clients sent to this node, by service. The proxy does not send a new status report
    /// just because these counts changed.
    pub requests: BTreeMap<String, RequestCounts>,
    /// Whether the proxy checks that a task's process ([`RouteBackend::pid`]) is still alive before forwarding to its
    /// address. The proxy of skep 0.3 does not.
    pub watches_tasks: bool,
    /// The latest 502, 503 or 504 of each kind that this proxy has generated, by service.
    pub errors: BTreeMap<String, Vec<GatewayError>>,
    pub outages: Vec<crate::alerts::RouteOutage>,
    /// The load of each autoscaled service. As for `requests`, a change causes no report.
    pub load: BTreeMap<String, RequestLoad>,
    /// The services for which requests are held until a task has started.
    pub awaited: BTreeSet<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub notices: Vec<ProxyNotice>,
}

/// Something that a proxy has recently done about clients that take too much.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ProxyNotice {
    /// `None` if it concerns all services.
    pub service: Option<String>,
    /// Continues "the proxy".
    pub action: String,
    /// The reason for the last time, with the client's address.
    pub cause: String,
    pub last_at: Timestamp,
    /// How often it has happened since the last quiet period.
    pub count: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct GatewayError {
    pub status: u16,
    /// What happened the last time.
    pub cause: String,
    pub last_at: Timestamp,
    /// How often it has happened since the last quiet period.
    pub count: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RequestCounts {
    /// Empty from a proxy before 0.5.
    pub service_id: String,
    /// Response counts by status class, 1xx to 5xx.
    pub answers: [u64; 5],
    /// Total time spent waiting for responses to begin.
    pub waited_us: u64,
    /// Requests without a response, whose clients have left after waiting for several seconds.
    pub hung: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routes_are_normalised_and_cover_whole_segments() {
        let route = HttpsRoute::parse("App.Example.com./api/:8000").unwrap();
        assert_eq!(route, HttpsRoute { host: "app.example.com".into(), path: "/api".into(), port: 8000 });
        assert!(
            route.matches_path("/api")
                && route.matches_path("/api/v1")
                && !route.matches_path("/apiary")
                && !route.matches_path("/")
        );
        assert_eq!(HttpsRoute::parse("localhost/%7eme/a%2fb:80").unwrap().path, "/~me/a%2Fb");
        assert!(HttpsRoute::parse("localhost/:80").unwrap().matches_path("/anything"));
    }

    #[test]
    fn malformed_routes_say_what_to_write() {
        for (text, advice) in [
            ("https://app.example.com:80", "leave out the scheme"),
            ("app.example.com", "add the port"),
            ("app.example.com:0", "from 1 to 65535"),
            ("a.*.example.com:80", "one host name"),
            ("*:80", "one host name"),
            ("10.0.0.1:80", "one host name"),
            ("a\r\nb:80", "one host name"),
            (":80", "one host name"),
            ("app.example.com/api/*:80", "plain beginning"),
            ("app.example.com/api/%2e.:80", "plain beginning"),
        ] {
            assert!(HttpsRoute::parse(text).unwrap_err().message.contains(advice), "{text}");
        }
    }

    proptest::proptest! {
        #[test]
        fn a_route_that_is_read_is_read_again(text in "[a-zA-Z0-9./:é*-]{0,20}:[0-9]{1,5}") {
            if let Ok(route) = HttpsRoute::parse(&text) {
                let again = HttpsRoute::parse(&format!("{}{}:{}", route.host, route.path, route.port));
                proptest::prop_assert_eq!(again, Ok(route));
            }
        }
    }
}
