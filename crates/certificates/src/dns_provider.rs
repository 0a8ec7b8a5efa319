//! Parses the secret that describes a DNS provider. It has the form of an env file, with the variables that lego and
//! Traefik use. No error quotes the secret, and the types have no `Debug`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use skep_model::secret::SecretSpec;
use skep_model::{Error, Result};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use url::Url;

pub const DNS_PORT: u16 = 53;
const CLOUDFLARE_URL: &str = "https://api.cloudflare.com/client/v4";
const PROPAGATION_TIMEOUT_DEFAULT_S: u64 = 120;
pub const PROPAGATION_TIMEOUT_MAX: Duration = Duration::from_secs(600);
const VARIABLES: [&str; 12] = [
    "RFC2136_NAMESERVER",
    "RFC2136_TSIG_KEY",
    "RFC2136_TSIG_SECRET",
    "RFC2136_TSIG_ALGORITHM",
    "CF_DNS_API_TOKEN",
    "CF_ZONE_API_TOKEN",
    "CF_BASE_URL",
    "HTTPREQ_ENDPOINT",
    "HTTPREQ_USERNAME",
    "HTTPREQ_PASSWORD",
    "DNS_RESOLVERS",
    "DNS_PROPAGATION_TIMEOUT",
];

pub struct DnsProvider {
    /// The full name of the secret.
    pub secret_name: String,
    pub api: ProviderApi,
    /// The resolvers that find CNAMEs, zones and name servers. Empty means those of the host.
    pub resolvers: Vec<SocketAddr>,
    pub propagation_timeout: Duration,
}

pub enum ProviderApi {
    Rfc2136(Rfc2136),
    Cloudflare(Cloudflare),
    Hook(Hook),
}

pub struct Rfc2136 {
    /// `HOST:PORT`.
    pub server: String,
    pub key_name: String,
    pub key: Vec<u8>,
    pub algorithm: TsigHash,
}

#[derive(Clone, Copy)]
pub enum TsigHash {
    Sha256,
    Sha384,
    Sha512,
}

pub struct Cloudflare {
    /// Without a final slash.
    pub url: String,
    pub dns_token: String,
    pub zone_token: String,
}

pub struct Hook {
    /// Without a final slash.
    pub url: String,
    /// The user name and password for basic authentication.
    pub login: Option<(String, String)>,
}

type Variables<'a> = BTreeMap<&'static str, &'a str>;

impl DnsProvider {
    /// # Errors
    /// The secret is malformed.
    pub fn from_secret(secret: &SecretSpec) -> Result<Self> {
        let parse = || -> Result<Self, String> {
            let variables = parse_variables(std::str::from_utf8(&secret.data).map_err(|_| "write it in UTF-8")?)?;
            Ok(Self {
                secret_name: secret.name.clone(),
                api: parse_api(&variables)?,
                resolvers: parse_resolvers(&variables)?,
                propagation_timeout: parse_propagation_timeout(&variables)?,
            })
        };
        parse().map_err(|why| Error::invalid(format!("secret {} describes no DNS provider: {why}", secret.name)))
    }
}

/// Removes the quotes around a value, and a comment after it.
fn unquote(value: &str) -> &str {
    let quoted = ['"', '\''].into_iter().find_map(|quote| value.strip_prefix(quote)?.rsplit_once(quote));
    let comment = value.find(" #").or_else(|| value.find("\t#"));
    quoted.map_or_else(|| value[..comment.unwrap_or(value.len())].trim_end(), |(inside, _)| inside)
}

fn parse_variables(text: &str) -> Result<Variables<'_>, String> {
    let mut variables = Variables::new();
    for (line, number) in text.trim_start_matches('\u{feff}').lines().map(str::trim).zip(1..) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let pair = line.trim_start_matches("export ").split_once('=');
        let (name, value) = pair.ok_or_else(|| format!("line {number} is not NAME=VALUE"))?;
        let name = name.trim().replace("CLOUDFLARE_", "CF_");
        let name = VARIABLES.into_iter().find(|known| *known == name);
        let name = name.ok_or_else(|| format!("line {number} sets none of {}", VARIABLES.join(", ")))?;
        let value = unquote(value.trim());
        if value.is_empty() || value.contains(char::is_control) {
            return Err(format!("{name} is empty or has a control character"));
        }
        if variables.insert(name, value).is_some() {
            return Err(format!("{name} is set twice"));
        }
    }
    Ok(variables)
}

