//! skep's extensions for ports: those that other programs use, and the protocol of `skep forward`.
//!
//! `POST /containers/NAME/forward?port=PORT` upgrades its connection to HTTP/2, on which each `CONNECT` request opens one
//! TCP connection to that port. All connections thus share one SSH session, one tunnel and one entry of the audit log.
//! A `CONNECT` gets 503 if the port is closed, and 404 or 409 if the container has ended or is unhealthy.

use crate::wire;
use std::time::Duration;

/// Bytes in flight in one direction of one forwarded connection, as in OpenSSH.
pub const STREAM_WINDOW_BYTES: u32 = 2 << 20;
/// Bytes in flight in one direction of all connections of a session.
pub const SESSION_WINDOW_BYTES: u32 = 128 << 20;
pub const FRAME_BYTES_MAX: u32 = 64 << 10;
/// Maximum number of connections of a session.
pub const STREAMS_MAX: u32 = 1024;
pub const PING_INTERVAL: Duration = Duration::from_secs(15);
/// On a slow link, a ping waits behind the data in flight.
pub const PING_TIMEOUT: Duration = Duration::from_secs(120);

pub const CONFLICTS_PATH: &str = "/skep/ports/conflicts";
/// Responds with a `HostFinding` for each rule or process that keeps clients or nodes from a port.
pub const OBSTACLES_PATH: &str = "/skep/ports/obstacles";

wire! {
    /// Response of `GET /skep/ports/conflicts`.
    pub PortConflicts {
        conflicts: Vec<PortConflict>,
        /// The host names of the ready nodes that have not responded.
        silent_nodes: Vec<String>,
    }
}

wire! {
    /// A port of the routing mesh at which some nodes have another program or a container.
    pub PortConflict {
        service: String,
        /// Such as `22/tcp`.
        port: String,
        /// Host names, each with the process if it is known: `two (sshd, pid 812)`.
        nodes: Vec<String>,
        /// Whether the port is one of the proxy's, which the service needs for its routes.
        is_for_routes: bool,
    }
}

impl PortConflict {
    pub fn remedy(&self) -> &'static str {
        if self.is_for_routes {
            "routes need ports 80 and 443, so stop the program that ss -ltnp shows there; skep service rebalance moves \
             tasks away from that node"
        } else {
            "publish another port, or stop the program that ss -ltunp shows there"
        }
    }

    pub fn describe(&self) -> String {
        format!("port {} of service {}: address already in use on {}", self.port, self.service, self.nodes.join(", "))
    }
}
