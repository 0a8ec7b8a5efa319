//! Pure functions that keep a client inside a route whose prefix the task does not see.

use http::{HeaderValue, Uri};

/// Whether an `Accept` or `Content-Type` header begins with the type of a web page.
pub(crate) fn is_html(value: Option<&HeaderValue>) -> bool {
    let start = value.and_then(|value| value.as_bytes().get(.."text/html".len()));
    start.is_some_and(|start| start.eq_ignore_ascii_case(b"text/html"))
}

/// Returns the path with a slash at its end, and the query.
pub(crate) fn with_final_slash(uri: &Uri) -> String {
    let path = uri.path();
    uri.query().map_or_else(|| format!("{path}/"), |query| format!("{path}/?{query}"))
}

/// Puts `prefix` back into the `location` of the response to a request for `host` and `path`. Returns `None` if the
/// location is relative, is on another host, or leads to a route as it is: the task then knows where it is published.
pub(crate) fn restore_in_location(
    location: &str,
    prefix: &str,
    (host, path): (&str, &str),
    is_routed: impl FnOnce(&str) -> bool,
) -> Option<String> {
    let target = match ["http://", "https://", "//"].into_iter().find_map(|start| location.strip_prefix(start)) {
        Some(rest) => {
            let (authority, target) = rest.split_at(rest.find(['/', '?', '#'])?);
            authority.split(':').next()?.eq_ignore_ascii_case(host).then_some(target)?
        }
        None => location,
    };
    let target_path = target.split(['?', '#']).next().filter(|path| path.starts_with('/'))?;
    // A web server adds a slash to the name of a directory, whatever other routes exist.
    let only_adds_slash = target_path.strip_suffix('/') == path.strip_prefix(prefix);
    let origin = location.strip_suffix(target)?;
    (only_adds_slash || !is_routed(target_path)).then(|| format!("{origin}{prefix}{target}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_location_gets_the_prefix_unless_the_task_means_it_as_it_is() {
        let is_routed = |path: &str| ["/tools", "/login", "/docs"].iter().any(|route| path.starts_with(route));
        let restored = |location| restore_in_location(location, "/tools", ("wiki.test", "/tools/docs"), is_routed);
        assert_eq!(restored("http://wiki.test/docs/").unwrap(), "http://wiki.test/tools/docs/");
        assert_eq!(restored("//Wiki.test:8443/?a=/b").unwrap(), "//Wiki.test:8443/tools/?a=/b");
        assert_eq!(restored("/start#top").unwrap(), "/tools/start#top");
        for location in ["/tools/a", "/login?next=/", "a/b", "?a", "https://other.test/a", "https://wiki.test?a/b"] {
            assert_eq!(restored(location), None, "{location}");
        }
    }
}
