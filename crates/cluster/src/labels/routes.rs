//! Parses and validates the settings of HTTPS routes. [`skep_model::route_labels`] says which label applies to a route.

use ipnet::IpNet;
use skep_model::address_records::{KEEP, TAKE_OVER};
use skep_model::https_routing::HttpsRoute;
use skep_model::route_labels::{self as names, SettingLabel, find_setting, setting_labels};
use skep_model::route_settings::{
    AccessLogging, HeaderRule, PlainHttp, Redirect, RouteSettings, TaskProtocol, is_http_token,
};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

type Labels = BTreeMap<String, String>;

const HSTS_SECONDS_DEFAULT: u64 = 365 * 24 * 3600;
const STICKY_COOKIE_DEFAULT: &str = "skep-task";
/// Limits of one list of headers, which must fit into a request beside the client's own.
const HEADER_RULES_MAX: usize = 64;
const HEADER_RULES_BYTES_MAX: usize = 16 * 1024;
/// The headers that say who the user is, as Authelia, oauth2-proxy and authentik send them.
const AUTH_HEADERS_DEFAULT: [&str; 14] = [
    "Remote-User",
    "Remote-Groups",
    "Remote-Email",
    "Remote-Name",
    "X-Forwarded-User",
    "X-Auth-Request-User",
    "X-Auth-Request-Email",
    "X-Auth-Request-Groups",
    "X-Auth-Request-Preferred-Username",
    "X-Authentik-Username",
    "X-Authentik-Groups",
    "X-Authentik-Email",
    "X-Authentik-Name",
    "X-Authentik-Uid",
];
/// The headers that frame a message or belong to one connection. Changing them would break the proxy's connections.
const RESERVED_HEADERS: [&str; 7] =
    ["connection", "content-length", "keep-alive", "te", "trailer", "transfer-encoding", "upgrade"];

/// The settings of one route. Those that name other objects are not yet part of `settings`.
#[derive(Debug, Default)]
pub(crate) struct ParsedRoute<'a> {
    pub(crate) settings: RouteSettings,
    /// 0 means unlimited.
    pub(crate) body_bytes_max: u64,
    pub(crate) timeout: Duration,
    pub(crate) basic_auth_secret: Option<&'a str>,
    pub(crate) error_page_config: Option<&'a str>,
    pub(crate) auth_endpoint: Option<AuthEndpoint<'a>>,
    pub(crate) auth_headers: Vec<String>,
}

/// The value of `forward-auth`: `http://SERVICE:PORT/PATH`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct AuthEndpoint<'a> {
    pub(crate) service: &'a str,
    pub(crate) port: u16,
    pub(crate) target: &'a str,
}

/// Checks every route setting of a service, including those that no route uses.
///
/// # Errors
/// A label is malformed, or its place has no route.
pub(crate) fn validate_route_labels(labels: &Labels) -> Result<(), String> {
    let routes = HttpsRoute::from_labels(labels).map_err(|error| error.message)?;
    for label in setting_labels(labels).filter(|label| skep_settings::find(label.key).is_some()) {
        validate_place(&label, &routes)?;
        if !label.is_off() {
            apply_label(&mut ParsedRoute::default(), label.key, label.value)?;
        }
    }
    routes.iter().try_for_each(|route| validate_combination(labels, route, &routes))
}

/// Refuses a host name with a dash at either end of a part, unless the service has it in its `present` labels: skep 0.4
/// accepted such names.
pub(crate) fn validate_new_hosts(labels: &Labels, present: Option<&Labels>) -> Result<(), String> {
    let known = present.and_then(|labels| HttpsRoute::from_labels(labels).ok()).unwrap_or_default();
    for HttpsRoute { host, .. } in HttpsRoute::from_labels(labels).map_err(|error| error.message)? {
        let has_outer_dash = host.split('.').any(|part| part.starts_with('-') || part.ends_with('-'));
        if has_outer_dash && !known.iter().any(|route| route.host == host) {
            return Err(format!("HTTPS route {host}: no part of a host name begins or ends with a dash: remove it"));
        }
    }
    Ok(())
}