fn parse_api(variables: &Variables<'_>) -> Result<ProviderApi, String> {
    let uses = |prefix: &str| variables.keys().any(|name| name.starts_with(prefix));
    let required = |name: &str| variables.get(name).copied().ok_or_else(|| format!("{name} is missing"));
    match (uses("RFC2136_"), uses("CF_"), uses("HTTPREQ_")) {
        (true, false, false) => Ok(ProviderApi::Rfc2136(Rfc2136 {
            server: parse_server(required("RFC2136_NAMESERVER")?).ok_or("RFC2136_NAMESERVER is not HOST[:PORT]")?,
            key_name: required("RFC2136_TSIG_KEY")?.to_owned(),
            key: STANDARD.decode(required("RFC2136_TSIG_SECRET")?).map_err(|_| "RFC2136_TSIG_SECRET is not Base64")?,
            algorithm: match variables.get("RFC2136_TSIG_ALGORITHM").map(|name| name.trim_end_matches('.')) {
                None | Some("hmac-sha256") => TsigHash::Sha256,
                Some("hmac-sha384") => TsigHash::Sha384,
                Some("hmac-sha512") => TsigHash::Sha512,
                Some(_) => return Err("RFC2136_TSIG_ALGORITHM is not hmac-sha256, hmac-sha384 or hmac-sha512".into()),
            },
        })),
        (false, true, false) => {
            let dns_token = required("CF_DNS_API_TOKEN")?;
            Ok(ProviderApi::Cloudflare(Cloudflare {
                url: parse_url("CF_BASE_URL", variables.get("CF_BASE_URL").unwrap_or(&CLOUDFLARE_URL))?,
                dns_token: dns_token.to_owned(),
                zone_token: (*variables.get("CF_ZONE_API_TOKEN").unwrap_or(&dns_token)).to_owned(),
            }))
        }
        (false, false, true) => {
            let login = match uses("HTTPREQ_USERNAME") || uses("HTTPREQ_PASSWORD") {
                true => Some((required("HTTPREQ_USERNAME")?.to_owned(), required("HTTPREQ_PASSWORD")?.to_owned())),
                false => None,
            };
            Ok(ProviderApi::Hook(Hook { url: parse_url("HTTPREQ_ENDPOINT", required("HTTPREQ_ENDPOINT")?)?, login }))
        }
        _ => Err("set exactly one of RFC2136_NAMESERVER, CF_DNS_API_TOKEN and HTTPREQ_ENDPOINT".into()),
    }
}

fn parse_server(text: &str) -> Option<String> {
    if let Some(address) = parse_address(text) {
        return Some(address.to_string());
    }
    let (host, port) = match text.split_once(':') {
        Some((host, port)) => (host, port.parse().ok()?),
        None => (text, DNS_PORT),
    };
    let is_name = !host.is_empty() && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte));
    is_name.then(|| format!("{host}:{port}"))
}

fn parse_address(text: &str) -> Option<SocketAddr> {
    text.parse().ok().or_else(|| text.parse::<IpAddr>().ok().map(|address| (address, DNS_PORT).into()))
}

fn parse_url(name: &str, text: &str) -> Result<String, String> {
    let is_usable =
        |url: &Url| matches!(url.scheme(), "http" | "https") && url.query().is_none() && url.fragment().is_none();
    let url = Url::parse(text).ok().filter(is_usable);
    let url = url.ok_or_else(|| format!("{name} is not an http:// or https:// URL without a query"))?;
    Ok(url.as_str().trim_end_matches('/').to_owned())
}

