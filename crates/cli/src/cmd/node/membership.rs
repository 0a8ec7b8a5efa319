//! Creates a swarm, joins and promotes servers, and waits for the results. Join tokens travel only in API requests.

use super::server::Server;
use crate::{Client, CommandError};
use anyhow::{Context, Result, anyhow, bail, ensure};
use serde_json::{Value, json};
use skep_api_types::node::{Node, NodeSpec};
use skep_api_types::swarm::ClusterInfo;
use skep_api_types::system::SwarmInfo;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// How long a node may take to become ready, or a manager to become reachable.
const NODE_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const LISTEN_ADDRESS: &str = "0.0.0.0:2377";
/// Parts of the daemon's errors, which are the same in all versions.
const AMBIGUOUS_ADDRESS: &str = "could not choose an IP address to advertise";
const CANNOT_CONNECT: &str = "cannot connect to";

/// Creates a swarm with `server` as its manager. An empty `advertise_address` selects one automatically.
///
/// # Errors
/// The daemon refuses.
pub(super) async fn create_swarm(server: &Server, advertise_address: &str) -> Result<()> {
    let init = async |address: &str| {
        server.client.post("/swarm/init", json!({"ListenAddr": LISTEN_ADDRESS, "AdvertiseAddr": address})).await
    };
    let mut outcome = init(advertise_address).await;
    // Rented servers often have several addresses. The one that SSH reached is known to work from outside.
    if let Err(CommandError::Api(error)) = &outcome
        && error.message.contains(AMBIGUOUS_ADDRESS)
        && let Some(address) = server.facts.ssh_address.filter(|address| !address.is_loopback())
    {
        println!("{server}: has several addresses, and uses {address}; --advertise-addr selects another interface");
        outcome = init(&address.to_string()).await;
    }
    outcome.map(drop).map_err(CommandError::into_anyhow).with_context(|| format!("{server}: cannot create the swarm"))
}

/// Joins `server` as a worker to the swarm of `manager`. `members` are the nodes that this process is logged in to.
///
/// # Errors
/// The server reaches no manager, or is refused.
pub(super) async fn join_swarm(
    server: &Server,
    manager: &Client,
    members: &[(&Server, String)],
    advertise_address: &str,
) -> Result<()> {
    let nodes = fetch_nodes(manager).await?;
    let managers = nodes.iter().filter(|node| is_reachable_manager(node));
    let (names, addresses): (Vec<_>, Vec<_>) =
        managers.filter_map(|node| Some((&*node.description.hostname, &node.manager_status.as_ref()?.addr))).unzip();
    let token = fetch_cluster(manager).await?.join_tokens.unwrap_or_default().worker;
    let join = async |addresses: Value| {
        let request = json!({
            "ListenAddr": LISTEN_ADDRESS, "AdvertiseAddr": advertise_address, "RemoteAddrs": addresses,
            "JoinToken": token,
        });
        server.client.post("/swarm/join", request).await
    };
    match join(json!(addresses)).await {
        Ok(_) => Ok(()),
        Err(CommandError::Api(error)) if error.message.contains(CANNOT_CONNECT) => {
            let others = OtherManagerAddresses::find(&nodes, members).await;
            // If these fail too, the error about the advertised addresses says what to do.
            if !others.translated.is_empty()
                && join(others.translated.iter().map(|(.., at)| json!(at)).collect()).await.is_ok()
            {
                return others.advertise_translated(manager).await;
            }
            if !others.ipv6.is_empty() && join(json!(others.ipv6)).await.is_ok() {
                return Ok(());
            }
            let port = addresses.first().and_then(|address| address.rsplit(':').next()).unwrap_or_default();
            bail!(
                "{server}: {}\nOpen {port}/tcp on {} for the other servers, also in the provider's firewall, and run \
                 this again.",
                error.message,
                names.join(", ")
            )
        }
        Err(error) => Err(error.into_anyhow().context(format!("{server}: cannot join the swarm"))),
    }
}

/// The addresses that the managers have, and do not advertise.
#[derive(Default)]
struct OtherManagerAddresses<'a> {
    /// The managers behind NAT, with their node IDs.
    translated: Vec<(&'a Server, &'a str, SocketAddr)>,
    ipv6: Vec<SocketAddr>,
}

impl<'a> OtherManagerAddresses<'a> {
    async fn find(nodes: &[Node], members: &'a [(&Server, String)]) -> Self {
        let mut found = Self::default();
        for (server, id) in members {
            let status = nodes.iter().find(|node| node.id == *id).and_then(|node| node.manager_status.as_ref());
            let Some(advertised) = status.and_then(|status| status.addr.parse::<SocketAddr>().ok()) else { continue };
            let other = |address| Some(SocketAddr::new(address, advertised.port())).filter(|it| *it != advertised);
            found.translated.extend(server.translated_address().await.and_then(other).map(|at| (*server, &**id, at)));
            found.ipv6.extend(server.facts.addresses.iter().copied().find(|it| it.is_ipv6()).and_then(other));
        }
        found
    }

    /// Moves an only manager to its public address. Several stay, because they may not reach each other there.
    async fn advertise_translated(&self, manager: &Client) -> Result<()> {
        let managers = fetch_nodes(manager).await?.iter().filter(|node| node.manager_status.is_some()).count();
        let ([(server, id, address)], 1) = (&self.translated[..], managers) else { return Ok(()) };
        advertise_nat_address(server, id, *address, manager).await
    }
}

