//! Which host names follow the live nodes in DNS, and which addresses of a node are published.

use crate::https_routing::HttpsRoute;
use crate::node::Node;
use crate::node_link::is_public_address;
use crate::route_labels::{DNS, RECORDS, find_setting};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

/// The label of a node that lists its addresses for DNS, with commas between them.
pub const PUBLIC_ADDRESS_LABEL: &str = "skep.public-address";
/// The key of the failures on a service.
pub const TOPIC: &str = "DNS records";
pub const TTL_S: u32 = 30;
pub const KEEP: &str = "keep";
pub const TAKE_OVER: &str = "take-over";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordRequest {
    pub host: String,
    /// The secret of the DNS provider, as the label names it.
    pub provider: Option<String>,
    /// Whether records that this swarm has not made may be replaced.
    pub takes_over: bool,
}

/// Lists what a service's labels ask for, once per route.
pub fn requested_records(labels: &BTreeMap<String, String>) -> Vec<RecordRequest> {
    let request = |route: HttpsRoute| {
        let takes_over = find_setting(labels, &route, RECORDS)?.value == TAKE_OVER;
        let provider = find_setting(labels, &route, DNS).map(|label| label.value.to_owned());
        Some(RecordRequest { host: route.host, provider, takes_over })
    };
    HttpsRoute::from_labels(labels).into_iter().flatten().filter_map(request).collect()
}

/// Returns the addresses in the node's label, or else its first public one of each IP family.
///
/// # Errors
/// The label is malformed.
pub fn public_addresses(node: &Node) -> Result<Vec<IpAddr>, String> {
    if let Some(listed) = node.spec.labels.get(PUBLIC_ADDRESS_LABEL).filter(|listed| !listed.trim().is_empty()) {
        // The leader would reach its own proxy at these.
        let is_usable = |address: &IpAddr| !address.is_unspecified() && !address.is_loopback();
        let parsed: Option<_> =
            listed.split(',').map(|address| address.trim().parse().ok().filter(is_usable)).collect();
        let name = &node.description.hostname;
        return parsed.ok_or_else(|| {
            format!(
                "the label {PUBLIC_ADDRESS_LABEL} of node {name} must list its IP addresses, with commas between them"
            )
        });
    }
    let advertised = node.manager_status.as_ref().and_then(|status| status.address.parse::<SocketAddr>().ok());
    let known = [advertised.map(|it| it.ip()), node.data_path_address.parse().ok(), node.status.address.parse().ok()];
    let all = known.into_iter().flatten().chain(node.description.addresses.iter().copied());
    let mut public: Vec<_> = all.filter(|address| is_public_address(*address)).collect();
    public.sort_by_key(IpAddr::is_ipv6);
    public.dedup_by_key(|address| address.is_ipv6());
    Ok(public)
}