/// A place that matches nothing is an error, because the label may have been meant to protect something.
fn validate_place(label: &SettingLabel<'_>, routes: &[HttpsRoute]) -> Result<(), String> {
    let SettingLabel { key, name, place: Some(text), .. } = label else { return Ok(()) };
    let place = names::parse_place(text)
        .map_err(|advice| format!("label {key}: after the @, {advice}, as in @app.example.com/admin"))?;
    if !place.path.is_empty() && names::CERTIFICATE_SETTINGS.contains(name) {
        return Err(format!("label {key}: a certificate is for a whole host name: leave out the path"));
    }
    if routes.iter().any(|route| label.specificity(route).is_some()) {
        return Ok(());
    }
    let similar = routes.iter().find(|route| place.host.is_empty() || route.host == place.host);
    let host = similar.map_or(&place.host, |route| &route.host);
    let port = similar.map_or_else(|| "PORT".into(), |route| route.port.to_string());
    Err(format!(
        "label {key}: the service has no route there: publish {host}{}:{port}/https too, or remove the label",
        place.path
    ))
}

fn validate_combination(labels: &Labels, route: &HttpsRoute, routes: &[HttpsRoute]) -> Result<(), String> {
    let place = format!("{}{}", route.host, route.path);
    if route.is_wildcard()
        && let names::CertificateSource::Acme(names::AcmeChallenge::Http | names::AcmeChallenge::TlsAlpn) =
            names::CertificateSource::of_route(labels, route)
    {
        return Err(format!(
            "HTTPS route {place}: a wildcard certificate needs the DNS challenge: set https-dns, or https-secret for a \
             certificate of your own"
        ));
    }
    let Some(redirect) = parse_route(labels, route)?.settings.redirect else { return Ok(()) };
    let target = redirect.target.split_once("://").map_or("", |(_, rest)| rest).split(['?', '#']).next();
    // A target with a port is no route of this service.
    let Some(Ok(target)) = target.map(HttpsRoute::parse_place) else { return Ok(()) };
    let matching = routes.iter().filter(|other| other.host == target.host && other.matches_path(&target.path));
    if matching.max_by_key(|other| other.path.len()) == Some(route) {
        return Err(format!(
            "HTTPS route {place} would redirect to itself: limit https-redirect to another route, as in \
             https-redirect@www.example.com"
        ));
    }
    Ok(())
}

/// Warns of each open route that, with its prefix removed, reaches the paths of a protected one.
pub(crate) fn open_way_warnings(labels: &Labels) -> Vec<String> {
    // Malformed labels are refused, and need no warning.
    let routes = HttpsRoute::from_labels(labels).unwrap_or_default();
    let is_protected = |route: &HttpsRoute| {
        let guards = [names::ALLOW, names::BASIC_AUTH, names::FORWARD_AUTH];
        guards.into_iter().any(|name| find_setting(labels, route, name).is_some())
    };
    let strips = |route: &&HttpsRoute| {
        !route.path.is_empty() && parse_route(labels, route).is_ok_and(|parsed| parsed.settings.strip_prefix)
    };
    let warning = |open: &HttpsRoute| {
        let HttpsRoute { host, path, .. } = routes.iter().find(|it| it.port == open.port && is_protected(it))?;
        Some(format!(
            "{host}{path} is protected, but {0}{1}{path} reaches the same page, because https-strip-prefix removes {1}",
            open.host, open.path
        ))
    };
    routes.iter().filter(|route| !is_protected(route)).filter(strips).filter_map(warning).collect()
}

/// Parses the settings of all `routes` of a service. One with a malformed label, which only an older manager stores, is
/// left out, because it might be unprotected.
pub(crate) fn parse_routes(labels: &Labels, routes: Vec<HttpsRoute>) -> Vec<(HttpsRoute, ParsedRoute<'_>)> {
    let parse = |route: HttpsRoute| parse_route(labels, &route).ok().map(|parsed| (route, parsed));
    let mut all: Vec<_> = routes.into_iter().filter_map(parse).collect();
    // The tasks trust these headers, and cannot tell by which route a request has come. The proxy drops a client's
    // `X-Forwarded-*` in any case.
    let copied = |parsed: &ParsedRoute<'_>| -> BTreeSet<String> {
        let names = parsed.auth_headers.iter().filter(|_| parsed.auth_endpoint.is_some());
        names.map(|name| name.to_ascii_lowercase()).filter(|name| !name.starts_with("x-forwarded-")).collect()
    };
    let trusted: BTreeSet<String> = all.iter().flat_map(|(_, parsed)| copied(parsed)).collect();
    for (_, parsed) in &mut all {
        let own = copied(parsed);
        let removals = trusted.difference(&own).map(|name| HeaderRule { name: name.clone(), value: String::new() });
        parsed.settings.request_headers.extend(removals);
    }
    all
}