/// Makes a node advertise the address of the NAT in front of it, and waits until it is ready again.
///
/// # Errors
/// Its daemon refuses, or the node does not return.
pub(super) async fn advertise_nat_address(
    server: &Server,
    node_id: &str,
    address: SocketAddr,
    manager: &Client,
) -> Result<()> {
    let moved = server.client.post("/swarm/address", json!({"AdvertiseAddr": address})).await;
    moved.map_err(CommandError::into_anyhow).with_context(|| format!("{server}: cannot advertise {address}"))?;
    println!("{server}: is behind NAT, and now advertises {}", address.ip());
    wait_until_ready(manager, node_id).await.map(drop)
}

/// Checks that a server is in no swarm, or is one of `nodes`. Returns whether it is one of them.
///
/// # Errors
/// The server is in another swarm, or its state does not say in which.
pub(super) fn check_membership(server: &impl std::fmt::Display, swarm: &SwarmInfo, nodes: &[Node]) -> Result<bool> {
    match swarm.local_node_state.as_str() {
        "inactive" => Ok(false),
        "active" if nodes.iter().any(|node| node.id == swarm.node_id) => Ok(true),
        "active" => bail!(
            "{server}: is in another swarm, or was removed from this one. To take it out, which ends its tasks, run \
             'skep swarm leave --force' there."
        ),
        "locked" => bail!("{server}: is a locked manager; run 'skep swarm unlock' there"),
        "pending" => {
            bail!("{server}: is still joining a swarm; run this again when 'skep info' there shows the result")
        }
        state => bail!("{server}: its swarm is in the state {state}: {}; run 'skep doctor' there", swarm.error),
    }
}

/// Returns how many of `candidates` workers to promote, so that a swarm with `managers` gets at most `wanted`. The
/// result is never an even number of managers, which tolerates no more failures than one fewer.
pub(super) fn promotion_count(managers: usize, candidates: usize, wanted: usize) -> usize {
    let possible = wanted.min(managers + candidates);
    let odd = if possible.is_multiple_of(2) { possible.saturating_sub(1) } else { possible };
    odd.saturating_sub(managers)
}

/// Promotes a node, and waits until it takes part in Raft.
///
/// # Errors
/// The swarm refuses, or the node does not become a reachable manager.
pub(super) async fn promote(manager: &Client, node_id: &str) -> Result<()> {
    let set_role = |spec: &mut NodeSpec| {
        spec.role = "manager".into();
        Ok(())
    };
    super::update_spec(manager, node_id, set_role).await.map_err(CommandError::into_anyhow)?;
    wait_until_ready(manager, node_id).await.map(drop)
}

/// Waits until a node is ready and, if it has the manager role, reachable.
///
/// # Errors
/// It is not within `NODE_TIMEOUT`.
pub(super) async fn wait_until_ready(manager: &Client, node_id: &str) -> Result<Node> {
    wait_for(async || {
        let node = super::fetch_node(manager, node_id).await.map_err(CommandError::into_anyhow)?;
        ensure!(node.status.state == "ready", "the node is {}", node.status.state);
        ensure!(node.spec.role != "manager" || is_reachable_manager(&node), "the other managers do not reach it");
        Ok(node)
    })
    .await
}

/// Repeats `check` until it succeeds.
///
/// # Errors
/// The last error of `check`, after `NODE_TIMEOUT`.
pub(super) async fn wait_for<T>(mut check: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let started = Instant::now();
    loop {
        let outcome = tokio::time::timeout(NODE_TIMEOUT, check()).await;
        match outcome.unwrap_or_else(|_| Err(anyhow!("there is no response"))) {
            Ok(value) => return Ok(value),
            Err(error) if started.elapsed() >= NODE_TIMEOUT => {
                return Err(error.context(format!("not ready after {} s", NODE_TIMEOUT.as_secs())));
            }
            Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

pub(super) fn is_reachable_manager(node: &Node) -> bool {
    node.manager_status.as_ref().is_some_and(|status| status.reachability == "reachable")
}

pub(super) async fn fetch_nodes(manager: &Client) -> Result<Vec<Node>> {
    manager.get_decoded("/nodes").await.map_err(CommandError::into_anyhow).context("cannot list the swarm's nodes")
}

pub(super) async fn fetch_cluster(manager: &Client) -> Result<ClusterInfo> {
    manager.get_decoded("/swarm").await.map_err(CommandError::into_anyhow).context("cannot inspect the swarm")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn promotions_end_at_an_odd_number_of_managers() {
        for (managers, candidates, wanted, expected) in [
            (1, 1, 3, 0),
            (1, 2, 3, 2),
            (1, 9, 3, 2),
            (2, 1, 3, 1),
            (3, 1, 3, 0),
            (5, 1, 3, 0),
            (1, 2, 1, 0),
            (1, 3, 5, 2),
        ] {
            assert_eq!(promotion_count(managers, candidates, wanted), expected, "{managers} {candidates} {wanted}");
        }
    }

    #[test]
    fn only_free_servers_and_this_swarms_nodes_are_accepted() {
        let check = |state: &str, id: &str| {
            let swarm = SwarmInfo { local_node_state: state.into(), node_id: id.into(), ..SwarmInfo::default() };
            check_membership(&"one", &swarm, &[Node { id: "ours".into(), ..Node::default() }]).ok()
        };
        assert_eq!((check("inactive", ""), check("active", "ours")), (Some(false), Some(true)));
        assert!(["active", "locked", "pending", "error"].iter().all(|state| check(state, "theirs").is_none()));
    }
}
