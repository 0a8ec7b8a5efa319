//! Parses `/etc/resolv.conf` like the C library does. The input is bytes, so that a comment in a legacy encoding cannot
//! make the name servers unreadable.

use std::fmt;
use std::net::IpAddr;

/// The settings of resolv.conf(5).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ResolvConf {
    /// Name servers, in the order they are queried.
    pub servers: Vec<NameServer>,
    /// Search domains for short names.
    pub search: Vec<String>,
    /// Resolver options such as `ndots:2`.
    pub options: Vec<String>,
}

/// One `nameserver` line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NameServer {
    pub address: IpAddr,
    /// Interface name or index for a link-local address; otherwise empty.
    pub zone: String,
}

impl ResolvConf {
    /// Parses the file, ignoring the lines that the C library ignores.
    #[must_use]
    pub fn parse(file: &[u8]) -> Self {
        let mut found = Self::default();
        for line in file.split(|byte| *byte == b'\n') {
            let line = String::from_utf8_lossy(line);
            let mut words = line.split_ascii_whitespace();
            let key = words.next().unwrap_or_default();
            let mut words = words.map(str::to_owned).peekable();
            match key {
                // Anything after the address is ignored.
                "nameserver" => found.servers.extend(words.next().and_then(|word| NameServer::parse(&word))),
                // The last non-empty `domain` or `search` line wins.
                "domain" if words.peek().is_some() => found.search = words.take(1).collect(),
                "search" if words.peek().is_some() => found.search = words.collect(),
                "options" => found.options.extend(words),
                _ => {}
            }
        }
        found
    }
}

impl NameServer {
    fn parse(text: &str) -> Option<Self> {
        let (address, zone) = text.split_once('%').unwrap_or((text, ""));
        let address: IpAddr = address.parse().ok()?;
        (zone.is_empty() || address.is_ipv6()).then(|| Self { address, zone: zone.to_owned() })
    }

    /// Whether the address is link-local, and so reachable only through one interface of the host.
    #[must_use]
    pub fn is_link_local(&self) -> bool {
        match self.address {
            IpAddr::V4(address) => address.is_link_local(),
            IpAddr::V6(address) => address.is_unicast_link_local(),
        }
    }
}

impl fmt::Display for NameServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.zone.as_str() {
            "" => write!(f, "{}", self.address),
            zone => write!(f, "{}%{zone}", self.address),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn servers(file: &[u8]) -> Vec<String> {
        ResolvConf::parse(file).servers.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn an_address_ends_at_white_space() {
        let file = b"nameserver 10.1.2.3 # office\nnameserver\t::1\t;x\nnameserver 10.0.0.9\r\nnameserver\n\
                     nameserver 10.1.2.3#x\nnameservers 9.9.9.9\n# nameserver 8.8.8.8\nnameserver fe80::1%eth0\n\
                     nameserver 10.0.0.1%eth0\n";
        assert_eq!(servers(file), ["10.1.2.3", "::1", "10.0.0.9", "fe80::1%eth0"]);
    }

    #[test]
    fn a_comment_in_an_old_encoding_harms_nothing() {
        assert_eq!(
            servers(b"# B\xfcro\nnameserver 10.1.2.3\n# M\xfcller\nnameserver 10.1.2.4"),
            ["10.1.2.3", "10.1.2.4"]
        );
    }

    #[test]
    fn the_last_of_domain_and_search_counts_and_options_add_up() {
        let read = |file: &str| ResolvConf::parse(file.as_bytes());
        assert_eq!(read("domain corp.example\n").search, ["corp.example"]);
        assert_eq!(read("search a b\ndomain c d\n").search, ["c"]);
        assert_eq!(read("domain c\nsearch a b\nsearch\n").search, ["a", "b"]);
        assert_eq!(read("options ndots:2\noptions rotate edns0\n").options, ["ndots:2", "rotate", "edns0"]);
    }
}
