//! The labels that configure a service's HTTPS routes.
//!
//! `skep.https-NAME` applies to all routes of the service. `skep.https-NAME@PLACE` applies to the routes at or below a
//! place, which is `HOST`, `HOST/PATH` or `/PATH`. The longest path wins, and then the most exact host.

use crate::https_routing::{HttpsRoute, covering_wildcard};
use std::collections::BTreeMap;

pub const SETTING_PREFIX: &str = "skep.https-";

/// The value that turns a setting off for the routes of a longer place. An empty label is the same as none.
pub const OFF: &str = "off";

pub const ACCESS_LOG: &str = "access-log";
pub const ALLOW: &str = "allow";
pub const BASIC_AUTH: &str = "basic-auth";
pub const CHALLENGE: &str = "challenge";
pub const DNS: &str = "dns";
pub const ERROR_PAGE: &str = "error-page";
pub const FORWARD_AUTH: &str = "forward-auth";
pub const PLAIN: &str = "plain";
pub const RECORDS: &str = "records";
pub const SECRET: &str = "secret";

/// The settings that say where a host's certificate comes from.
pub const CERTIFICATE_SETTINGS: [&str; 3] = [CHALLENGE, DNS, SECRET];

/// One label of the form `skep.https-NAME[@PLACE]`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SettingLabel<'a> {
    pub key: &'a str,
    pub name: &'a str,
    pub place: Option<&'a str>,
    /// Trimmed, and not empty.
    pub value: &'a str,
}

/// Splits a label's key into the setting's name and its place. The name may be unknown.
pub fn split_setting_key(key: &str) -> Option<(&str, Option<&str>)> {
    let rest = key.strip_prefix(SETTING_PREFIX)?;
    Some(rest.split_once('@').map_or((rest, None), |(name, place)| (name, Some(place))))
}

/// Lists the route settings among a service's labels, including those with unknown names.
pub fn setting_labels(labels: &BTreeMap<String, String>) -> impl Iterator<Item = SettingLabel<'_>> {
    labels.iter().filter_map(|(key, value)| {
        let (name, place) = split_setting_key(key)?;
        let value = value.trim();
        (!value.is_empty()).then_some(SettingLabel { key, name, place, value })
    })
}

/// Parses a label's place. The host of the result is empty if the place is only a path.
///
/// # Errors
/// The place is malformed. The error says what to write instead.
pub fn parse_place(place: &str) -> Result<HttpsRoute, &'static str> {
    if !place.starts_with('/') {
        return HttpsRoute::parse_place(place);
    }
    HttpsRoute::parse_place(&format!("any{place}")).map(|route| HttpsRoute { host: String::new(), ..route })
}

impl SettingLabel<'_> {
    /// Returns how specific the label is for `route`, or `None` if it does not apply to it.
    pub fn specificity(&self, route: &HttpsRoute) -> Option<usize> {
        let Some(place) = self.place else { return Some(0) };
        let place = parse_place(place).ok()?;
        let host_rank = match place.host.as_str() {
            "" => 0,
            host if host == route.host => 2,
            // A name with its own route can have its own certificate, but must not escape the wildcard's protection.
            _ if CERTIFICATE_SETTINGS.contains(&self.name) => return None,
            host if covering_wildcard(&route.host).is_some_and(|wildcard| wildcard == host) => 1,
            _ => return None,
        };
        place.matches_path(&route.path).then_some(1 + 3 * place.path.len() + host_rank)
    }

    /// Whether the label turns its setting off. Without a place, `off` can be the name of a secret from skep 0.3.
    pub fn is_off(&self) -> bool {
        self.value == OFF && (self.place.is_some() || self.name != SECRET)
    }
}

/// Returns the label that decides the setting `name` for `route`, unless the setting is unset or off.
pub fn find_setting<'a>(
    labels: &'a BTreeMap<String, String>,
    route: &HttpsRoute,
    name: &str,
) -> Option<SettingLabel<'a>> {
    let named = setting_labels(labels).filter(|label| label.name == name);
    let (_, label) =
        named.filter_map(|label| Some((label.specificity(route)?, label))).max_by_key(|(rank, _)| *rank)?;
    (!label.is_off()).then_some(label)
}

/// Where the certificate for a route's host comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CertificateSource<'a> {
    /// The user's own secret, by the name in the label.
    Secret(&'a str),
    Acme(AcmeChallenge<'a>),
    /// None is ordered: the route is plain HTTP, or a front proxy has the certificate.
    None,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AcmeChallenge<'a> {
    Http,
    TlsAlpn,
    /// Holds the name, as in the label, of the secret that describes the DNS provider.
    Dns(&'a str),
}

impl<'a> CertificateSource<'a> {
    /// Reads the source from labels that the managers have validated.
    pub fn of_route(labels: &'a BTreeMap<String, String>, route: &HttpsRoute) -> Self {
        let value = |name| find_setting(labels, route, name).map(|label| label.value);
        match (value(SECRET), value(DNS), value(CHALLENGE)) {
            _ if value(PLAIN) == Some("only") => Self::None,
            (Some(secret), ..) => Self::Secret(secret),
            (_, _, Some("none")) => Self::None,
            (_, _, Some("http")) => Self::Acme(AcmeChallenge::Http),
            (_, _, Some("tls-alpn")) => Self::Acme(AcmeChallenge::TlsAlpn),
            (_, Some(provider), _) => Self::Acme(AcmeChallenge::Dns(provider)),
            _ => Self::Acme(AcmeChallenge::Http),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_place_decides() {
        let labels = [
            ("skep.https-basic-auth", "all"),
            ("skep.https-basic-auth@A.test", "host"),
            ("skep.https-basic-auth@a.test/admin", "admins"),
            ("skep.https-basic-auth@*.a.test", "below"),
            ("skep.https-basic-auth@/admin", "any host"),
            ("skep.https-basic-auth@a.test/admin/open", "off"),
            ("skep.https-basic-auth@a.test/empty", " "),
        ];
        let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
        let users = |place: &str| {
            find_setting(&labels, &HttpsRoute::parse_place(place).unwrap(), BASIC_AUTH).map(|label| label.value)
        };
        assert_eq!(users("b.test"), Some("all"));
        assert_eq!(users("a.test/administration"), Some("host"));
        assert_eq!(users("b.test/admin"), Some("any host"));
        assert_eq!([users("*.a.test"), users("x.a.test")], [Some("below"); 2]);
        assert_eq!(users("a.test/empty"), Some("host"));
        assert_eq!(users("a.test/admin/users"), Some("admins"));
        assert_eq!(users("a.test/admin/open"), None);
    }
}
