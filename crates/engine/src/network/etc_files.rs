//! Generates a container's `hosts` and `resolv.conf` files.

use skep_model::container::HostConfig;
use skep_model::resolv_conf::{NameServer, ResolvConf};
use std::net::IpAddr;

/// The address of the embedded DNS resolver inside a container's namespace.
const EMBEDDED_RESOLVER: &str = "127.0.0.11";
/// Fallback DNS servers for when a container can reach none of the host's.
const PUBLIC_RESOLVERS: [&str; 2] = ["8.8.8.8", "8.8.4.4"];

/// Generates `/etc/hosts`: the fixed entries, the extra hosts, then the container's own addresses and hostname.
pub(crate) fn render_etc_hosts(extra: &[(String, String)], own: &[IpAddr], hostname: &str, domainname: &str) -> String {
    let mut text = String::from(
        "127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\nfe00::\tip6-localnet\n\
         ff00::\tip6-mcastprefix\nff02::1\tip6-allnodes\nff02::2\tip6-allrouters\n",
    );
    for (name, address) in extra {
        text.push_str(&format!("{address}\t{name}\n"));
    }
    text + &own_hosts_lines(own, hostname, domainname)
}

pub(crate) fn own_hosts_lines(own: &[IpAddr], hostname: &str, domainname: &str) -> String {
    let whole = if domainname.is_empty() { hostname.to_owned() } else { format!("{hostname}.{domainname}") };
    let short = hostname.split('.').next().unwrap_or(hostname);
    let names = if short == whole { whole } else { format!("{whole} {short}") };
    own.iter().map(|address| format!("{address}\t{names}\n")).collect()
}

/// Returns the `--add-host` entries as (name, address), expanding `host-gateway` to each of `gateways`.
pub(crate) fn extra_hosts(host: &HostConfig, gateways: &[IpAddr]) -> Vec<(String, String)> {
    let parse = |entry: &String| {
        let (name, address) = entry.split_once([':', '=']).unwrap_or_default();
        let addresses = match address {
            "host-gateway" => gateways.iter().map(IpAddr::to_string).collect(),
            "" => Vec::new(),
            address => vec![address.trim_matches(['[', ']']).to_owned()],
        };
        addresses.into_iter().map(|address| (name.to_owned(), address)).collect::<Vec<_>>()
    };
    host.extra_hosts.iter().flat_map(parse).collect()
}

/// DNS settings from the user or the daemon's configuration.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct DnsSettings {
    pub(crate) servers: Vec<IpAddr>,
    pub(crate) search: Vec<String>,
    pub(crate) options: Vec<String>,
}

/// The network namespace from which a container queries the host's DNS servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DnsForwardingNamespace {
    /// The host's network namespace.
    Host,
    /// The container's own network namespace, with or without IPv6.
    Own { ipv6: bool },
}

/// Generates `resolv.conf` for a container that uses the embedded resolver.
pub(crate) fn resolv_conf_for_embedded_dns(host_file: &ResolvConf, settings: &DnsSettings) -> String {
    let mut options = settings.options.clone();
    if !options.iter().any(|option| option.starts_with("ndots:")) {
        options.push("ndots:0".into());
    }
    render_resolv_conf(&[EMBEDDED_RESOLVER.to_owned()], &search_domains(host_file, settings), &options)
}

/// Generates `resolv.conf` for a container that queries the host's DNS servers directly.
pub(crate) fn resolv_conf_for_host_dns(
    host_file: &ResolvConf,
    settings: &DnsSettings,
    from: DnsForwardingNamespace,
) -> String {
    let mut servers: Vec<String> = settings.servers.iter().map(IpAddr::to_string).collect();
    if falls_back_to_public_dns(host_file, settings, from) {
        servers = PUBLIC_RESOLVERS.iter().map(|&server| server.to_owned()).collect();
    } else if servers.is_empty() {
        servers = host_file
            .servers
            .iter()
            .filter(|server| is_nameserver_reachable(server, from))
            .map(ToString::to_string)
            .collect();
    }
    let options = if settings.options.is_empty() { &host_file.options } else { &settings.options };
    render_resolv_conf(&servers, &search_domains(host_file, settings), options)
}

/// Whether a container falls back to public DNS servers because it cannot reach any of the host's DNS servers. All its
/// queries, including those for internal names, then go to the public servers.
pub(crate) fn falls_back_to_public_dns(
    host_file: &ResolvConf,
    settings: &DnsSettings,
    from: DnsForwardingNamespace,
) -> bool {
    // On the host's network, a file without servers works the same as it does for the host.
    from != DnsForwardingNamespace::Host
        && settings.servers.is_empty()
        && !host_file.servers.iter().any(|server| is_nameserver_reachable(server, from))
}

