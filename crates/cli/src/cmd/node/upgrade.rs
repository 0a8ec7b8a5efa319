//! `node upgrade`: installs a release on a swarm's servers, one at a time.

use super::install::StagedRelease;
use super::membership::{self, check_membership, fetch_nodes, is_reachable_manager};
use super::release::{Release, skep_version};
use super::server::{Server, parse_hosts};
use crate::context::{ConnectionSettings, ContextStore, DEFAULT, SwarmServers};
use crate::flags::swarm::NodeUpgradeFlags;
use crate::{Client, CommandError};
use anyhow::{Context, Result, bail, ensure};
use skep_api_types::node::Node;
use skep_api_types::wire;

wire! {
    /// The response of `/skep/networks/verify?all=1`, for which a manager calls every node through its session.
    NodeResponses {
        nodes: Vec<NodeResponse>,
    }
}

wire! {
    NodeResponse {
        #[serde(rename = "ID")]
        id: String,
        error: String,
    }
}

pub(super) async fn upgrade_swarm(
    client: &Client,
    connection: &ConnectionSettings,
    flags: &NodeUpgradeFlags,
    edition: crate::Edition,
) -> Result<()> {
    let typed = parse_hosts(&flags.hosts)?;
    let release = Release::open(flags.release.location.as_deref(), flags.release.key.as_deref(), edition).await?;
    let nodes = fetch_nodes(client).await?;
    let hosts = if typed.is_empty() { hosts_of_context(client, connection, &nodes)? } else { typed };
    let mut members: Vec<(Server, &Node)> = Vec::new();
    // Every login is tried before the first restart.
    for host in &hosts {
        let server = Server::log_in(host).await?;
        let info = server.daemon_info().await?;
        let info =
            info.with_context(|| format!("{server}: its daemon does not run; 'skep node add {server}' repairs it"))?;
        check_membership(&server, &info.swarm, &nodes)?;
        let node = nodes.iter().find(|node| node.id == info.swarm.node_id);
        let node = node.with_context(|| format!("{server}: is not a node; 'skep node add {server}' makes it one"))?;
        if !flags.force && !release.is_newer_than(&info.server_version) {
            // This may be the node at which an earlier run stopped.
            let ready = membership::wait_until_ready(client, &node.id).await;
            ready.with_context(|| format!("{server}: is not a working node; run 'skep doctor' there"))?;
            println!("{server}: already runs skep {}", skep_version(&info.server_version));
        } else if members.iter().all(|(_, member)| member.id != node.id) {
            members.push((server, node));
        }
    }
    members.sort_by_key(|(_, node)| upgrade_order(node));
    for (done, (server, node)) in members.iter().enumerate() {
        if let Err(error) = upgrade_node(server, &node.id, client, &release).await {
            let untouched: Vec<String> = members[done + 1..].iter().map(|(server, _)| server.to_string()).collect();
            let rest =
                if untouched.is_empty() { String::new() } else { format!(" Not changed: {}.", untouched.join(", ")) };
            bail!("{error:#}\nThe upgrade stopped at {server}.{rest}");
        }
    }
    if flags.hosts.is_empty() {
        require_all_upgraded(&fetch_nodes(client).await?, &release)?;
    }
    Ok(())
}

/// Returns the SSH addresses that the current context has for `nodes`, or else the client's own.
fn hosts_of_context(client: &Client, connection: &ConnectionSettings, nodes: &[Node]) -> Result<Vec<String>> {
    let listed = match connection.current_context_name() {
        DEFAULT => None,
        name => SwarmServers::from_context(&ContextStore::open()?.get(name)?),
    };
    let servers = listed.unwrap_or_else(|| super::swarm_context::only_server(client.host())).servers.into_iter();
    let current =
        servers.filter(|server| server.node_id.is_empty() || nodes.iter().any(|node| node.id == server.node_id));
    let hosts: Vec<String> = current.map(|server| server.host).filter(|host| host.starts_with("ssh://")).collect();
    ensure!(
        !hosts.is_empty(),
        "the current context has no SSH addresses: name the servers, as in 'skep node upgrade root@one'"
    );
    Ok(hosts)
}

/// Workers come first, where a bad release does the least harm. The leader comes last, so that there is one election.
fn upgrade_order(node: &Node) -> (bool, bool) {
    (node.spec.role == "manager", node.manager_status.as_ref().is_some_and(|status| status.leader))
}