/// Parses the settings that apply to `route`.
///
/// # Errors
/// A label is malformed.
pub(crate) fn parse_route<'a>(labels: &'a Labels, route: &HttpsRoute) -> Result<ParsedRoute<'a>, String> {
    let mut parsed = ParsedRoute::default();
    for setting in skep_settings::ROUTE_SETTINGS {
        if let Some(default) = setting.default {
            apply_label(&mut parsed, setting.label, default)?;
        }
    }
    let given = setting_labels(labels).filter(|label| find_setting(labels, route, label.name) == Some(*label));
    for label in given {
        apply_label(&mut parsed, label.key, label.value)?;
    }
    if parsed.auth_endpoint.is_some() && parsed.auth_headers.is_empty() {
        parsed.auth_headers = AUTH_HEADERS_DEFAULT.map(str::to_owned).into();
    }
    Ok(parsed)
}

fn apply_label<'a>(parsed: &mut ParsedRoute<'a>, key: &str, value: &'a str) -> Result<(), String> {
    let wrong = |expected: &str| format!("label {key}: {value:?} is not {expected}");
    let explained = |reason: String| format!("label {key}: {reason}");
    let switch = || parse_switch(value).ok_or_else(|| wrong("true or false"));
    let settings = &mut parsed.settings;
    match skep_settings::without_place(key) {
        skep_settings::HTTPS_ACCESS_LOG => {
            settings.access_log = match (parse_switch(value), value) {
                (Some(true), _) => AccessLogging::Path,
                (Some(false), _) => AccessLogging::Off,
                (None, "query") => AccessLogging::PathAndQuery,
                _ => return Err(wrong("true, false or query")),
            };
        }
        skep_settings::HTTPS_ALLOW => settings.allow = parse_address_ranges(value).map_err(explained)?,
        // The value is not quoted, because it may be a user and a password.
        skep_settings::HTTPS_BASIC_AUTH if value.contains([':', '$']) => {
            return Err(explained("give the name of a secret that holds the htpasswd file".into()));
        }
        skep_settings::HTTPS_BASIC_AUTH => parsed.basic_auth_secret = Some(value),
        skep_settings::HTTPS_CHALLENGE if !["http", "tls-alpn", "none"].contains(&value) => {
            return Err(wrong("http, tls-alpn or none; for the DNS challenge, set https-dns"));
        }
        skep_settings::HTTPS_RECORDS if ![KEEP, TAKE_OVER].contains(&value) => return Err(wrong("keep or take-over")),
        skep_settings::HTTPS_COMPRESS => settings.compress = switch()?,
        skep_settings::HTTPS_ERROR_PAGE => parsed.error_page_config = Some(value),
        skep_settings::HTTPS_FORWARD_AUTH => {
            let advice = || explained("give a service of this swarm, as in http://authelia:9091/api/verify".into());
            parsed.auth_endpoint = Some(parse_auth_endpoint(value).ok_or_else(advice)?);
        }
        skep_settings::HTTPS_FORWARD_AUTH_HEADERS => {
            parsed.auth_headers = parse_auth_headers(value).map_err(explained)?
        }
        skep_settings::HTTPS_HSTS => {
            let expected = "true, or a time such as 180d with optional ,subdomains and ,preload";
            settings.hsts = parse_hsts(value).ok_or_else(|| wrong(expected))?;
        }
        skep_settings::HTTPS_MAINTENANCE => settings.maintenance = switch()?,
        skep_settings::HTTPS_MAX_BODY => {
            let bytes = skep_units::size::parse(value).and_then(|bytes| u64::try_from(bytes).ok());
            parsed.body_bytes_max = bytes.ok_or_else(|| wrong("a size such as 256m"))?;
        }
        skep_settings::HTTPS_OPEN_PREFLIGHT => settings.open_preflight = switch()?,
        skep_settings::HTTPS_PLAIN => {
            settings.plain = match value {
                "redirect" => PlainHttp::Redirect,
                "also" => PlainHttp::Also,
                "only" => PlainHttp::Only,
                _ => return Err(wrong("redirect, also or only")),
            };
        }
        skep_settings::HTTPS_REDIRECT => {
            let expected = "a URL such as https://example.com, after an optional 301, 302, 303 or 307";
            settings.redirect = Some(parse_redirect(value).ok_or_else(|| wrong(expected))?);
        }
        skep_settings::HTTPS_REQUEST_HEADERS => {
            settings.request_headers = parse_header_rules(value).map_err(explained)?
        }
        skep_settings::HTTPS_RESPONSE_HEADERS => {
            settings.response_headers = parse_header_rules(value).map_err(explained)?
        }
        skep_settings::HTTPS_STICKY_COOKIE => {
            settings.sticky_cookie = match parse_switch(value) {
                Some(true) => STICKY_COOKIE_DEFAULT.into(),
                Some(false) => String::new(),
                None if is_http_token(value) => value.into(),
                None => return Err(wrong("true, false or the name of a cookie")),
            };
        }
        skep_settings::HTTPS_STRIP_PREFIX => settings.strip_prefix = switch()?,
        skep_settings::HTTPS_TASK_PROTOCOL => {
            settings.task_protocol = match value {
                "http" => TaskProtocol::Http,
                "h2c" => TaskProtocol::H2c,
                "https" => TaskProtocol::Https,
                _ => return Err(wrong("http, h2c or https")),
            };
        }
        skep_settings::HTTPS_TIMEOUT => {
            let span = skep_units::duration::parse(value).filter(|span| !span.is_zero());
            parsed.timeout = span.ok_or_else(|| wrong("a time such as 90s"))?;
        }
        // Certificates are not the proxy's concern, and an unknown name gets a warning.
        _ => {}
    }
    Ok(())
}

