//! A service's HTTPS routes, and their settings.

use crate::setting::{Access, Flag, Level, Setting, ValueType};

pub const HTTPS: &str = "skep.https";
pub const HTTPS_ACCESS_LOG: &str = "skep.https-access-log";
pub const HTTPS_ALLOW: &str = "skep.https-allow";
pub const HTTPS_BASIC_AUTH: &str = "skep.https-basic-auth";
pub const HTTPS_CHALLENGE: &str = "skep.https-challenge";
pub const HTTPS_COMPRESS: &str = "skep.https-compress";
pub const HTTPS_DNS: &str = "skep.https-dns";
pub const HTTPS_ERROR_PAGE: &str = "skep.https-error-page";
pub const HTTPS_FORWARD_AUTH: &str = "skep.https-forward-auth";
pub const HTTPS_FORWARD_AUTH_HEADERS: &str = "skep.https-forward-auth-headers";
pub const HTTPS_HSTS: &str = "skep.https-hsts";
pub const HTTPS_MAINTENANCE: &str = "skep.https-maintenance";
pub const HTTPS_MAX_BODY: &str = "skep.https-max-body";
pub const HTTPS_OPEN_PREFLIGHT: &str = "skep.https-open-preflight";
pub const HTTPS_PLAIN: &str = "skep.https-plain";
pub const HTTPS_RECORDS: &str = "skep.https-records";
pub const HTTPS_REDIRECT: &str = "skep.https-redirect";
pub const HTTPS_REQUEST_HEADERS: &str = "skep.https-request-headers";
pub const HTTPS_RESPONSE_HEADERS: &str = "skep.https-response-headers";
pub const HTTPS_SECRET: &str = "skep.https-secret";
pub const HTTPS_STICKY_COOKIE: &str = "skep.https-sticky-cookie";
pub const HTTPS_STRIP_PREFIX: &str = "skep.https-strip-prefix";
pub const HTTPS_TASK_PROTOCOL: &str = "skep.https-task-protocol";
pub const HTTPS_TIMEOUT: &str = "skep.https-timeout";

