//! Checks a name before its certificate is ordered. A name behind a CDN or NAT has other addresses than the nodes, and
//! the leader may be unable to reach it, so failing to confirm a name never blocks it.

use super::decision::NameCheck;
use super::responders;
use crate::dns::resolver::Resolver;
use crate::dns_provider::DnsProvider;
use crate::hosts::Challenge;
use crate::orders::context::OrderContext;
use skep_model::certificate_orders::schedule::Conditions;
use skep_model::https_routing::{ACCOUNT_SECRET, HTTP_PORT, THUMBPRINT_LABEL};
use std::net::IpAddr;
use std::time::Duration;
use tokio::time::timeout;

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The domains of the ACME directories of CAs that issue only for public names.
const PUBLIC_CAS: [&str; 6] = ["letsencrypt.org", "zerossl.com", "pki.goog", "ssl.com", "buypass.com", "actalis.com"];
/// Domains that are reserved, or in common private use and not in the public root zone.
const PRIVATE_DOMAINS: [&str; 13] = [
    "corp",
    "example",
    "home",
    "home.arpa",
    "internal",
    "intranet",
    "invalid",
    "lan",
    "local",
    "localdomain",
    "localhost",
    "private",
    "test",
];

pub(super) async fn check_name(context: &OrderContext, host: &str, challenge: &Challenge) -> NameCheck {
    if is_private_name(host) && is_public_ca(&context.acme.directory) {
        return NameCheck::Impossible(
            "a public CA issues no certificate for a private name: give your own with --https-secret, or set \
             acme-directory to a private CA"
                .to_owned(),
        );
    }
    if let Challenge::Dns(name) = challenge {
        let Some(secret) = context.control.unredacted_secret(name, None) else {
            return NameCheck::Impossible(format!("secret not found: {name}"));
        };
        let challenge = format!("{} {}", challenge.name(), secret.meta.version);
        return match DnsProvider::from_secret(&secret.spec) {
            Ok(_) => NameCheck::Passed(Conditions { challenge, is_reachable: true, ..Conditions::default() }),
            Err(error) => NameCheck::Impossible(error.message),
        };
    }
    if host.starts_with('*') {
        return NameCheck::Impossible("a wildcard needs the DNS challenge: name a provider with --https-dns".into());
    }
    let conditions =
        |is_reachable| Conditions { challenge: challenge.name().to_owned(), is_reachable, ..Conditions::default() };
    // The system's lookup also reads /etc/hosts, but its error does not tell a missing name from a failing resolver.
    match timeout(LOOKUP_TIMEOUT, tokio::net::lookup_host((host, HTTP_PORT))).await {
        Ok(Ok(found)) => {
            let addresses: Vec<IpAddr> = found.map(|address| address.ip()).collect();
            NameCheck::Passed(conditions(leads_to_swarm(context, host, &addresses).await))
        }
        Ok(Err(_)) if is_missing_from_dns(host).await => NameCheck::NotInDns(conditions(false)),
        Ok(Err(_)) | Err(_) => NameCheck::Passed(conditions(false)),
    }
}

fn is_private_name(host: &str) -> bool {
    !host.trim_start_matches("*.").contains('.') || PRIVATE_DOMAINS.iter().any(|domain| is_within(host, domain))
}

fn is_public_ca(directory: &str) -> bool {
    let is_public = |host: &str| PUBLIC_CAS.iter().any(|domain| is_within(host, domain));
    url::Url::parse(directory).is_ok_and(|url| url.host_str().is_some_and(is_public))
}

fn is_within(host: &str, domain: &str) -> bool {
    host.strip_suffix(domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

async fn leads_to_swarm(context: &OrderContext, host: &str, addresses: &[IpAddr]) -> bool {
    if responders::ingress_addresses(context).iter().any(|address| addresses.contains(address)) {
        return true;
    }
    let account = context.control.unredacted_secret(ACCOUNT_SECRET, None);
    let thumbprint = account.as_ref().and_then(|account| account.spec.labels.get(THUMBPRINT_LABEL));
    let (Some(thumbprint), Some(address)) = (thumbprint, addresses.first()) else { return false };
    timeout(PROBE_TIMEOUT, responders::answers_http_challenge(*address, host, thumbprint)).await.unwrap_or(false)
}

async fn is_missing_from_dns(host: &str) -> bool {
    let addresses = async { Resolver::of_system().await?.addresses(host).await };
    matches!(timeout(LOOKUP_TIMEOUT, addresses).await, Ok(Ok(addresses)) if addresses.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn private_names_and_public_cas_are_known_by_whole_labels() {
        assert!(["app.internal", "*.a.home.arpa", "nas", "*.lan"].into_iter().all(is_private_name));
        assert!(!["example.com", "a.contest", "test.example.org"].into_iter().any(is_private_name));
        assert!(is_public_ca("https://acme-staging-v02.api.letsencrypt.org/directory"));
        assert!(!is_public_ca("https://ca.myssl.com/letsencrypt.org"));
    }
}
