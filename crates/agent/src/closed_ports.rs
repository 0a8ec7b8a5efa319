//! Compares the ports to which clients are sent with those on which a task listens, and describes the difference.

use skep_model::https_routing::HttpsRoute;
use skep_model::network::Protocol;
use skep_model::task::{NOT_LISTENING, STARTED_WITHOUT_LISTENER, Task, TaskStatus};
use skep_netd::kernel::listening_sockets::{is_in_own_network_namespace, tcp_listeners};
use std::collections::BTreeSet;
use std::net::SocketAddr;

/// Maximum number of ports in one list of a message.
const PORTS_NAMED_MAX: usize = 5;

/// The container ports to which a task's clients are sent.
#[derive(Debug, Default)]
pub(crate) struct ExpectedPorts {
    /// The ports behind HTTPS routes.
    routed: BTreeSet<u16>,
    /// The TCP ports behind published ports.
    published: BTreeSet<u16>,
}

/// The finding that a task does not listen on all its expected ports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ClosedPorts {
    /// `None` if the task serves some of its published ports. Unused ones are common, such as 443 beside 80.
    pub(crate) problem: Option<PortProblem>,
    /// Whether the task listens on other ports or on the loopback address instead.
    pub(crate) listens_elsewhere: bool,
}

/// What a task's status says about its closed ports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PortProblem {
    /// Clients get errors: an HTTPS route leads nowhere, or the task listens only where no client is sent.
    Error(String),
    /// The task has published ports and no listener at all. It may start slowly, or only forward packets.
    Warning(String),
}

impl PortProblem {
    pub(crate) fn from_status(status: &TaskStatus) -> Option<Self> {
        if status.is_not_listening() {
            return Some(Self::Error(status.err.clone()));
        }
        status.message.strip_prefix(STARTED_WITHOUT_LISTENER).map(|text| Self::Warning(text.to_owned()))
    }

    /// Adds the problem to a status.
    pub(crate) fn write_to(&self, status: &mut TaskStatus) {
        match self {
            Self::Error(text) => status.err.clone_from(text),
            Self::Warning(text) => status.message = format!("{STARTED_WITHOUT_LISTENER}{text}"),
        }
    }
}

impl ExpectedPorts {
    pub(crate) fn of_task(task: &Task) -> Self {
        // The managers have refused malformed routes.
        let routes = HttpsRoute::from_labels(&task.service_labels).unwrap_or_default();
        let tcp = task.endpoint.ports.iter().filter(|port| port.protocol == Protocol::Tcp);
        Self {
            routed: routes.iter().map(|route| route.port).collect(),
            published: tcp.map(|port| port.target_port).chain(task.source_ports.iter().copied()).collect(),
        }
    }

    /// Returns `None` if the process `pid` listens on all expected ports.
    pub(crate) fn find_closed(&self, pid: u32) -> Option<ClosedPorts> {
        if self.routed.is_empty() && self.published.is_empty() {
            return None;
        }
        let mut listeners = match tcp_listeners(pid) {
            Ok(listeners) => listeners,
            Err(error) => {
                tracing::debug!(pid, %error, "cannot list the listeners of a task, which may have exited");
                return Some(ClosedPorts { problem: None, listens_elsewhere: false });
            }
        };
        if is_in_own_network_namespace(pid) {
            // On the host's network, the other listeners belong to other programs.
            listeners.retain(|listener| self.contains(listener.port()));
        }
        self.compare(&listeners)
    }

    fn contains(&self, port: u16) -> bool {
        self.routed.contains(&port) || self.published.contains(&port)
    }

