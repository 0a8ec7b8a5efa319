//! Finds the public addresses at which the proxy of an ingress node responds.

use futures_util::future::join_all;
use rustls::pki_types::ServerName;
use skep_framing::fallback::connect_with_fallback;
use skep_manager::ControlApi;
use skep_model::address_records::{PUBLIC_ADDRESS_LABEL, public_addresses};
use skep_model::https_routing::{HEALTH_PATH, HTTP_PORT, HTTPS_PORT};
use skep_model::node::{Availability, Node, NodeState};
use skep_model::node_link::is_public_address;
use skep_node_client::NodeClient;
use skep_tls::ServerTrustPolicy;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, timeout};
use tokio_rustls::TlsConnector;

/// Also the timeout of a probe.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
const LEADER_PROBE_INTERVAL: Duration = Duration::from_secs(5);
const FAILURES_MAX: u32 = 3;
/// By then a lost node is marked as down, which has its own alert.
const REPORTED_AFTER_FAILURES: u32 = 15;
/// Keeps a DNS response within one datagram.
const ADDRESSES_PER_FAMILY_MAX: usize = 24;
const RESPONSE_BYTES_MAX: u64 = 4096;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Liveness {
    pub(super) live: BTreeSet<IpAddr>,
    /// Addresses that are neither added nor removed, because this leader cannot judge them yet.
    pub(super) undecided: BTreeSet<IpAddr>,
    pub(super) problem: Option<String>,
}

#[derive(Clone, Copy, Default)]
struct History {
    has_responded: bool,
    has_responded_directly: bool,
    failures: u32,
}

/// Where the proxy behind a published address is probed.
struct Target {
    direct: IpAddr,
    /// A port may be closed between the nodes and open for clients. Only a node's label says so.
    through_link: Option<IpAddr>,
    /// The node's name, if it is worth a report that the address is not listed.
    expected_node: Option<String>,
    is_own: bool,
}

pub(super) async fn watch_nodes(control: &ControlApi, results: watch::Sender<Option<Liveness>>) {
    let closed = watch::Sender::default();
    tokio::join!(Box::pin(probe_nodes(control, &results, &closed)), Box::pin(probe_leader(control, &results, &closed)));
}

/// The leader's probe of itself passes no provider's firewall, so a listed node of the same IP family tries its addresses.
async fn probe_leader(
    control: &ControlApi,
    results: &watch::Sender<Option<Liveness>>,
    closed: &watch::Sender<Option<BTreeSet<IpAddr>>>,
) {
    let mut liveness = results.subscribe();
    while let Ok(known) = liveness.wait_for(Option::is_some).await.map(|known| known.clone().unwrap_or_default()) {
        // A label says that clients reach an address, although the nodes may not.
        let mut nodes = control.nodes();
        nodes.retain(|node| !node.spec.labels.contains_key(PUBLIC_ADDRESS_LABEL));
        let (own, others): (Vec<_>, Vec<_>) = nodes.into_iter().partition(|node| node.id == *control.node_id());
        let mut found = BTreeSet::new();
        for address in own.iter().flat_map(|node| public_addresses(node).unwrap_or_default()) {
            let asked = is_closed_to_others(control, &others, &known, address);
            match timeout(LEADER_PROBE_INTERVAL, Box::pin(asked)).await {
                Ok(Ok(is_closed)) => found.extend(is_closed.then_some(address)),
                failure => tracing::debug!(?failure, "a node does not say whether it reaches the leader's proxy"),
            }
        }
        closed.send_replace(Some(found));
        tokio::time::sleep(LEADER_PROBE_INTERVAL).await;
    }
}

/// Whether one of the `others`, whose own network works, cannot reach the leader's `address`.
async fn is_closed_to_others(
    control: &ControlApi,
    others: &[Arc<Node>],
    known: &Liveness,
    address: IpAddr,
) -> skep_model::Result<bool> {
    let peers_among = |addresses: &BTreeSet<IpAddr>| {
        let is_peer = |it: &IpAddr| *it != address && it.is_ipv4() == address.is_ipv4() && addresses.contains(it);
        let peer = |node: &Arc<Node>| public_addresses(node).unwrap_or_default().into_iter().find(is_peer);
        Vec::from_iter(others.iter().filter_map(|node| Some((NodeClient::new(control, &node.id), peer(node)?))))
    };
    if let Some((witness, _)) = peers_among(&known.live).first() {
        return witness.finds_https_closed(address).await;
    }
    // The leader reaches nobody, so the witness must show that it reaches a third node.
    let [(witness, _), (_, third), ..] = peers_among(&known.undecided)[..] else { return Ok(false) };
    let (own, third) = tokio::try_join!(witness.finds_https_closed(address), witness.finds_https_closed(third))?;
    Ok(own && !third)
}

