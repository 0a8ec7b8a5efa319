//! The names of bridges in the kernel. skep uses Docker's names unless Docker is on the same host.

use super::GATEWAY_NETWORK;

pub const DEFAULT_BRIDGE: &str = "docker0";
pub const DEFAULT_BRIDGE_BESIDE_DOCKER: &str = "skep-bridge";
pub const GATEWAY_BRIDGE_BESIDE_DOCKER: &str = "skep-gwbridge";
/// Number of network ID digits in a bridge's name.
pub const BRIDGE_ID_LENGTH: usize = 12;

/// Whether skep or Docker gives such a name to an interface of its own, whose addresses other hosts cannot reach.
pub fn is_engine_interface_name(link: &str) -> bool {
    // The id of a swarm's network is not hexadecimal.
    let has_network_id = link.strip_prefix("br-").is_some_and(|id| id.len() == BRIDGE_ID_LENGTH);
    has_network_id || link.starts_with("skep-") || is_docker_bridge_name(link)
}

/// Whether Docker gives such a name to the bridges of its networks.
pub fn is_docker_bridge_name(link: &str) -> bool {
    match link.strip_prefix("br-") {
        Some(id) => id.len() == BRIDGE_ID_LENGTH && id.bytes().all(|byte| byte.is_ascii_hexdigit()),
        None => [DEFAULT_BRIDGE, GATEWAY_NETWORK].contains(&link),
    }
}