pub const ROUTE_SETTINGS: &[Setting] = &[
    Setting {
        label: HTTPS,
        value_type: ValueType::List,
        help: "Routes, each as HOST[/PATH]:PORT; --publish ROUTE/https adds one",
        flag: Flag::None,
        level: Level::WhenSet(0, 3),
        // Only with the host names that the identity was granted.
        access: Access::Deploy,
        ..Setting::BASE
    },
    Setting {
        label: HTTPS_ACCESS_LOG,
        value_type: ValueType::Choice,
        help: "Log each request for \"service access-log\": true, or query to include queries. Like every --https \
               flag, it applies to all routes, or to some with @[HOST][/PATH]=VALUE",
        needs: Some(HTTPS),
        level: Level::WhenSet(0, 4),
        access: Access::Deploy,
        ..Setting::BASE
    },
    Setting {
        label: HTTPS_ALLOW,
        value_type: ValueType::List,
        help: "Client addresses and ranges that may use the routes (repeatable; replaces the list)",
        needs: Some(HTTPS),
        level: Level::WhenSet(0, 4),
        access: Access::Deploy,
        ..Setting::BASE
    },
    Setting {
        label: HTTPS_BASIC_AUTH,
        value_type: ValueType::Secret,
        help: "Secret with the htpasswd file of the users who may use the routes",
        needs: Some(HTTPS),
        level: Level::WhenSet(0, 4),
        access: Access::Deploy,
        ..Setting::BASE
    },
    Setting {
        label: HTTPS_CHALLENGE,
        value_type: ValueType::Choice,
        help: "How the CA validates the host names: http (default), tls-alpn, or none to order no certificate",
        needs: Some(HTTPS),
        level: Level::WhenSet(0, 4),
        access: Access::Deploy,
        ..Setting::BASE
    },
    Setting {
        label: HTTPS_COMPRESS,
        value_type: ValueType::Switch,
        help: "Compress text responses with gzip or zstd (true, false)",
        needs: Some(HTTPS),
        level: Level::WhenSet(0, 4),
        access: Access::Deploy,
        ..Setting::BASE
    },
    Setting {
        label: HTTPS_DNS,
        value_type: ValueType::Secret,
        help: "Secret that describes the DNS provider, for wildcard names and the DNS challenge",
        needs: Some(HTTPS),
        level: Level::WhenSet(0, 4),
        ..Setting::BASE
    },
    Setting {
        label: HTTPS_ERROR_PAGE,
        value_type: ValueType::Config,
        help: "Config with the HTML page for the proxy's 502, 503 and 504",
        needs: Some(HTTPS),
        level: Level::WhenSet(0, 4),
        access: Access::Deploy,
        ..Setting::BASE
    },
    Setting {
        label: HTTPS_FORWARD_AUTH,
        value_type: ValueType::ServiceUrl,
        help: "Service that decides whether a request may pass (http://SERVICE:PORT/PATH)",
        needs: Some(HTTPS),
        level: Level::WhenSet(0, 4),
        access: Access::Deploy,
        ..Setting::BASE
    },
    Setting {
        label: HTTPS_FORWARD_AUTH_HEADERS,
        value_type: ValueType::List,
        help: "Headers to copy from that service's response to the request (default: those that name the user)",
        needs: Some(HTTPS),
        level: Level::WhenSet(0, 4),
        access: Access::Deploy,
        ..Setting::BASE
    },
    Setting {
        label: HTTPS_HSTS,
        value_type: ValueType::Text,
        help: "Send Strict-Transport-Security: true, or TIME[,subdomains][,preload]",
        needs: Some(HTTPS),
        level: Level::WhenSet(0, 4),
        access: Access::Deploy,
        ..Setting::BASE
    },
    Setting {
        label: HTTPS_MAINTENANCE,
        value_type: ValueType::Switch,
        help: "Respond to every request with 503 and the error page (true, false)",
        needs: Some(HTTPS),
        level: Level::WhenSet(0, 4),
        access: Access::Deploy,
        ..Setting::BASE
    },
    Setting {
        label: HTTPS_MAX_BODY,
        value_type: ValueType::Size,
        help: "Maximum body size of a request",
        needs: Some(HTTPS),
        access: Access::Deploy,
        ..Setting::BASE
    },
    Setting {
        label: HTTPS_OPEN_PREFLIGHT,
        value_type: ValueType::Switch,
        help: "Pass CORS preflights to the tasks without authentication (true, false)",
        needs: Some(HTTPS),
        level: Level::WhenSet(0, 5),
        access: Access::Deploy,
        ..Setting::BASE
    },
    Setting {
        label: HTTPS_PLAIN,
        value_type: ValueType::Choice,
        default: Some("redirect"),
        help: "Plain HTTP: redirect to HTTPS (default), also, or only",
        needs: Some(HTTPS),
        level: Level::WhenSet(0, 4),
        access: Access::Deploy,
        ..Setting::BASE
    },
    Setting {
        label: HTTPS_RECORDS,
        value_type: ValueType::Choice,
        help: "Keep the host's A and AAAA records on the live nodes, through https-dns (keep, take-over)",
        needs: Some(HTTPS),
        level: Level::WhenSet(0, 5),
        ..Setting::BASE
    },
    Setting {
        label: HTTPS_REDIRECT,
        value_type: ValueType::Text,
        help: "Redirect requests to this URL ([STATUS ]URL)",
        needs: Some(HTTPS),
        level: Level::WhenSet(0, 4),
        access: Access::Deploy,
        ..Setting::BASE
    },
    Setting {
        label: HTTPS_REQUEST_HEADERS,
        value_type: ValueType::Headers,
        help: "Header to set in requests, as \"Name: value\", or \"Name:\" to remove it (repeatable; replaces the \
               list)",
        needs: Some(HTTPS),
        level: Level::WhenSet(0, 4),
        access: Access::Deploy,
        is_confidential: true,
        ..Setting::BASE
    },
    Setting {
        label: HTTPS_RESPONSE_HEADERS,
        value_type: ValueType::Headers,
        help: "Header to set in responses, as \"Name: value\", or \"Name:\" to remove it (repeatable; replaces the \
               list)",
        needs: Some(HTTPS),
        level: Level::WhenSet(0, 4),
        access: Access::Deploy,
        ..Setting::BASE
    },
    Setting {
        label: HTTPS_SECRET,
        value_type: ValueType::Secret,
        help: "Secret with the certificate and key for the service's host names, instead of ACME",
        needs: Some(HTTPS),
        access: Access::Deploy,
        ..Setting::BASE
    },
    Setting {
        label: HTTPS_STICKY_COOKIE,
        value_type: ValueType::Text,
        help: "Keep each client with one task by a cookie: true, or the cookie's name",
        needs: Some(HTTPS),
        level: Level::WhenSet(0, 4),
        access: Access::Deploy,
        ..Setting::BASE
    },
    Setting {
        label: HTTPS_STRIP_PREFIX,
        value_type: ValueType::Switch,
        help: "Remove the route's path from the beginning of a request's path (true, false)",
        needs: Some(HTTPS),
        level: Level::WhenSet(0, 4),
        access: Access::Deploy,
        ..Setting::BASE
    },
    Setting {
        label: HTTPS_TASK_PROTOCOL,
        value_type: ValueType::Choice,
        default: Some("http"),
        help: "What the tasks speak: http (default), h2c or https",
        needs: Some(HTTPS),
        level: Level::WhenSet(0, 4),
        access: Access::Deploy,
        ..Setting::BASE
    },
    Setting {
        label: HTTPS_TIMEOUT,
        value_type: ValueType::Duration,
        default: Some("60s"),
        help: "Timeout for a response to begin (default 60s)",
        needs: Some(HTTPS),
        access: Access::Deploy,
        ..Setting::BASE
    },
];
