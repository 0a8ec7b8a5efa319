//! The flags that configure a service's HTTPS routes. `--https-NAME [@PLACE=]VALUE` sets the label
//! `skep.https-NAME[@PLACE]`, and an empty value removes it.

use clap::Args;
use skep_model::route_labels::{self as names, SETTING_PREFIX};
use std::collections::BTreeMap;

#[derive(Args, Debug, Default)]
pub(crate) struct RouteSettingFlags {
    /// Log each request for "service access-log": true, or query to include queries. Like every --https flag, it
    /// applies to all routes, or to some with @[HOST][/PATH]=VALUE
    #[arg(long)]
    https_access_log: Vec<String>,
    /// Client addresses and ranges that may use the routes (repeatable; replaces the list)
    #[arg(long)]
    https_allow: Vec<String>,
    /// Secret with the htpasswd file of the users who may use the routes
    #[arg(long)]
    https_basic_auth: Vec<String>,
    /// How the CA validates the host names: http (default), tls-alpn, or none to order no certificate
    #[arg(long)]
    https_challenge: Vec<String>,
    /// Compress text responses with gzip or zstd (true, false)
    #[arg(long)]
    https_compress: Vec<String>,
    /// Secret that describes the DNS provider, for wildcard names and the DNS challenge
    #[arg(long)]
    https_dns: Vec<String>,
    /// Config with the HTML page for the proxy's 502, 503 and 504
    #[arg(long)]
    https_error_page: Vec<String>,
    /// Service that decides whether a request may pass (http://SERVICE:PORT/PATH)
    #[arg(long)]
    https_forward_auth: Vec<String>,
    /// Headers to copy from that service's response to the request (default: those that name the user)
    #[arg(long)]
    https_forward_auth_headers: Vec<String>,
    /// Send Strict-Transport-Security: true, or TIME[,subdomains][,preload]
    #[arg(long)]
    https_hsts: Vec<String>,
    /// Respond to every request with 503 and the error page (true, false)
    #[arg(long)]
    https_maintenance: Vec<String>,
    /// Maximum body size of a request
    #[arg(long)]
    https_max_body: Vec<String>,
    /// Plain HTTP: redirect to HTTPS (default), also, or only
    #[arg(long)]
    https_plain: Vec<String>,
    /// Redirect requests to this URL ([STATUS ]URL)
    #[arg(long)]
    https_redirect: Vec<String>,
    /// Header to set in requests, as "Name: value", or "Name:" to remove it (repeatable; replaces the list)
    #[arg(long)]
    https_request_headers: Vec<String>,
    /// Header to set in responses, as "Name: value", or "Name:" to remove it (repeatable; replaces the list)
    #[arg(long)]
    https_response_headers: Vec<String>,
    /// Secret with the certificate and key for the service's host names, instead of ACME
    #[arg(long)]
    https_secret: Vec<String>,
    /// Keep each client with one task by a cookie: true, or the cookie's name
    #[arg(long)]
    https_sticky_cookie: Vec<String>,
    /// Remove the route's path from the beginning of a request's path (true, false)
    #[arg(long)]
    https_strip_prefix: Vec<String>,
    /// What the tasks speak: http (default), h2c or https
    #[arg(long)]
    https_task_protocol: Vec<String>,
    /// Timeout for a response to begin (default 60s)
    #[arg(long)]
    https_timeout: Vec<String>,
}

impl RouteSettingFlags {
    /// Converts the flags that were given to service labels.
    pub(crate) fn to_labels(&self) -> BTreeMap<String, String> {
        let all = [
            (names::ACCESS_LOG, &self.https_access_log),
            (names::ALLOW, &self.https_allow),
            (names::BASIC_AUTH, &self.https_basic_auth),
            (names::CHALLENGE, &self.https_challenge),
            (names::COMPRESS, &self.https_compress),
            (names::DNS, &self.https_dns),
            (names::ERROR_PAGE, &self.https_error_page),
            (names::FORWARD_AUTH, &self.https_forward_auth),
            (names::FORWARD_AUTH_HEADERS, &self.https_forward_auth_headers),
            (names::HSTS, &self.https_hsts),
            (names::MAINTENANCE, &self.https_maintenance),
            (names::MAX_BODY, &self.https_max_body),
            (names::PLAIN, &self.https_plain),
            (names::REDIRECT, &self.https_redirect),
            (names::REQUEST_HEADERS, &self.https_request_headers),
            (names::RESPONSE_HEADERS, &self.https_response_headers),
            (names::SECRET, &self.https_secret),
            (names::STICKY_COOKIE, &self.https_sticky_cookie),
            (names::STRIP_PREFIX, &self.https_strip_prefix),
            (names::TASK_PROTOCOL, &self.https_task_protocol),
            (names::TIMEOUT, &self.https_timeout),
        ];
        let mut labels = BTreeMap::<String, String>::new();
        for (name, given) in all.into_iter().flat_map(|(name, all)| all.iter().map(move |given| (name, given))) {
            let (place, value) = given.split_once('=').filter(|_| given.starts_with('@')).unwrap_or(("", given));
            let label = labels.entry(format!("{SETTING_PREFIX}{name}{place}")).or_default();
            match list_separator(name).filter(|_| !label.is_empty()) {
                Some(separator) => label.extend([separator, value]),
                None => value.clone_into(label),
            }
        }
        labels
    }
}

/// Returns what joins the values of a repeated flag, or `None` if the last value wins.
fn list_separator(name: &str) -> Option<&'static str> {
    match name {
        names::ALLOW | names::FORWARD_AUTH_HEADERS => Some(","),
        // A header's value may have commas.
        names::REQUEST_HEADERS | names::RESPONSE_HEADERS => Some("\n"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_setting_is_a_flag_and_a_key_of_x_skep() {
        use clap::{Args, Command, FromArgMatches};
        for name in names::SETTINGS {
            let command = RouteSettingFlags::augment_args(Command::new("create"));
            let matches = command.try_get_matches_from(["create", &format!("--https-{name}=x")]).unwrap();
            let labels = RouteSettingFlags::from_arg_matches(&matches).unwrap().to_labels();
            assert_eq!(labels, BTreeMap::from([(format!("skep.https-{name}"), "x".to_owned())]));
            assert!(skep_compose::X_SKEP_KEYS.contains(&format!("https-{name}").as_str()), "{name}");
        }
    }

    #[test]
    fn a_place_goes_into_the_key_and_repeated_flags_make_a_list() {
        let texts = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect();
        let flags = RouteSettingFlags {
            https_allow: texts(&["10.0.0.1", "@a.test/x=10.0.0.2", "10.0.0.3", "@b.test="]),
            https_request_headers: texts(&["A: b=c", "D:"]),
            https_timeout: texts(&["1s", "2s"]),
            ..RouteSettingFlags::default()
        };
        let expected = [
            ("skep.https-allow", "10.0.0.1,10.0.0.3"),
            ("skep.https-allow@a.test/x", "10.0.0.2"),
            ("skep.https-allow@b.test", ""),
            ("skep.https-request-headers", "A: b=c\nD:"),
            ("skep.https-timeout", "2s"),
        ];
        assert_eq!(flags.to_labels(), expected.map(|(key, value)| (key.to_owned(), value.to_owned())).into());
    }
}