/// Installs `release` on one node, and waits until the node works again.
///
/// # Errors
/// The restart would cost the swarm its quorum, the installation fails, or the node does not come back.
pub(super) async fn upgrade_node(server: &Server, node_id: &str, manager: &Client, release: &Release) -> Result<()> {
    let staged = StagedRelease::upload(server, release).await?;
    require_quorum_without(node_id, &fetch_nodes(manager).await?).with_context(|| server.to_string())?;
    staged.install().await?;
    let info = server.info().await?;
    let running = skep_version(&info.server_version);
    ensure!(
        running == release.version,
        "{server}: the daemon still runs skep {running}; see which program 'systemctl cat skep' starts there"
    );
    ensure!(
        info.swarm.local_node_state != "locked",
        "{server}: the manager is locked after its restart; run 'skep swarm unlock' there, then run this again"
    );
    let returned = async {
        membership::wait_for(async || require_session(server, node_id, manager).await).await?;
        membership::wait_until_ready(manager, node_id).await
    };
    returned.await.with_context(|| format!("{server}: did not come back; see 'journalctl -u skep' there"))?;
    println!("{server}: runs skep {running}, and is ready");
    Ok(())
}

/// Refuses to restart a manager whose vote the quorum needs only because other managers are down. A swarm with one or
/// two managers cannot avoid the pause.
fn require_quorum_without(node_id: &str, nodes: &[Node]) -> Result<()> {
    let managers: Vec<&Node> = nodes.iter().filter(|node| node.manager_status.is_some()).collect();
    let others = || managers.iter().filter(|node| node.id != node_id);
    let down: Vec<&str> =
        others().filter(|node| !is_reachable_manager(node)).map(|node| node.description.hostname.as_str()).collect();
    let is_manager = others().count() < managers.len();
    ensure!(
        !is_manager || down.is_empty() || others().count() - down.len() > managers.len() / 2,
        "its restart would leave the swarm without a quorum; first repair or remove the managers {}",
        down.join(", ")
    );
    Ok(())
}

/// Checks that the restarted daemon is connected to the swarm. Its status in the store is no proof, because a short
/// restart leaves that at `ready`.
async fn require_session(server: &Server, node_id: &str, manager: &Client) -> Result<()> {
    let swarm = server.info().await?.swarm;
    ensure!(swarm.local_node_state == "active", "its swarm is in the state {} {}", swarm.local_node_state, swarm.error);
    ensure!(swarm.error.is_empty(), "{}", swarm.error);
    let responses: NodeResponses =
        manager.get_decoded("/skep/networks/verify?all=1").await.map_err(CommandError::into_anyhow)?;
    let response = responses.nodes.iter().find(|node| node.id == node_id).context("it is no longer a node")?;
    ensure!(response.error.is_empty(), "the managers cannot reach it: {}", response.error);
    let node = super::fetch_node(manager, node_id).await.map_err(CommandError::into_anyhow)?;
    ensure!(node.spec.role != "manager" || swarm.control_available, "its manager has not started");
    Ok(())
}

fn require_all_upgraded(nodes: &[Node], release: &Release) -> Result<()> {
    let older = nodes.iter().filter(|node| release.is_newer_than(&node.description.engine.engine_version));
    let names: Vec<&str> = older.map(|node| node.description.hostname.as_str()).collect();
    ensure!(
        names.is_empty(),
        "these nodes still run an older version, because the context has no SSH address for them: {}. Name them, as \
         in 'skep node upgrade root@HOST'.",
        names.join(", ")
    );
    println!("All nodes run skep {} or later.", release.version);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::decode_test_json;
    use serde_json::json;

    /// Makes a node from its ID and manager status: `leader`, `reachable`, `unreachable`, or empty for a worker.
    fn node(id: &str, status: &str) -> Node {
        let role = if status.is_empty() { "worker" } else { "manager" };
        let manager = json!({"Leader": status == "leader", "Reachability": status.replace("leader", "reachable")});
        let manager = (!status.is_empty()).then_some(manager);
        decode_test_json(json!({"ID": id, "Spec": {"Role": role}, "ManagerStatus": manager}))
    }

    #[test]
    fn workers_come_first_and_the_leader_last() {
        let mut nodes = [node("a", "leader"), node("b", "reachable"), node("c", "")];
        nodes.sort_by_key(upgrade_order);
        assert_eq!(nodes.map(|node| node.id), ["c", "b", "a"]);
    }

    #[test]
    fn a_manager_is_not_restarted_while_the_quorum_needs_it() {
        let degraded = [node("a", "leader"), node("b", "reachable"), node("c", "unreachable"), node("w", "")];
        assert!(require_quorum_without("b", &degraded).is_err());
        assert!(require_quorum_without("c", &degraded).is_ok() && require_quorum_without("w", &degraded).is_ok());
        assert!(require_quorum_without("a", &degraded[..1]).is_ok());
        let five = [&degraded[..], &[node("d", "reachable"), node("e", "reachable")]].concat();
        assert!(require_quorum_without("b", &five).is_ok());
    }

    #[tokio::test]
    async fn a_node_that_was_left_behind_is_a_failure() {
        let release = Release::open(None, None, crate::Edition::Complete).await.unwrap();
        let old = json!({"Description": {"Hostname": "four", "Engine": {"EngineVersion": "28.2.2+skep-0.3.0"}}});
        assert!(require_all_upgraded(&[decode_test_json(old)], &release).unwrap_err().to_string().contains("four"));
    }
}
