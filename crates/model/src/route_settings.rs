//! What the proxy does with the requests of one route, as parsed from the labels in [`crate::route_labels`].

use crate::cluster::SecretBytes;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RouteSettings {
    /// The client addresses that may use the route. Empty allows all.
    pub allow: Vec<IpNet>,
    /// The htpasswd file of the users who may use the route. An empty file admits nobody.
    pub basic_auth: Option<SecretBytes>,
    /// Whether that password is a fork's, which the task must not see.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_in_fork: bool,
    pub forward_auth: Option<ForwardAuth>,
    /// Whether CORS preflights pass without authentication.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub open_preflight: bool,
    pub request_headers: Vec<HeaderRule>,
    pub response_headers: Vec<HeaderRule>,
    /// The value of `Strict-Transport-Security`, or empty.
    pub hsts: String,
    pub plain: PlainHttp,
    pub redirect: Option<Redirect>,
    pub strip_prefix: bool,
    pub task_protocol: TaskProtocol,
    pub compress: bool,
    /// The name of the cookie that keeps a client with its task, or empty.
    pub sticky_cookie: String,
    /// The HTML page for the proxy's own 502, 503 and 504 responses, or empty.
    pub error_page: String,
    pub maintenance: bool,
    pub access_log: AccessLogging,
    /// Whether the route leads to an authentication service, and is only for the proxies' own requests.
    pub is_internal: bool,
}

/// The service that decides whether a request may pass.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ForwardAuth {
    /// The host of the internal route to that service.
    pub host: String,
    /// The path and query to request.
    pub target: String,
    /// The headers that are copied from its response to the request. A client can never set them.
    pub headers: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HeaderRule {
    pub name: String,
    /// An empty value removes the header.
    pub value: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Redirect {
    pub status: u16,
    /// A URL or an absolute path.
    pub target: String,
    /// Whether the request's path below the route, and its query, are appended to `target`.
    pub keeps_path: bool,
}

/// What a route does with requests that arrive without TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum PlainHttp {
    #[default]
    Redirect,
    Also,
    Only,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum TaskProtocol {
    #[default]
    Http,
    /// HTTP/2 without TLS.
    H2c,
    Https,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum AccessLogging {
    #[default]
    Off,
    /// Queries are left out, because they often hold tokens.
    Path,
    PathAndQuery,
}

/// Whether `text` is a token of HTTP (RFC 9110, 5.6.2), as the name of a header or cookie must be.
pub fn is_http_token(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte))
}

/// The password hashes that basic authentication accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PasswordScheme {
    Bcrypt,
    /// Apache's variant of MD5 crypt, the default of `htpasswd`.
    Apr1,
    Sha1,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HtpasswdEntry<'a> {
    pub user: &'a str,
    pub scheme: PasswordScheme,
    pub hash: &'a str,
}

/// The highest bcrypt cost. Each step doubles the time, and any client can make the proxy spend it.
const BCRYPT_COST_MAX: u8 = 14;

/// Parses an htpasswd file. No error quotes the file.
///
/// # Errors
/// A line is malformed, or the file has no user.
pub fn parse_htpasswd(file: &[u8]) -> Result<Vec<HtpasswdEntry<'_>>, String> {
    let text = std::str::from_utf8(file).map_err(|_| "it is not UTF-8 text".to_owned())?;
    let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim).zip(1..);
    let entries = lines
        .filter(|(line, _)| !line.is_empty() && !line.starts_with('#'))
        .map(|(line, number)| parse_htpasswd_line(line).map_err(|reason| format!("line {number} {reason}")))
        .collect::<Result<Vec<_>, _>>()?;
    if entries.is_empty() { Err("it has no user".into()) } else { Ok(entries) }
}

fn parse_htpasswd_line(line: &str) -> Result<HtpasswdEntry<'_>, String> {
    let (user, rest) = line.split_once(':').filter(|(user, _)| !user.is_empty()).ok_or("is not USER:HASH")?;
    // A third field is a comment.
    let hash = rest.split(':').next().unwrap_or_default();
    let is_crypt = |text: &str, length| {
        text.len() == length && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"./".contains(&byte))
    };
    let scheme = match hash.split('$').collect::<Vec<_>>()[..] {
        ["", "2a" | "2b" | "2y", cost, digest] if cost.len() == 2 && is_crypt(digest, 53) => {
            if !cost.parse().is_ok_and(|cost| (4..=BCRYPT_COST_MAX).contains(&cost)) {
                return Err(format!("has a bcrypt cost outside 4 to {BCRYPT_COST_MAX}"));
            }
            PasswordScheme::Bcrypt
        }
        ["", "apr1", salt, digest] if salt.len() <= 8 && is_crypt(digest, 22) => PasswordScheme::Apr1,
        [digest] if digest.starts_with("{SHA}") && digest.len() == 33 => PasswordScheme::Sha1,
        ["", "", ..] => return Err("has doubled dollar signs, which only a compose file needs".into()),
        _ => return Err("has no complete bcrypt, apr1 or SHA-1 hash".into()),
    };
    Ok(HtpasswdEntry { user, scheme, hash })
}

#[cfg(test)]
mod tests {
    use super::*;

    const APR1: &str = "$apr1$r31abcde$kl9eNjSys8oZ/nHjspdaj0";

    #[test]
    fn an_htpasswd_file_may_come_from_any_editor() {
        let file = format!("\u{feff}# staff\r\nann:{APR1}\r\n\r\nbob:{APR1}:a comment");
        let users: Vec<_> = parse_htpasswd(file.as_bytes()).unwrap().iter().map(|it| (it.user, it.hash)).collect();
        assert_eq!(users, [("ann", APR1), ("bob", APR1)]);
    }

    #[test]
    fn a_malformed_htpasswd_file_is_explained_without_quoting_it() {
        for (file, reason) in [
            ("", "it has no user"),
            ("hunter2", "line 1 is not USER:HASH"),
            ("\nann:hunter2", "line 2 has no complete bcrypt, apr1 or SHA-1 hash"),
            (&format!("ann:{}", APR1.replace('$', "$$")), "line 1 has doubled dollar signs"),
            (&format!("ann:$2y$31${}", "a".repeat(53)), "line 1 has a bcrypt cost outside 4 to 14"),
        ] {
            assert!(parse_htpasswd(file.as_bytes()).unwrap_err().starts_with(reason), "{file}");
        }
    }

    proptest::proptest! {
        #[test]
        fn no_htpasswd_file_panics(file in r"([a-zé]{0,3}:(\$(2y|apr1|)\$[0-9é]{0,2}\$|\{SHA\})[a./]{20,55}\n){0,3}") {
            if let Ok(entries) = parse_htpasswd(file.as_bytes()) {
                proptest::prop_assert_eq!(entries.len(), file.lines().count());
            }
        }
    }
}