    fn compare(&self, listeners: &[SocketAddr]) -> Option<ClosedPorts> {
        let (loopback, reachable): (Vec<&SocketAddr>, Vec<_>) =
            listeners.iter().partition(|listener| listener.ip().to_canonical().is_loopback());
        let is_closed = |port: &u16| !reachable.iter().any(|listener| listener.port() == *port);
        let closed: BTreeSet<u16> = self.routed.union(&self.published).copied().filter(is_closed).collect();
        if closed.is_empty() {
            return None;
        }
        let is_route_closed = self.routed.iter().any(is_closed);
        if !is_route_closed && !self.routed.union(&self.published).all(is_closed) {
            return Some(ClosedPorts { problem: None, listens_elsewhere: false });
        }
        // Other loopback listeners are internal, such as the DNS server. A listener on one IPv6 address is netd's
        // relay.
        let local_only = loopback.iter().find(|listener| closed.contains(&listener.port()));
        let is_own = |listener: &&&SocketAddr| listener.is_ipv4() || listener.ip().is_unspecified();
        let others: BTreeSet<u16> = reachable.iter().filter(is_own).map(|listener| listener.port()).collect();
        let nothing = format!("{NOT_LISTENING}{}", format_ports(&closed));
        let problem = match local_only {
            Some(address) => PortProblem::Error(format!(
                "{nothing}; the task listens only on {address}, which clients cannot reach: make it listen on 0.0.0.0"
            )),
            None if !others.is_empty() => {
                PortProblem::Error(format!("{nothing}; the task listens on {}", format_ports(&others)))
            }
            None if is_route_closed => PortProblem::Error(format!("{nothing}; the task listens on no port")),
            None => PortProblem::Warning(nothing),
        };
        Some(ClosedPorts { problem: Some(problem), listens_elsewhere: local_only.is_some() || !others.is_empty() })
    }
}

fn format_ports(ports: &BTreeSet<u16>) -> String {
    let mut named: Vec<String> = ports.iter().take(PORTS_NAMED_MAX).map(u16::to_string).collect();
    if ports.len() > PORTS_NAMED_MAX {
        named.push(format!("{} more", ports.len() - PORTS_NAMED_MAX));
    }
    named.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    /// Returns `None` if all ports are open, and otherwise the problem, if there is one.
    fn compare(routed: &[u16], published: &[u16], listeners: &[&str]) -> Option<Option<PortProblem>> {
        let expected =
            ExpectedPorts { routed: routed.iter().copied().collect(), published: published.iter().copied().collect() };
        let dns = "127.0.0.11:40000";
        let listeners: Vec<SocketAddr> = listeners.iter().chain([&dns]).map(|text| text.parse().unwrap()).collect();
        expected.compare(&listeners).map(|closed| closed.problem)
    }

    fn error(text: &str) -> Option<Option<PortProblem>> {
        Some(Some(PortProblem::Error(text.into())))
    }

    #[test]
    fn a_wrong_port_or_address_is_an_error_that_names_the_right_one() {
        let wrong = error("nothing listens on 3000; the task listens on 8000");
        assert_eq!(compare(&[3000], &[], &["0.0.0.0:8000", "[::]:8000"]), wrong);
        assert_eq!(compare(&[], &[3000], &["[::]:8000"]), wrong);
        assert_eq!(compare(&[3000], &[8000], &["0.0.0.0:8000", "[fd00::2]:41000"]), wrong);
        let local = "nothing listens on 80; the task listens only on [::1]:80, which clients cannot reach: make it \
                     listen on 0.0.0.0";
        assert_eq!(compare(&[], &[80], &["[::1]:80"]), error(local));
    }

    #[test]
    fn no_listener_at_all_is_an_error_only_behind_a_route() {
        assert_eq!(compare(&[80], &[], &[]), error("nothing listens on 80; the task listens on no port"));
        assert_eq!(compare(&[], &[80], &[]), Some(Some(PortProblem::Warning("nothing listens on 80".into()))));
    }

    #[test]
    fn an_unused_published_port_is_no_problem() {
        assert_eq!(compare(&[80], &[80], &["10.0.0.2:80"]), None);
        assert_eq!(compare(&[], &[80, 443], &["0.0.0.0:80"]), Some(None));
        assert_eq!(compare(&[80], &[9229], &["0.0.0.0:80"]), Some(None));
    }

    #[test]
    fn other_programs_on_the_hosts_network_are_not_taken_for_the_task() {
        let _other = TcpListener::bind("127.0.0.1:0").unwrap();
        let closed =
            ExpectedPorts { published: [1].into(), ..ExpectedPorts::default() }.find_closed(std::process::id());
        assert_eq!(closed.unwrap().problem, Some(PortProblem::Warning("nothing listens on 1".into())));
    }
}
