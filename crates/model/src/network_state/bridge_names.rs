//! The names of bridges in the kernel. skep uses Docker's names unless Docker is on the same host.

use super::GATEWAY_NETWORK;

pub const DEFAULT_BRIDGE: &str = "docker0";
pub const DEFAULT_BRIDGE_BESIDE_DOCKER: &str = "skep-bridge";
pub const GATEWAY_BRIDGE_BESIDE_DOCKER: &str = "skep-gwbridge";
/// Number of network ID digits in a bridge's name.
pub const BRIDGE_ID_LENGTH: usize = 12;

/// Whether Docker gives such a name to the bridges of its networks.
pub fn is_docker_bridge_name(link: &str) -> bool {
    match link.strip_prefix("br-") {
        Some(id) => id.len() == BRIDGE_ID_LENGTH && id.bytes().all(|byte| byte.is_ascii_hexdigit()),
        None => [DEFAULT_BRIDGE, GATEWAY_NETWORK].contains(&link),
    }
}