fn parse_switch(value: &str) -> Option<bool> {
    match value.to_ascii_lowercase().as_str() {
        "true" | "on" => Some(true),
        "false" | "off" => Some(false),
        _ => None,
    }
}

fn split_list(value: &str) -> impl Iterator<Item = &str> {
    value.split([',', ' ', '\t', '\r', '\n']).filter(|part| !part.is_empty())
}

/// Parses a list of addresses and CIDR ranges.
///
/// # Errors
/// An entry is malformed, or there is none.
pub(crate) fn parse_address_ranges(value: &str) -> Result<Vec<IpNet>, String> {
    let wrong = |text: &str| format!("{text:?} is not an address or a range such as 192.0.2.0/24");
    let parse = |text: &str| {
        let single = || text.parse::<IpAddr>().ok().map(|address| address.to_canonical().into());
        text.parse::<IpNet>().ok().or_else(single).ok_or_else(|| wrong(text))
    };
    let ranges = split_list(value).map(parse).collect::<Result<Vec<_>, _>>()?;
    if ranges.is_empty() { Err(wrong(value)) } else { Ok(ranges) }
}

/// Whether `text` can stand in a URL without further encoding.
fn is_url_text(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_graphic() && !b"\"<>\\^`{|}".contains(&byte))
}

pub(crate) fn parse_auth_endpoint(value: &str) -> Option<AuthEndpoint<'_>> {
    let rest = value.strip_prefix("http://").filter(|rest| is_url_text(rest) && !rest.contains('#'))?;
    let (authority, target) = rest.find('/').map_or((rest, "/"), |at| rest.split_at(at));
    let (service, port) = authority.split_once(':').unwrap_or((authority, "80"));
    skep_model::name_validation::validate_service_name(service).ok()?;
    Some(AuthEndpoint { service, port: port.parse().ok().filter(|port| *port > 0)?, target })
}

fn parse_auth_headers(value: &str) -> Result<Vec<String>, String> {
    let parse = |name: &str| match name.to_ascii_lowercase().as_str() {
        "host" | "x-real-ip" => Err(format!("the header {name} cannot be copied")),
        _ => validate_header_name(name).map(|()| name.to_owned()),
    };
    let names = split_list(value).map(parse).collect::<Result<Vec<_>, _>>()?;
    if names.len() > HEADER_RULES_MAX { Err(format!("give at most {HEADER_RULES_MAX} headers")) } else { Ok(names) }
}