/// `closed` has the leader's own addresses that another node cannot reach, once that is known.
async fn probe_nodes(
    control: &ControlApi,
    results: &watch::Sender<Option<Liveness>>,
    closed: &watch::Sender<Option<BTreeSet<IpAddr>>>,
) {
    let mut histories = BTreeMap::<IpAddr, History>::new();
    let mut rounds = tokio::time::interval(PROBE_INTERVAL);
    rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        rounds.tick().await;
        let mut found = Liveness::default();
        let targets = list_targets(control, &mut found);
        let probes = targets.iter().map(|(address, target)| {
            let is_open = histories.get(address).is_some_and(|history| history.has_responded_directly);
            let fallback = target.through_link.filter(|_| !is_open);
            let ask = move |at| async move { Box::pin(probe(at)).await.map(|()| at == target.direct) };
            timeout(PROBE_INTERVAL, connect_with_fallback(target.direct, fallback, ask))
        });
        let responses = join_all(probes).await;
        let own_node = control.node(control.node_id().as_str());
        let own_addresses = own_node.map(|node| node.description.addresses.clone()).unwrap_or_default();
        histories.retain(|address, _| targets.contains_key(address));
        for ((address, target), response) in targets.iter().zip(responses) {
            let history = histories.entry(*address).or_default();
            let is_closed = closed.borrow().as_ref().map(|closed| closed.contains(address));
            match response {
                Ok(Ok(_)) if target.is_own && is_closed.is_none() => {}
                Ok(Ok(has_responded_directly)) if is_closed != Some(true) => {
                    *history = History { has_responded: true, has_responded_directly, failures: 0 }
                }
                _ => history.failures = history.failures.saturating_add(1),
            }
            if history.failures > 0 && !can_judge(&own_addresses, *address) {
                *history = History { failures: 1, ..History::default() };
            }
            if history.failures == FAILURES_MAX {
                tracing::warn!(%address, "no proxy responds to the leader at this address, so DNS records leave it out");
            }
            let listed = found.live.iter().filter(|live| live.is_ipv4() == address.is_ipv4()).count();
            if history.failures < FAILURES_MAX && listed < ADDRESSES_PER_FAMILY_MAX {
                if history.has_responded { &mut found.live } else { &mut found.undecided }.insert(*address);
            }
        }
        let doubted = addresses_in_doubt(&targets, &histories);
        if let Some(address) = doubted.first() {
            found.problem = Some(format!(
                "its records stay, because the leader reaches no other node at addresses like {address}: check the \
                 leader's own network"
            ));
        }
        found.undecided.extend(doubted);
        if found.live.is_empty() && found.undecided.is_empty() {
            found.problem.get_or_insert_with(|| match targets.keys().next() {
                Some(address) => format!("its records stay, because no proxy responds to the leader, as at {address}"),
                None => {
                    format!("no active ingress node has a public address: activate one, or label it {PUBLIC_ADDRESS_LABEL}=IP")
                }
            });
        }
        found.problem = found.problem.or_else(|| describe_left_out(&targets, &histories));
        results.send_if_modified(|known| known.replace(found) != *known);
    }
}

/// Whether a leader with the addresses `own` can reach `target` at all. Otherwise that keeps its record until its node is
/// marked Down. A private IPv4 address is enough, because of NAT.
fn can_judge(own: &BTreeSet<IpAddr>, target: IpAddr) -> bool {
    let needs_public = target.is_ipv6() && is_public_address(target);
    own.iter().any(|own| own.is_ipv4() == target.is_ipv4() && (!needs_public || is_public_address(*own)))
}

/// The leader's probe of itself never leaves its machine. If several other nodes of an IP family have fallen silent and none
/// responds, the fault is more likely the leader's, whose address must not become the only one.
fn addresses_in_doubt(targets: &BTreeMap<IpAddr, Target>, histories: &BTreeMap<IpAddr, History>) -> Vec<IpAddr> {
    let mut doubted = Vec::new();
    for is_ipv4 in [true, false] {
        let others = targets.iter().filter(|(address, target)| !target.is_own && address.is_ipv4() == is_ipv4);
        let known =
            Vec::from_iter(others.map(|(address, _)| *address).filter(|address| histories[address].has_responded));
        if known.len() > 1 && known.iter().all(|address| histories[address].failures > 0) {
            doubted.extend(known.into_iter().filter(|address| histories[address].failures >= FAILURES_MAX));
        }
    }
    doubted
}

