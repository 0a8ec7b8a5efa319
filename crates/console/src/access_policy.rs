//! Pure functions that authorize requests.

use http::{HeaderMap, Method, header};

/// The API paths that users with the read-only role (named `look`) are allowed to request. `*` matches one object name.
/// None of these paths exposes a token, file or terminal.
const READ_ONLY_PATHS: [&str; 31] = [
    "info",
    "events",
    "nodes",
    "services",
    "services/*",
    "services/*/why",
    "services/*/logs",
    "services/*/usage",
    "tasks",
    "tasks/*",
    "tasks/*/why",
    "tasks/*/logs",
    "containers/json",
    "containers/*/json",
    "containers/*/events",
    "containers/*/logs",
    "containers/*/stats",
    "images/json",
    "volumes",
    "secrets",
    "configs",
    "networks",
    "skep/*",
    "skep/networks/trace",
    "skep/stacks/*/events",
    "skep/stacks/*/logs",
    "skep/stacks/*/releases",
    "skep/stacks/*/usage",
    "skep/stacks/*/variables",
    "nodes/*",
    "nodes/*/usage",
];

/// Returns whether the read-only role may send this request. `path` is the API path without its leading slash.
pub(crate) fn is_read_only_request(method: &Method, path: &str) -> bool {
    let is_name = |word: &str| {
        word.starts_with(|first: char| first.is_ascii_alphanumeric())
            && word.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte))
    };
    let matches = |pattern: &&str| {
        pattern.split('/').count() == path.split('/').count()
            && pattern
                .split('/')
                .zip(path.split('/'))
                .all(|(wanted, word)| wanted == word || wanted == "*" && is_name(word))
    };
    method == Method::GET && READ_ONLY_PATHS.iter().any(matches)
}

/// Returns whether the API endpoint `path` streams its response, as events, logs and stats do. Such responses are
/// forwarded without redacting secrets, because they contain no container or service configuration.
pub(crate) fn is_streaming_endpoint(path: &str) -> bool {
    match path.split('/').collect::<Vec<_>>()[..] {
        ["events"] | ["skep", "changes"] | ["skep", "stacks", _, "logs"] => true,
        [_, _, verb] => ["logs", "stats"].contains(&verb),
        _ => false,
    }
}

/// Returns whether a request must be rejected because the browser's headers show that it comes from another site.
/// Following a link to the console's index page does not count.
pub(crate) fn is_cross_site(headers: &HeaderMap, host: &str, path: &str) -> bool {
    let text = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or("?"));
    let is_link = path == "/" && text("sec-fetch-mode") == Some("navigate");
    match (text("sec-fetch-site"), text(header::ORIGIN.as_str())) {
        (Some(site), _) => !is_link && !["same-origin", "none"].contains(&site),
        (None, Some(origin)) => origin.split_once("://").is_none_or(|(_, theirs)| theirs != host),
        (None, None) => false,
    }
}

/// Returns whether a `Host` header names the loopback interface. This detects DNS rebinding, in which a request reaches
/// a loopback listener under another host name.
pub(crate) fn is_loopback_host(host: &str) -> bool {
    ["127.0.0.1", "localhost", "[::1]"].contains(&host.rsplit_once(':').map_or(host, |(name, _)| name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn looking_reaches_no_token_no_file_and_no_other_path() {
        assert!(
            is_read_only_request(&Method::GET, "containers/web.1.x/json")
                && is_read_only_request(&Method::GET, "skep/load")
        );
        assert!(
            !is_read_only_request(&Method::POST, "services/create")
                && !is_read_only_request(&Method::DELETE, "nodes/a")
        );
        for path in [
            "swarm",
            "swarm/unlockkey",
            "containers/a/archive",
            "containers/a/export",
            "images/get",
            "configs/a",
            "v1.41/swarm",
            "services/..",
            "services/a%2f..%2f..%2fswarm",
            "services//why",
            "skep/volumes/a/backup",
            "skep/nodes/a/b",
            "/info",
        ] {
            assert!(!is_read_only_request(&Method::GET, path), "{path}");
        }
    }

    #[test]
    fn a_service_named_logs_is_no_stream() {
        assert!(
            is_streaming_endpoint("services/web/logs")
                && !is_streaming_endpoint("services/logs")
                && !is_streaming_endpoint("containers/logs/json")
        );
    }

    #[test]
    fn other_sites_and_ports_are_foreign() {
        let foreign = |name: &'static str, value: &str| {
            let headers = HeaderMap::from_iter([(header::HeaderName::from_static(name), value.parse().unwrap())]);
            is_cross_site(&headers, "localhost:1", "/login")
        };
        assert!(!foreign("origin", "http://localhost:1") && !foreign("sec-fetch-site", "same-origin"));
        assert!(
            foreign("origin", "http://localhost:2")
                && foreign("origin", "null")
                && foreign("sec-fetch-site", "same-site")
        );
        assert!(is_loopback_host("[::1]:1") && !is_loopback_host("localhost.example:1"));
    }
}