fn parse_resolvers(variables: &Variables<'_>) -> Result<Vec<SocketAddr>, String> {
    let listed = variables.get("DNS_RESOLVERS").into_iter().flat_map(|text| text.split(','));
    let resolvers: Option<_> = listed.map(|text| parse_address(text.trim())).collect();
    resolvers.ok_or_else(|| "DNS_RESOLVERS is not a list of IP addresses with optional ports".into())
}

fn parse_propagation_timeout(variables: &Variables<'_>) -> Result<Duration, String> {
    let max_s = PROPAGATION_TIMEOUT_MAX.as_secs();
    let seconds =
        variables.get("DNS_PROPAGATION_TIMEOUT").map_or(Ok(PROPAGATION_TIMEOUT_DEFAULT_S), |text| text.parse());
    let timeout = seconds.ok().filter(|seconds| (1..=max_s).contains(seconds)).map(Duration::from_secs);
    timeout.ok_or_else(|| format!("DNS_PROPAGATION_TIMEOUT is not a number of seconds from 1 to {max_s}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<DnsProvider> {
        DnsProvider::from_secret(&SecretSpec { name: "dns".into(), data: text.into(), ..SecretSpec::default() })
    }

    #[test]
    fn an_env_file_for_lego_is_read() {
        let text = "# zone\r\nexport RFC2136_NAMESERVER='::1'\r\nRFC2136_TSIG_KEY=k\nRFC2136_TSIG_SECRET=YQ==\n\
                    RFC2136_TSIG_ALGORITHM=hmac-sha512.\nDNS_RESOLVERS=127.0.0.1, 127.0.0.2:54";
        let provider = parse(text).unwrap();
        assert_eq!(provider.resolvers, ["127.0.0.1:53", "127.0.0.2:54"].map(|text| text.parse().unwrap()));
        assert!(matches!(provider.api, ProviderApi::Rfc2136(api) if api.server == "[::1]:53" && api.key == b"a"));
        let api = parse("CLOUDFLARE_DNS_API_TOKEN=t  # until May").unwrap().api;
        assert!(matches!(api, ProviderApi::Cloudflare(api) if api.zone_token == "t" && api.url == CLOUDFLARE_URL));
    }

    #[test]
    fn a_malformed_secret_is_explained_but_not_quoted() {
        for (text, reason) in [
            ("hunter2", "line 1 is not NAME=VALUE"),
            ("\nhunter2=", "line 2 sets none of"),
            ("CF_DNS_API_TOKEN=hunter2\nHTTPREQ_ENDPOINT=http://a", "exactly one of"),
            ("CF_DNS_API_TOKEN=hunter2\nCF_DNS_API_TOKEN=b", "set twice"),
            ("HTTPREQ_ENDPOINT=hunter2", "not an http://"),
            ("HTTPREQ_ENDPOINT=http://a\nHTTPREQ_PASSWORD=hunter2", "HTTPREQ_USERNAME is missing"),
            ("RFC2136_NAMESERVER=a\nRFC2136_TSIG_KEY=k\nRFC2136_TSIG_SECRET=hunter2", "not Base64"),
            ("CF_DNS_API_TOKEN=t\nDNS_PROPAGATION_TIMEOUT=hunter2", "number of seconds"),
        ] {
            let message = parse(text).err().unwrap().message;
            assert!(message.contains(reason) && !message.contains("hunter2"), "{message}");
        }
    }

    proptest::proptest! {
        #[test]
        fn no_error_quotes_a_value(
            text in "((export )?(CF_DNS_API_TOKEN|RFC2136_(NAMESERVER|TSIG_KEY|TSIG_SECRET)|HTTPREQ_ENDPOINT|DNS_RESOLVERS|)\
                [= ]{0,2}['\"é:]{0,2}(hunter2)?['\":]?\r?\n){0,5}"
        ) {
            if let Err(error) = parse(&text) {
                proptest::prop_assert!(!error.message.contains("hunter2"), "{}", error.message);
            }
        }
    }
}
