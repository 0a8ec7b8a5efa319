//! Resolves a registry's address and TLS policy.

use skep_model::image::ImageReference;
use std::net::IpAddr;
use std::path::PathBuf;

const DOCKER_HUB: &str = "docker.io";
const DOCKER_HUB_HOST: &str = "registry-1.docker.io";

/// The settings for all registries.
#[derive(Debug, Clone, Default)]
pub struct RegistrySettings {
    /// Insecure registries, as `host[:port]` or CIDR.
    pub insecure: Vec<String>,
    /// URLs of mirrors to try before docker.io.
    pub mirrors: Vec<String>,
    /// The directory with one subdirectory of certificates per registry.
    pub certificates: PathBuf,
    pub transfers: TransferLimits,
}

/// Concurrency and retry limits for pulls and pushes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TransferLimits {
    /// Maximum number of concurrent layer downloads per image.
    pub downloads_max: usize,
    pub uploads_max: usize,
    /// Maximum number of consecutive attempts to transfer a layer. An attempt that makes progress restarts the count.
    pub attempts_max: u32,
}

impl Default for TransferLimits {
    fn default() -> Self {
        Self { downloads_max: 3, uploads_max: 3, attempts_max: 5 }
    }
}

/// The TLS policy for connecting to a registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RegistryTlsPolicy {
    /// TLS with certificate verification.
    Known,
    /// TLS with any certificate, falling back to plain HTTP. Used for insecure and loopback registries.
    Any,
    /// Plain HTTP, as given in the registry's URL.
    Plain,
}

/// A registry's address and connection settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegistryEndpoint {
    /// `host[:port]`, followed by a mirror's path if it has one.
    pub place: String,
    pub trust: RegistryTlsPolicy,
    /// The directory of certificates for this registry.
    pub certificates: PathBuf,
    pub transfers: TransferLimits,
}

impl RegistrySettings {
    /// Returns the endpoint of the registry that a reference names.
    pub async fn endpoint_for_image(&self, reference: &ImageReference) -> RegistryEndpoint {
        if reference.registry == DOCKER_HUB {
            return self.build_endpoint(DOCKER_HUB_HOST, RegistryTlsPolicy::Known);
        }
        let addresses = resolve_addresses(&reference.registry).await;
        self.endpoint_for_resolved_ips(reference, &addresses)
    }

    /// Returns the endpoint of the registry in `reference`, using the TLS policy `trust` whether or not the registry is
    /// configured as insecure.
    pub fn endpoint_with_tls_policy(&self, reference: &ImageReference, trust: RegistryTlsPolicy) -> RegistryEndpoint {
        let host = if reference.registry == DOCKER_HUB { DOCKER_HUB_HOST } else { &reference.registry };
        self.build_endpoint(host, trust)
    }

    fn endpoint_for_resolved_ips(&self, reference: &ImageReference, addresses: &[IpAddr]) -> RegistryEndpoint {
        let registry = &reference.registry;
        let is_insecure = is_loopback(registry)
            || addresses.iter().any(IpAddr::is_loopback)
            || self.insecure.iter().any(|entry| matches_insecure_entry(entry, registry, addresses));
        self.build_endpoint(registry, if is_insecure { RegistryTlsPolicy::Any } else { RegistryTlsPolicy::Known })
    }

    fn build_endpoint(&self, place: &str, trust: RegistryTlsPolicy) -> RegistryEndpoint {
        let host = place.split('/').next().unwrap_or_default();
        let certificates = self.certificates.join(host);
        RegistryEndpoint { place: place.to_owned(), trust, certificates, transfers: self.transfers }
    }

    /// Returns the mirrors to try before the registry itself.
    pub fn mirror_endpoints(&self, reference: &ImageReference) -> Vec<RegistryEndpoint> {
        if reference.registry != DOCKER_HUB {
            return Vec::new();
        }
        let mirrors = self.mirrors.iter().map(|mirror| mirror.trim_end_matches('/'));
        let endpoint = |mirror: &str| {
            let (scheme, place) = mirror.split_once("://").unwrap_or(("https", mirror));
            let host = place.split('/').next().unwrap_or_default();
            let is_insecure = self.insecure.iter().any(|entry| matches_insecure_entry(entry, host, &[]));
            let trust = match (scheme, is_insecure) {
                ("http", _) => RegistryTlsPolicy::Plain,
                (_, true) => RegistryTlsPolicy::Any,
                (_, false) => RegistryTlsPolicy::Known,
            };
            self.build_endpoint(place, trust)
        };
        mirrors.map(endpoint).collect()
    }
}

