//! One agent's session stream, which sends its node object and the manager list whenever they change.

use super::DispatcherInner;
use super::session_registry::AgentSession;
use skep_cluster::Store;
use skep_model::id::NodeId;
use skep_model::node::{Node, Role};
use skep_model::node_link::is_public_address;
use skep_proto::codec::encode;
use skep_proto::dispatcher::{Manager, SessionMessage};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use tokio::sync::mpsc;
use tonic::Status;

/// The leader's weight in the list of managers that is sent to agents. The leader is preferred because only it serves
/// agents; the other managers are fallbacks.
const LEADER_WEIGHT: u32 = 100;
const FOLLOWER_WEIGHT: u32 = 10;
const UNREACHABLE_WEIGHT: u32 = 1;

/// Sends session messages to an agent until it disconnects or the session ends.
pub(crate) async fn serve_session_stream(
    inner: &DispatcherInner,
    node: &NodeId,
    session: &AgentSession,
    sender: mpsc::Sender<Result<SessionMessage, Status>>,
) {
    // Register before the first snapshot, so that no later change is missed.
    inner.routes.register_session(node, session);
    let mut last = None;
    loop {
        let message = build_session_message(inner, &inner.replicator.store().snapshot(), node, session);
        if message.is_none() {
            // Removed from the swarm.
            session.ended.cancel();
        }
        if message.is_some() && message != last {
            last = message.clone();
            let sent = tokio::select! {
                sent = sender.send(Ok(message.unwrap_or_default())) => sent.is_ok(),
                () = wait_for_session_end(inner, session) => false,
            };
            if !sent {
                return;
            }
        }
        tokio::select! {
            () = sender.closed() => return,
            () = wait_for_session_end(inner, session) => return,
            () = session.wakers.session.notified() => {}
        }
    }
}

/// Waits until the session ends or the manager stops.
pub(crate) async fn wait_for_session_end(inner: &DispatcherInner, session: &AgentSession) {
    tokio::select! {
        () = session.ended.cancelled() => {}
        () = inner.stop.cancelled() => {}
    }
}

/// Builds the session message, or returns `None` if the node is no longer in the swarm.
fn build_session_message(
    inner: &DispatcherInner,
    store: &Store,
    node: &NodeId,
    session: &AgentSession,
) -> Option<SessionMessage> {
    let node = store.node(node.as_str())?;
    let cluster = store.cluster()?;
    let mut managers: Vec<Manager> = store.managers().flat_map(|manager| manager_list_entries(manager, node)).collect();
    if managers.is_empty() {
        managers.push(Manager { node_id: String::new(), address: inner.own_address.clone(), weight: LEADER_WEIGHT });
    }
    Some(SessionMessage {
        session_id: session.id.clone(),
        node: encode(node.as_ref()),
        managers,
        root_ca_pem: cluster.root_ca.trusted_roots_pem(),
        heartbeat_period_ms: u64::try_from(cluster.spec.heartbeat_period.as_millis()).unwrap_or(u64::MAX),
    })
}

/// Lists `manager` once for each address at which `receiver` may reach it.
fn manager_list_entries(manager: &Node, receiver: &Node) -> Vec<Manager> {
    let Some(status) = &manager.manager_status else { return Vec::new() };
    let weight = match (status.leader, status.reachable) {
        (true, _) => LEADER_WEIGHT,
        (false, true) => FOLLOWER_WEIGHT,
        (false, false) => UNREACHABLE_WEIGHT,
    };
    let is_ipv6_worker = receiver.role == Role::Worker && receiver.status.address.parse::<Ipv6Addr>().is_ok();
    let ipv6 = unadvertised_ipv6_address(manager).filter(|_| is_ipv6_worker);
    let has_ipv4 = receiver.description.addresses.iter().any(IpAddr::is_ipv4);
    let advertised = (ipv6.is_none() || has_ipv4).then(|| status.address.clone());
    let is_ipv4_worker = receiver.role == Role::Worker && receiver.status.address.parse::<Ipv4Addr>().is_ok();
    let other = ipv6.or_else(|| unadvertised_ipv4_address(manager).filter(|_| is_ipv4_worker));
    let addresses = advertised.into_iter().chain(other.map(|address| address.to_string()));
    addresses.map(|address| Manager { node_id: manager.id.0.clone(), address, weight }).collect()
}

fn unadvertised_ipv4_address(manager: &Node) -> Option<SocketAddr> {
    let advertised = manager.manager_status.as_ref()?.address.parse().ok().filter(SocketAddr::is_ipv6)?;
    let addresses = manager.description.addresses.iter().filter(|address| address.is_ipv4());
    Some(SocketAddr::new(*addresses.min_by_key(|address| !is_public_address(**address))?, advertised.port()))
}

pub(super) fn unadvertised_ipv6_address(manager: &Node) -> Option<SocketAddr> {
    let advertised = manager.manager_status.as_ref()?.address.parse().ok().filter(SocketAddr::is_ipv4)?;
    // Global addresses sort before private ones.
    let address = manager.description.addresses.iter().find(|address| address.is_ipv6())?;
    Some(SocketAddr::new(*address, advertised.port()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::node::ManagerStatus;

    fn listed_for(worker_address: &str, advertised: &str) -> Vec<String> {
        let status = ManagerStatus { address: advertised.into(), ..ManagerStatus::default() };
        let mut manager = Node { manager_status: Some(status), ..Node::default() };
        manager.description.addresses = ["10.0.0.1", "192.0.2.1", "2001:db8::1"].map(|it| it.parse().unwrap()).into();
        let mut worker = Node { role: Role::Worker, ..Node::default() };
        worker.status.address = worker_address.into();
        worker.description.addresses.insert(worker_address.parse().unwrap());
        manager_list_entries(&manager, &worker).into_iter().map(|entry| entry.address).collect()
    }

    #[test]
    fn a_worker_learns_an_address_of_its_own_ip_family() {
        assert_eq!(listed_for("192.0.2.2", "[2001:db8::1]:2377"), ["[2001:db8::1]:2377", "192.0.2.1:2377"]);
        assert_eq!(listed_for("2001:db8::2", "192.0.2.1:2377"), ["[2001:db8::1]:2377"]);
        assert_eq!(listed_for("192.0.2.2", "192.0.2.1:2377"), ["192.0.2.1:2377"]);
    }
}