fn is_nameserver_reachable(server: &NameServer, from: DnsForwardingNamespace) -> bool {
    match from {
        DnsForwardingNamespace::Host => true,
        DnsForwardingNamespace::Own { ipv6 } => {
            !server.address.is_loopback() && !server.is_link_local() && (ipv6 || server.address.is_ipv4())
        }
    }
}

fn search_domains(host_file: &ResolvConf, settings: &DnsSettings) -> Vec<String> {
    match settings.search.as_slice() {
        [] => host_file.search.clone(),
        // A lone dot stands for "no search list".
        [only] if only == "." => Vec::new(),
        own => own.to_vec(),
    }
}

fn render_resolv_conf(servers: &[String], search: &[String], options: &[String]) -> String {
    let mut text = String::new();
    for server in servers {
        text.push_str(&format!("nameserver {server}\n"));
    }
    for (key, list) in [("search", search), ("options", options)] {
        if !list.is_empty() {
            text.push_str(&format!("{key} {}\n", list.join(" ")));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOST: &str = "# x\nnameserver 127.0.0.53\nnameserver 10.0.0.2\nsearch corp.example\noptions edns0\n";
    const OWN: DnsForwardingNamespace = DnsForwardingNamespace::Own { ipv6: false };

    fn of_host(file: &str, settings: &DnsSettings, from: DnsForwardingNamespace) -> String {
        resolv_conf_for_host_dns(&ResolvConf::parse(file.as_bytes()), settings, from)
    }

    #[test]
    fn user_networks_ask_us() {
        let text = resolv_conf_for_embedded_dns(&ResolvConf::parse(HOST.as_bytes()), &DnsSettings::default());
        assert_eq!(text, "nameserver 127.0.0.11\nsearch corp.example\noptions ndots:0\n");
    }

    #[test]
    fn the_default_bridge_asks_the_hosts_servers_it_can_reach() {
        let nothing = DnsSettings::default();
        assert_eq!(of_host(HOST, &nothing, OWN), "nameserver 10.0.0.2\nsearch corp.example\noptions edns0\n");
        let public = "nameserver 8.8.8.8\nnameserver 8.8.4.4\n";
        for out_of_reach in ["127.0.0.1", "::1", "fe80::1%eth0", "2001:db8::53"] {
            assert_eq!(of_host(&format!("nameserver {out_of_reach}\n"), &nothing, OWN), public, "{out_of_reach}");
        }
        let dual = DnsForwardingNamespace::Own { ipv6: true };
        assert_eq!(of_host("nameserver 2001:db8::53\n", &nothing, dual), "nameserver 2001:db8::53\n");
        let settings =
            DnsSettings { servers: vec!["1.1.1.1".parse().unwrap()], search: vec![".".into()], options: vec![] };
        assert_eq!(of_host(HOST, &settings, OWN), "nameserver 1.1.1.1\noptions edns0\n");
    }

    #[test]
    fn the_hosts_network_has_the_hosts_servers() {
        let nothing = DnsSettings::default();
        assert!(of_host(HOST, &nothing, DnsForwardingNamespace::Host).starts_with("nameserver 127.0.0.53\n"));
        assert_eq!(
            of_host("nameserver fe80::1%eth0\n", &nothing, DnsForwardingNamespace::Host),
            "nameserver fe80::1%eth0\n"
        );
        assert_eq!(of_host("", &nothing, DnsForwardingNamespace::Host), "");
    }

    #[test]
    fn hosts_has_own_addresses_last() {
        let host =
            HostConfig { extra_hosts: vec!["db:10.1.1.1".into(), "up:host-gateway".into()], ..Default::default() };
        let extra = extra_hosts(&host, &["172.17.0.1".parse().unwrap()]);
        let text = render_etc_hosts(&extra, &["172.17.0.2".parse().unwrap()], "abc", "");
        assert!(text.ends_with("10.1.1.1\tdb\n172.17.0.1\tup\n172.17.0.2\tabc\n"));
    }

    #[test]
    fn the_host_gateway_has_a_line_for_each_family() {
        let host = HostConfig { extra_hosts: vec!["up:host-gateway".into()], ..Default::default() };
        let extra = extra_hosts(&host, &["172.17.0.1".parse().unwrap(), "fd00::1".parse().unwrap()]);
        assert!(render_etc_hosts(&extra, &[], "abc", "").contains("172.17.0.1\tup\nfd00::1\tup\n"));
    }
}
