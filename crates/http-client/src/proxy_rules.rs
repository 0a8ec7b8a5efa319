//! Chooses a request's proxy as Docker does. The HTTP library's own rules know neither `*.DOMAIN` nor ports, and send
//! requests for the loopback address to the proxy.

use ipnet::IpNet;
use std::net::IpAddr;
use url::{Host, Url};

pub(crate) struct ProxyRules {
    http: Option<String>,
    https: Option<String>,
    /// The entries of `NO_PROXY`, in lower case.
    exceptions: Vec<String>,
}

impl ProxyRules {
    pub(crate) fn from_variables(variable: impl Fn(&str) -> Option<String>) -> Self {
        let read = |name: &str| {
            [variable(name), variable(&name.to_ascii_lowercase())].into_iter().flatten().find(|text| !text.is_empty())
        };
        let proxy = |name| {
            let address = read(name).or_else(|| read("ALL_PROXY"))?;
            Some(if address.contains("://") { address } else { format!("http://{address}") })
        };
        let exceptions = read("NO_PROXY").unwrap_or_default().to_ascii_lowercase();
        let exceptions = exceptions.split(',').map(str::trim).filter(|entry| !entry.is_empty()).map(str::to_owned);
        Self { http: proxy("HTTP_PROXY"), https: proxy("HTTPS_PROXY"), exceptions: exceptions.collect() }
    }

    pub(crate) fn proxy_for(&self, url: &Url) -> Option<String> {
        let proxy = if url.scheme() == "https" { &self.https } else { &self.http };
        let is_local = url.host_str() == Some("localhost") || ip_address(url).is_some_and(|ip| ip.is_loopback());
        proxy.clone().filter(|_| !is_local && !self.exceptions.iter().any(|entry| covers(entry, url)))
    }
}

fn covers(entry: &str, url: &Url) -> bool {
    if entry == "*" {
        return true;
    }
    let (host, port) = split_port(entry);
    if port.is_some() && port != url.port_or_known_default() {
        return false;
    }
    if let Some(address) = ip_address(url) {
        return host.parse() == Ok(address) || host.parse::<IpNet>().is_ok_and(|range| range.contains(&address));
    }
    let name = url.host_str().unwrap_or_default();
    match host.strip_prefix("*.").or_else(|| host.strip_prefix('.')) {
        Some(domain) => name.ends_with(&format!(".{domain}")),
        None => name == host || name.ends_with(&format!(".{host}")),
    }
}

fn split_port(entry: &str) -> (&str, Option<u16>) {
    let parts = entry.rsplit_once(':').filter(|(host, _)| host.ends_with(']') || !host.contains(':'));
    let (host, port) = parts.and_then(|(host, port)| Some((host, Some(port.parse().ok()?)))).unwrap_or((entry, None));
    (host.trim_matches(['[', ']']), port)
}

fn ip_address(url: &Url) -> Option<IpAddr> {
    match url.host()? {
        Host::Ipv4(address) => Some(address.into()),
        Host::Ipv6(address) => Some(address.into()),
        Host::Domain(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn proxy_for(variables: &[(&str, &str)], url: &str) -> Option<String> {
        let read = |wanted: &str| Some(variables.iter().find(|(name, _)| *name == wanted)?.1.to_owned());
        ProxyRules::from_variables(read).proxy_for(&url.parse().unwrap())
    }

    #[test]
    fn exceptions_are_read_as_docker_reads_them() {
        for (exceptions, direct, proxied) in [
            ("*.corp.test", "a.b.corp.test:5000", "corp.test"),
            (".corp.test", "a.corp.test", "corp.test"),
            ("other, Corp.Test", "corp.test", "mycorp.test"),
            ("corp.test", "a.corp.test", "corp.test.org"),
            ("corp.test:443", "corp.test", "corp.test:5000"),
            ("10.0.0.0/8", "10.1.2.3:5000", "11.1.2.3"),
            ("10.1.2.3:5000", "10.1.2.3:5000", "10.1.2.3"),
            ("fd00::1", "[fd00::1]:5000", "[fd00::2]"),
            ("[fd00::1]:443", "[fd00::1]", "[fd00::1]:5000"),
            ("fd00::/8", "[fd00::1]", "[2001:db8::1]"),
            ("", "127.0.0.2:80", "corp.test"),
            (",", "localhost", "corp.test"),
        ] {
            let variables = [("HTTPS_PROXY", "http://proxy"), ("no_proxy", exceptions)];
            let is_direct = |host| proxy_for(&variables, &format!("https://{host}")).is_none();
            assert!(is_direct(direct) && !is_direct(proxied), "{exceptions}");
        }
        assert_eq!(proxy_for(&[("HTTP_PROXY", "proxy"), ("NO_PROXY", "*")], "http://10.1.2.3"), None);
    }

    #[test]
    fn each_scheme_has_its_own_proxy() {
        let variables = [("HTTP_PROXY", ""), ("http_proxy", "plain:3128"), ("all_proxy", "https://any")];
        assert_eq!(proxy_for(&variables, "http://a.test").unwrap(), "http://plain:3128");
        assert_eq!(proxy_for(&variables, "https://a.test").unwrap(), "https://any");
        assert_eq!(proxy_for(&variables[..2], "https://a.test"), None);
    }
}