fn validate_header_name(name: &str) -> Result<(), String> {
    let lower = name.to_ascii_lowercase();
    if !is_http_token(name) {
        return Err("the name of a header consists of letters, digits and dashes".into());
    }
    if RESERVED_HEADERS.contains(&lower.as_str()) || lower.starts_with("skep-") {
        return Err(format!("the header {name} is managed by the proxy"));
    }
    Ok(())
}

/// Parses one `Name: value` per line. No error quotes a value, which may be a token.
fn parse_header_rules(text: &str) -> Result<Vec<HeaderRule>, String> {
    let parse = |line: &str| {
        let (name, value) = line.split_once(':').ok_or("write each header as Name: value, or Name: to remove it")?;
        let name = name.trim_end();
        validate_header_name(name)?;
        if value.chars().any(|letter| letter.is_control() && letter != '\t') {
            return Err(format!("the value of the header {name} has a control character"));
        }
        Ok(HeaderRule { name: name.to_owned(), value: value.trim().to_owned() })
    };
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    let rules = lines.map(parse).collect::<Result<Vec<_>, String>>()?;
    if rules.len() > HEADER_RULES_MAX || text.len() > HEADER_RULES_BYTES_MAX {
        return Err(format!("give at most {HEADER_RULES_MAX} headers with {HEADER_RULES_BYTES_MAX} bytes in all"));
    }
    Ok(rules)
}

/// Returns the value of the `Strict-Transport-Security` header.
fn parse_hsts(value: &str) -> Option<String> {
    let mut seconds = HSTS_SECONDS_DEFAULT;
    let mut has_subdomains = false;
    let mut has_preload = false;
    for word in split_list(value) {
        match (parse_switch(word), word) {
            (Some(true), _) => {}
            (Some(false), _) => return Some(String::new()),
            (_, "subdomains") => has_subdomains = true,
            (_, "preload") => has_preload = true,
            _ => {
                let span = || u64::try_from(skep_units::duration::parse_ns_with_days(word)?).ok();
                seconds = word.parse().ok().or_else(|| Some(Duration::from_nanos(span()?).as_secs()))?;
            }
        }
    }
    let subdomains = if has_subdomains { "; includeSubDomains" } else { "" };
    let preload = if has_preload { "; preload" } else { "" };
    Some(format!("max-age={seconds}{subdomains}{preload}"))
}