fn describe_left_out(targets: &BTreeMap<IpAddr, Target>, histories: &BTreeMap<IpAddr, History>) -> Option<String> {
    let silent = targets.iter().filter(|(address, _)| histories[*address].failures >= REPORTED_AFTER_FAILURES);
    let named = silent.filter_map(|(address, target)| Some(format!("{} ({address})", target.expected_node.as_ref()?)));
    let names = named.take(ADDRESSES_PER_FAMILY_MAX).collect::<Vec<_>>().join(", ");
    (!names.is_empty()).then(|| {
        format!(
            "it leaves out {names}, where no proxy responds to another node: open {HTTPS_PORT}/tcp there, or, if clients \
             reach it, label the node {PUBLIC_ADDRESS_LABEL}=IP"
        )
    })
}

/// Maps each address that may be published to the one to probe.
fn list_targets(control: &ControlApi, found: &mut Liveness) -> BTreeMap<IpAddr, Target> {
    let mut targets = BTreeMap::new();
    for node in control.nodes().iter().filter(|node| is_in_service(node) && control.is_ingress_node(node)) {
        for address in public_addresses(node).map_err(|problem| found.problem = Some(problem)).unwrap_or_default() {
            // Many NATs do not lead a machine back to itself.
            let is_own_nat = node.id == *control.node_id() && !node.description.addresses.contains(&address);
            let direct = if is_own_nat { Ipv4Addr::LOCALHOST.into() } else { address };
            let is_labelled = node.spec.labels.contains_key(PUBLIC_ADDRESS_LABEL);
            let through_link = control.link_address(&node.id).filter(|_| is_labelled);
            // A worker at home has no open port, and the leader may have no IPv6.
            let is_server = node.manager_status.is_some() || node.description.addresses.contains(&address);
            let is_expected = is_labelled || (is_server && address.is_ipv4());
            let expected_node = is_expected.then(|| node.description.hostname.clone());
            targets
                .insert(address, Target { direct, through_link, expected_node, is_own: node.id == *control.node_id() });
        }
    }
    targets
}

fn is_in_service(node: &Node) -> bool {
    node.status.state != NodeState::Down
        && node.spec.availability != Availability::Drain
        && !node.description.shutting_down
}

/// Asks port 443, or port 80 of a proxy that has no certificate to show yet.
async fn probe(address: IpAddr) -> io::Result<()> {
    let stream = TcpStream::connect((address, HTTPS_PORT)).await?;
    let config = skep_tls::build_client_config(ServerTrustPolicy::AnyServer, None).map_err(io::Error::other)?;
    match Box::pin(TlsConnector::from(Arc::new(config)).connect(ServerName::from(address), stream)).await {
        Ok(stream) => check_health(stream).await,
        Err(_no_certificate) => check_health(TcpStream::connect((address, HTTP_PORT)).await?).await,
    }
}

async fn check_health(mut stream: impl AsyncRead + AsyncWrite + Unpin) -> io::Result<()> {
    stream.write_all(format!("GET {HEALTH_PATH} HTTP/1.0\r\n\r\n").as_bytes()).await?;
    stream.flush().await?;
    let mut response = Vec::new();
    let read = stream.take(RESPONSE_BYTES_MAX).read_to_end(&mut response).await;
    if response.ends_with(b"\r\n\r\nok\n") {
        return Ok(());
    }
    read?;
    Err(io::Error::other("another server responds"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first node is the leader.
    fn count_doubted(failures: &[u32]) -> usize {
        let address = |at: usize| IpAddr::from([192, 0, 2, u8::try_from(at).unwrap()]);
        let target = |at| Target { direct: address(at), through_link: None, expected_node: None, is_own: at == 0 };
        let history = |at: usize| History { has_responded: true, has_responded_directly: true, failures: failures[at] };
        let targets = (0..failures.len()).map(|at| (address(at), target(at))).collect();
        addresses_in_doubt(&targets, &(0..failures.len()).map(|at| (address(at), history(at))).collect()).len()
    }

    #[test]
    fn a_leader_that_reaches_only_itself_removes_no_other_node() {
        assert_eq!([&[0, 3, 3][..], &[0, 3, 2], &[0, 3, 0], &[0, 3]].map(count_doubted), [2, 1, 0, 0]);
    }

    #[test]
    fn a_leader_judges_only_the_ip_families_that_it_has() {
        let judges = |own: &[&str], target: &str| {
            can_judge(&own.iter().map(|address| address.parse().unwrap()).collect(), target.parse().unwrap())
        };
        assert!(judges(&["10.0.0.1"], "192.0.2.2") && judges(&["2001:db8::1"], "2001:db8::2"));
        assert!(!judges(&["192.0.2.1", "fd00::1"], "2001:db8::2") && !judges(&["2001:db8::1"], "192.0.2.2"));
    }
}
