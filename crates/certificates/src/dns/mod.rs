//! The clients for DNS servers and providers.

pub(crate) mod http_providers;
pub(crate) mod resolver;
pub(crate) mod rfc2136;

use std::collections::BTreeSet;
use std::net::IpAddr;

/// What to do with a TXT record.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Change {
    Add,
    Remove,
}

/// Where a host name points.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct HostRecords {
    pub(crate) addresses: BTreeSet<IpAddr>,
    pub(crate) is_alias: bool,
    /// Whether the TXT record at [`owner_record_name`] names this swarm.
    pub(crate) is_owned: bool,
}

pub(crate) fn owner_record_name(host: &str) -> String {
    host.strip_prefix("*.").map_or_else(|| format!("_skep.{host}"), |domain| format!("_skep-wildcard.{domain}"))
}
