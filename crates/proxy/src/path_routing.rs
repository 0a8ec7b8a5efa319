//! Pure functions that match a request path to a route. They ensure that percent-encoding or `..` segments cannot be
//! used to reach a path outside the matched route's prefix.

use skep_model::https_routing::{HttpsRoute, decode_percent_escape, is_dot_segment, normalise_percent_encoding};
use std::borrow::Cow;

/// Maximum number of nested layers of percent-encoding that a request path is allowed to have. Nesting matters because
/// each server or framework behind the proxy could decode the path once more.
const DECODINGS_MAX: usize = 4;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum RouteError {
    NoRoute,
    /// Different HTTP servers would normalize the path differently, so it could escape the route that it matches.
    Ambiguous,
}

/// Returns the index of the route that matches `path`, and the path to send to the backend. `routes` are the host's
/// routes, sorted by longest path first.
///
/// The path is sent unchanged unless it has `.` or `..` segments, or percent-encodes the route's prefix differently.
/// Such a path is normalized first, so that the backend always sees a path under the route's prefix.
pub(crate) fn resolve_route<'a, 'p>(
    routes: &(impl Iterator<Item = &'a HttpsRoute> + Clone),
    path: &'p str,
) -> Result<(usize, Cow<'p, str>), RouteError> {
    let position = |path: &str| routes.clone().position(|route| route.matches_path(path));
    // A service that owns the whole host may interpret its paths in any way.
    if routes.clone().all(|route| route.path.is_empty()) || !path.starts_with('/') {
        return Ok((position(path).ok_or(RouteError::NoRoute)?, path.into()));
    }
    let mut normal = normalise_percent_encoding(path);
    let has_dots = normal.split('/').any(is_dot_segment);
    if has_dots {
        normal = remove_dot_segments(&normal).into();
    }
    let chosen = position(&normal).ok_or(RouteError::NoRoute)?;
    if normal.contains(['%', '\\', ';']) {
        let lenient = fully_decode_and_normalize_path(&normal).filter(|read| !read.split('/').any(is_dot_segment));
        let lenient = lenient.ok_or(RouteError::Ambiguous)?;
        let covers = |route: &HttpsRoute| {
            fully_decode_and_normalize_path(&route.path)
                .is_some_and(|path| HttpsRoute { path, ..HttpsRoute::default() }.matches_path(&lenient))
        };
        if routes.clone().position(covers) != Some(chosen) {
            return Err(RouteError::Ambiguous);
        }
    }
    Ok((chosen, if has_dots || position(path) != Some(chosen) { normal } else { path.into() }))
}

/// Whether some server would take `path` for one of `route`. Many merge slashes or ignore case, so `//Admin` must not
/// reach the tasks through an open route beside a protected `/admin`.
pub(crate) fn may_mean(path: &str, route: &HttpsRoute) -> bool {
    let lenient = |path: &str| {
        let decoded = fully_decode_and_normalize_path(path)?.to_lowercase();
        let segments: Vec<&str> = decoded.split('/').filter(|segment| !segment.is_empty()).collect();
        Some(remove_dot_segments(&format!("/{}", segments.join("/"))))
    };
    let (Some(path), Some(prefix)) = (lenient(path), lenient(&route.path)) else { return true };
    HttpsRoute { path: prefix, ..HttpsRoute::default() }.matches_path(&path)
}

/// Resolves `.` and `..` segments (RFC 3986, 5.2.4). Empty segments are kept.
fn remove_dot_segments(path: &str) -> String {
    let mut kept = Vec::new();
    for segment in path.split('/').skip(1) {
        match segment {
            "." => {}
            ".." => {
                kept.pop();
            }
            _ => kept.push(segment),
        }
    }
    kept.extend(path.rsplit('/').next().is_some_and(is_dot_segment).then_some(""));
    format!("/{}", kept.join("/"))
}

/// Returns a path as the most lenient servers interpret it: fully decoded, with backslashes as separators, and without
/// segment parameters (`..;x`) or trailing whitespace. Returns `None` if it has too many layers of encoding.
fn fully_decode_and_normalize_path(path: &str) -> Option<String> {
    let mut bytes = path.as_bytes().to_vec();
    for _ in 0..=DECODINGS_MAX {
        let decoded = percent_decode(&bytes);
        if decoded.len() == bytes.len() {
            let text = String::from_utf8_lossy(&bytes);
            let names = text.split(['/', '\\']).filter_map(|segment| segment.split([';', '?', '#', '\0']).next());
            return Some(names.map(str::trim_end).collect::<Vec<_>>().join("/"));
        }
        bytes = decoded;
    }
    None
}

fn percent_decode(mut text: &[u8]) -> Vec<u8> {
    let mut decoded = Vec::with_capacity(text.len());
    while let Some(first) = text.first() {
        let (byte, length) = decode_percent_escape(text).map_or((*first, 1), |byte| (byte, 3));
        decoded.push(byte);
        text = &text[length..];
    }
    decoded
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the path of the chosen route and the path that is sent to the task.
    fn routed(routes: &[&str], path: &str) -> Result<(String, String), RouteError> {
        let routes: Vec<HttpsRoute> =
            routes.iter().map(|path| HttpsRoute::parse(&format!("a.test{path}:80")).unwrap()).collect();
        resolve_route(&routes.iter(), path).map(|(at, sent)| (routes[at].path.clone(), sent.into_owned()))
    }

    #[test]
    fn no_spelling_leads_out_of_a_route() {
        for path in ["/public/../admin", "/public/%2e%2E/admin", "/public/.%2e", "/public/a/../../b", "//public", "*"] {
            assert_eq!(routed(&["/public"], path), Err(RouteError::NoRoute), "{path}");
        }
        for rest in [
            "..%2fadmin",
            "%2e%2e%2Fadmin",
            "..\\admin",
            "..%5cadmin",
            "..;/admin",
            "..;a=b/admin",
            "..%3b/admin",
            "%252e%252e/admin",
            "%%32%65%%32%65/admin",
            "..%00/admin",
            "..%20/admin",
            "a%2f..%2f..%2fadmin",
            "%25252525252e",
        ] {
            assert_eq!(routed(&["/public"], &format!("/public/{rest}")), Err(RouteError::Ambiguous), "{rest}");
        }
    }

    #[test]
    fn a_shorter_route_gets_no_path_of_a_longer_one() {
        let routes = ["/admin", ""];
        for path in ["/%61dmin/x", "/x/../admin/x", "/./admin/x", "/../admin/x"] {
            assert_eq!(routed(&routes, path), Ok(("/admin".into(), "/admin/x".into())), "{path}");
        }
        for path in ["/admin%2fx", "/admin;a/x", "/admin\\x", "/%2561dmin", "/.;/admin"] {
            assert_eq!(routed(&routes, path), Err(RouteError::Ambiguous), "{path}");
        }
        assert_eq!(routed(&routes, "/admin/.."), Ok((String::new(), "/".into())));
    }

    #[test]
    fn other_spellings_may_mean_a_route() {
        let route = HttpsRoute::parse("a.test/shop/admin:80").unwrap();
        for path in ["//shop/admin", "/shop//admin/x", "/Shop/ADMIN", "/shop/x//../admin", "/shop/%41dmin"] {
            assert!(may_mean(path, &route), "{path}");
        }
        assert!(!may_mean("/shop/administration", &route) && !may_mean("/x/shop/admin", &route));
    }

    #[test]
    fn a_task_gets_the_path_unchanged_unless_it_needs_normalising() {
        for path in ["/api", "/api//a", "/api/a%2fb", "/api/%7euser", "/api/a;b=c", "/api/a..b/...", "/api/100%"] {
            assert_eq!(routed(&["/api"], path), Ok(("/api".into(), path.into())));
        }
        assert_eq!(routed(&["/api"], "/admin/../api/a/.").unwrap().1, "/api/a/");
        assert_eq!(routed(&["/api"], "/api//../a").unwrap().1, "/api/a");
        assert_eq!(routed(&["/a%20b"], "/a%20b/c").unwrap().1, "/a%20b/c");
        assert_eq!(routed(&[""], "/a/../..%2fb").unwrap().1, "/a/../..%2fb");
    }

    proptest::proptest! {
        #[test]
        fn a_forwarded_path_stays_in_its_route_and_passes_the_next_proxy_too(
            path in r"/(api/)?(api|%61pi|a|é|/|/|\.|\.\.|%2e|%2f|%5c|\\|;|%25|%|2e){0,8}"
        ) {
            if let Ok((_, sent)) = routed(&["/api"], &path) {
                let decoded = String::from_utf8_lossy(&percent_decode(sent.as_bytes())).replace('\\', "/");
                proptest::prop_assert!(sent == "/api" || sent.starts_with("/api/"));
                proptest::prop_assert!(!decoded.split('/').any(|segment| segment == ".." || segment.starts_with("..;")));
                proptest::prop_assert_eq!(routed(&["/api"], &sent).map(|(_, again)| again), Ok(sent));
            }
        }
    }
}
