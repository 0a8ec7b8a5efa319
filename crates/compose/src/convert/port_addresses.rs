//! Converts the host address of a published port.

use crate::error::Result;
use crate::reading::Reading;
use crate::yaml_tree::Node;
use skep_api_types::service::PortConfig;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

const ADVICE: &str = "write 127.0.0.1 to keep the port private, and reach it with skep forward; for a web site, write \
                      HOST:PORT/https. Without an address, the port is public on every node";

/// Returns the API's mode for `port`, whose mode in the file is `mode`.
///
/// # Errors
/// The port cannot be published on its `host_ip`.
pub(super) fn publish_mode(port: &Node, mode: String, reading: Reading) -> Result<String> {
    let text = port.get_string_or_empty("host_ip");
    if matches!(text.as_str(), "" | "0.0.0.0" | "::") {
        return Ok(mode);
    }
    if reading == Reading::Stack {
        return Err(port.error_at_node(
            "hostip is not supported: a stack's port is public on every node; remove the port, which services of one \
             network and skep forward do not need, or publish it on 127.0.0.1 with skep deploy --read-as compose",
        ));
    }
    let reason = match text.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(address) if address.is_unspecified() => return Ok(mode),
        Ok(IpAddr::V4(Ipv4Addr::LOCALHOST) | IpAddr::V6(Ipv6Addr::LOCALHOST)) => {
            return Ok(if mode == "host" { PortConfig::HOST_LOOPBACK } else { PortConfig::LOOPBACK }.to_owned());
        }
        Ok(_) => "cannot be used, because a swarm publishes on 127.0.0.1 and ::1, or on all addresses",
        Err(_) => "is not an IP address",
    };
    Err(port.error_at_node(&format!("host_ip {text} {reason}: {ADVICE}")))
}