/// Parses `[STATUS ]URL`.
fn parse_redirect(value: &str) -> Option<Redirect> {
    let (status, url) = value.split_once(' ').unwrap_or(("308", value));
    let status = status.parse().ok().filter(|status| [301, 302, 303, 307, 308].contains(status))?;
    let url = url.trim_start();
    let rest = url.strip_prefix("https://").or_else(|| url.strip_prefix("http://"))?;
    let (authority, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
    if authority.is_empty() || authority.contains('@') || !is_url_text(url) {
        return None;
    }
    let keeps_path = !path.contains(['?', '#']) && (path.is_empty() || path.ends_with('/'));
    Some(Redirect { status, target: if keeps_path { url.trim_end_matches('/') } else { url }.to_owned(), keeps_path })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(routes: &str, settings: &[(&str, &str)]) -> Labels {
        let settings = settings.iter().map(|(name, value)| (format!("skep.https-{name}"), (*value).to_owned()));
        settings.chain([("skep.https".to_owned(), routes.to_owned())]).collect()
    }

    fn settings(name: &str, value: &str) -> RouteSettings {
        let labels = labels("a.test:80", &[(name, value)]);
        validate_route_labels(&labels).unwrap();
        parse_route(&labels, &HttpsRoute::parse("a.test:80").unwrap()).unwrap().settings
    }

    #[test]
    fn values_are_read_as_people_write_them() {
        assert_eq!(settings("hsts", "true").hsts, "max-age=31536000");
        assert_eq!(settings("hsts", "1d, preload,subdomains").hsts, "max-age=86400; includeSubDomains; preload");
        assert_eq!(settings("hsts", "0").hsts, "max-age=0");
        let ranges = settings("allow", "10.0.0.0/8, 192.0.2.1,fd00::/8").allow;
        assert_eq!(ranges, ["10.0.0.0/8", "192.0.2.1/32", "fd00::/8"].map(|range| range.parse::<IpNet>().unwrap()));
        let rules = settings("response-headers", "Cache-Control: a, b: c\r\n\n Server:").response_headers;
        let rules: Vec<_> = rules.iter().map(|rule| (rule.name.as_str(), rule.value.as_str())).collect();
        assert_eq!(rules, [("Cache-Control", "a, b: c"), ("Server", "")]);
        let redirect = |value| settings("redirect", value).redirect.map(|it| (it.status, it.target, it.keeps_path));
        assert_eq!(redirect("https://b.test/"), Some((308, "https://b.test".into(), true)));
        assert_eq!(redirect("302 https://b.test/page"), Some((302, "https://b.test/page".into(), false)));
    }

    #[test]
    fn a_mistake_is_refused_with_what_to_write() {
        for (name, value, advice) in [
            ("allow", "10.0.0.0/33", "is not an address or a range"),
            ("allow", ",", "is not an address or a range"),
            ("basic-auth", "ann:hunter2", "give the name of a secret"),
            ("basic-auth@a.test/admin", "users", "publish a.test/admin:80/https too"),
            ("basic-auth@https://a.test", "users", "after the @, begin with one host name"),
            ("secret@a.test/x", "own", "leave out the path"),
            ("compress", "yes please", "is not true or false"),
            ("forward-auth", "https://ann:hunter2@auth.test/", "give a service of this swarm"),
            ("forward-auth-headers", "Host", "cannot be copied"),
            ("redirect", "b.test", "is not a URL"),
            ("redirect", "https://a.test/other", "would redirect to itself"),
            ("request-headers", "Authorization=hunter2", "write each header as Name: value"),
            ("request-headers", "A: hunter2\rB: c", "has a control character"),
            ("response-headers", "Content-Length: 0", "is managed by the proxy"),
            ("sticky-cookie", "a;b", "the name of a cookie"),
            ("timeout@a.test", "0s", "is not a time"),
        ] {
            let error = validate_route_labels(&labels("a.test:80", &[(name, value)])).unwrap_err();
            assert!(error.contains(advice) && !error.contains("hunter2"), "{name}={value}: {error}");
        }
        let error = validate_route_labels(&labels("*.a.test:80", &[])).unwrap_err();
        assert!(error.contains("needs the DNS challenge"), "{error}");
    }

    #[test]
    fn a_stripped_prefix_beside_a_protected_path_gets_a_warning() {
        let settings = [("basic-auth@/admin", "staff"), ("strip-prefix@/api", "true")];
        let warnings = open_way_warnings(&labels("a.test/admin:80,a.test/api:80", &settings));
        assert!(warnings[0].starts_with("a.test/admin is protected, but a.test/api/admin reaches"), "{warnings:?}");
        assert!(open_way_warnings(&labels("a.test/admin:80,a.test/api:81", &settings)).is_empty());
    }

    fn setting_names() -> Vec<&'static str> {
        skep_settings::all().filter_map(|setting| setting.label.strip_prefix(names::SETTING_PREFIX)).collect()
    }

    proptest::proptest! {
        #[test]
        fn a_valid_label_holds_only_text_that_fits_into_a_header(
            name in proptest::sample::select(setting_names()),
            value in r"(30[0-9] |https?://|[a-z]{1,3}|[0-9]{1,22}d?|[ :/,.@#?é\r\n\x00]){1,8}",
        ) {
            let labels = labels("a.test:80", &[(name, &value)]);
            if validate_route_labels(&labels).is_ok() {
                let settings = parse_route(&labels, &HttpsRoute::parse("a.test:80").unwrap()).unwrap().settings;
                let rules = settings.request_headers.into_iter().chain(settings.response_headers);
                let texts = rules.flat_map(|rule| [rule.name, rule.value]).chain([settings.hsts, settings.sticky_cookie]);
                for text in texts.chain(settings.redirect.map(|redirect| redirect.target)) {
                    proptest::prop_assert!(!text.contains(['\r', '\n', '\0']));
                }
            }
        }
    }

    #[test]
    fn only_a_stored_host_may_have_an_outer_dash() {
        let labels = |host| Labels::from([(skep_settings::HTTPS.to_owned(), format!("{host}:80"))]);
        assert!(validate_new_hosts(&labels("xn--a-b.test"), None).is_ok());
        for wrong in ["-a.test", "a-.test", "*.-a.test"].map(labels) {
            assert!(validate_new_hosts(&wrong, None).is_err());
            assert!(validate_new_hosts(&wrong, Some(&wrong)).is_ok());
        }
    }
}