/// Resolves a registry's host name to IP addresses, to compare them with the CIDR ranges of insecure registries. A
/// failed lookup is ignored here, because connecting to the registry reports it later.
async fn resolve_addresses(registry: &str) -> Vec<IpAddr> {
    let host = host_without_port(registry);
    if let Ok(address) = host.parse() {
        return vec![address];
    }
    tokio::net::lookup_host((host, 0)).await.map(|found| found.map(|found| found.ip()).collect()).unwrap_or_default()
}

/// Returns the host of `host[:port]`.
fn host_without_port(registry: &str) -> &str {
    match registry.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|b| b.is_ascii_digit()) => host.trim_matches(['[', ']']),
        _ => registry.trim_matches(['[', ']']),
    }
}

fn is_loopback(registry: &str) -> bool {
    let host = host_without_port(registry);
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

/// Whether an entry of the insecure list matches this registry.
fn matches_insecure_entry(entry: &str, registry: &str, addresses: &[IpAddr]) -> bool {
    let by_name = entry == registry || (!entry.contains(':') && entry == host_without_port(registry));
    let network = entry.parse::<ipnet::IpNet>().ok();
    by_name || network.is_some_and(|network| addresses.iter().any(|address| network.contains(address)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(reference: &str, addresses: &[&str], expect: &str) {
        let registries = RegistrySettings {
            insecure: vec!["10.0.0.0/8".into(), "cache.lan:5000".into(), "plain.lan".into()],
            mirrors: vec!["http://127.0.0.1:1/".into(), "https://cache.lan:5000/hub".into()],
            certificates: "/c".into(),
            transfers: TransferLimits::default(),
        };
        let reference = ImageReference::parse(reference).unwrap();
        let addresses: Vec<IpAddr> = addresses.iter().map(|address| address.parse().unwrap()).collect();
        let mut endpoints = registries.mirror_endpoints(&reference);
        endpoints.push(registries.endpoint_for_resolved_ips(&reference, &addresses));
        let shown: Vec<String> =
            endpoints.iter().map(|endpoint| format!("{:?} {}", endpoint.trust, endpoint.place)).collect();
        assert_eq!(shown.join(", "), expect, "{reference:?}");
        assert!(endpoints.iter().all(|endpoint| endpoint.certificates.starts_with("/c")));
    }

    #[test]
    fn an_explicit_policy_also_applies_to_loopback() {
        let origin = |name, trust| {
            RegistrySettings::default().endpoint_with_tls_policy(&ImageReference::parse(name).unwrap(), trust)
        };
        let local = origin("127.0.0.1:5000/a", RegistryTlsPolicy::Known);
        assert_eq!((local.place.as_str(), local.trust), ("127.0.0.1:5000", RegistryTlsPolicy::Known));
        let hub = origin("busybox", RegistryTlsPolicy::Any);
        assert_eq!((hub.place.as_str(), hub.trust), (DOCKER_HUB_HOST, RegistryTlsPolicy::Any));
    }

    #[test]
    fn loopback_and_listed_registries_may_show_any_certificate_or_none() {
        check("busybox", &[], "Plain 127.0.0.1:1, Any cache.lan:5000/hub, Known docker.io");
        check("127.0.0.1:5000/a", &["127.0.0.1"], "Any 127.0.0.1:5000");
        check("127.9.9.9:80/a", &["127.9.9.9"], "Any 127.9.9.9:80");
        check("localhost/a", &[], "Any localhost");
        check("here.lan/a", &["127.0.1.1"], "Any here.lan");
        check("10.1.2.3:5000/a", &["10.1.2.3"], "Any 10.1.2.3:5000");
        check("11.1.2.3:5000/a", &["11.1.2.3"], "Known 11.1.2.3:5000");
        check("named.lan:5000/a", &["fd00::1", "10.1.2.3"], "Any named.lan:5000");
        check("cache.lan:5000/a", &[], "Any cache.lan:5000");
        check("cache.lan:5001/a", &[], "Known cache.lan:5001");
        check("plain.lan:9/a", &[], "Any plain.lan:9");
        check("quay.io/a/b", &["1.2.3.4"], "Known quay.io");
        check("localhost.evil.com/a", &["1.2.3.4"], "Known localhost.evil.com");
    }
}
