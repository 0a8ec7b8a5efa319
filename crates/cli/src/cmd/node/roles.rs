//! `node promote` and `node demote`.

use super::{fetch_node, update_spec};
use crate::cmd::network::links::SwarmLinks;
use crate::cmd::run_for_each_name;
use crate::{Client, CommandResult};
use serde_json::json;
use skep_api_types::node::{Node, SwarmHealth};
use skep_api_types::service::Service;
use skep_rollout::wait::progress::fetch_tasks;
use std::time::{Duration, Instant};

const LINKS_TIMEOUT: Duration = Duration::from_secs(2);
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) async fn change_role(client: &Client, names: &[String], role: &str) -> CommandResult {
    run_for_each_name(names, |name| async move {
        let node = fetch_node(client, name).await?;
        if node.spec.role == role {
            warn_if_promotion_is_pending(&node);
            return Ok(Some(format!("Node {name} is already a {role}.")));
        }
        if role != "manager" {
            warn_of_relayed_pairs(client, &node.description.hostname).await;
        }
        warn_of_displaced_tasks(client, &node, role).await;
        update_spec(client, name, |spec| {
            spec.role = role.into();
            Ok(())
        })
        .await?;
        if role != "manager" {
            return Ok(Some(format!("Manager {name} demoted in the swarm.")));
        }
        watch_promotion(client, name).await;
        Ok(Some(format!("Node {name} promoted to a manager in the swarm.")))
    })
    .await?;
    if role == "manager" {
        warn_of_separated_managers(client).await;
    }
    Ok(())
}

/// Names the services that lose their tasks on `node`, because a constraint ties them to its present role.
async fn warn_of_displaced_tasks(client: &Client, node: &Node, role: &str) {
    let services: Vec<Service> = match client.get_decoded("/services").await {
        Ok(services) => services,
        Err(error) => return eprintln!("WARNING: cannot check which services need the node's role: {error}"),
    };
    for service in &services {
        let constraints = service.spec.task_template.constraints();
        let Some(constraint) = constraints.iter().find(|constraint| excludes_role(constraint, role)) else { continue };
        let filters = json!({"service": [service.id], "node": [node.id], "desired-state": ["running"]});
        // A warning too many is better than none.
        if fetch_tasks(client, filters).await.is_ok_and(|tasks| tasks.is_empty()) {
            continue;
        }
        eprintln!(
            "WARNING: service {} has the constraint {constraint}, so its tasks leave {}. One whose data no other node can \
             take keeps running, but does not start again if it ends. Check that with skep service why {0}",
            service.spec.name, node.description.hostname
        );
    }
}

fn excludes_role(constraint: &str, role: &str) -> bool {
    let value_after = |operator| {
        let (key, value) = constraint.split_once(operator)?;
        key.trim().eq_ignore_ascii_case("node.role").then(|| value.trim().eq_ignore_ascii_case(role))
    };
    value_after("==") == Some(false) || value_after("!=") == Some(true)
}

/// The leader admits every node that it reaches itself, but a successor needs the votes of the others.
async fn warn_of_separated_managers(client: &Client) {
    match client.get_decoded::<SwarmHealth>("/skep/nodes/health").await {
        Ok(health) => {
            for [node, manager] in &health.ip_family_mismatches {
                eprintln!(
                    "WARNING: {node} and manager {manager} share no IP family, so {node} counts as down whenever {manager} \
                     leads: give {manager} an IPv4 and an IPv6 address, or demote it"
                );
            }
            let separated = health.separated_managers.iter();
            for [one, other] in separated.filter(|pair| !health.ip_family_mismatches.contains(pair)) {
                eprintln!(
                    "WARNING: manager {one} cannot reach {other}, so they may not elect a leader if the present one fails: \
                     let {one} connect to port 2377/tcp at the address that {other} advertises"
                );
            }
        }
        // Docker has no such route.
        Err(error) if error.is_not_found() => {}
        Err(error) => eprintln!("WARNING: cannot check that the managers reach each other: {error}"),
    }
}

/// Only managers relay. A demotion is often needed because nodes do not respond, so it waits for none of them.
async fn warn_of_relayed_pairs(client: &Client, manager: &str) {
    let Ok(Ok(links)) = tokio::time::timeout(LINKS_TIMEOUT, SwarmLinks::fetch(client)).await else { return };
    if let Some((one, other)) = links.pair_relayed_by(manager) {
        eprintln!(
            "WARNING: {one} reaches {other} through {manager}. Unless both reach another manager on 2377/udp, their traffic \
             stops or is no longer encrypted: check with skep network verify --all-nodes"
        );
    }
}

/// Warns unless the leader admits the node soon. That is no failure, because the node keeps trying, and scripts may
/// open its port afterwards.
pub(super) async fn watch_promotion(client: &Client, name: &str) {
    let started = Instant::now();
    loop {
        match fetch_node(client, name).await {
            Ok(node) if (is_promotion_pending(&node) || is_learner(&node)) && started.elapsed() < ADMISSION_TIMEOUT => {
            }
            Ok(node) => return warn_if_promotion_is_pending(&node),
            Err(error) => return eprintln!("WARNING: cannot check that {name} has become a manager: {error}"),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

pub(super) fn warn_if_promotion_is_pending(node: &Node) {
    if is_promotion_pending(node) {
        eprintln!(
            "WARNING: {name} is not a manager yet. The other managers must reach it on 2377/tcp; behind NAT, run 'skep \
             swarm address --advertise-addr PUBLIC_IP' there. To keep it a worker, run 'skep node demote {name}'.",
            name = node.description.hostname
        );
    }
}

fn is_promotion_pending(node: &Node) -> bool {
    node.spec.role == "manager" && node.status.state == "ready" && node.manager_status.is_none()
}

/// Whether the node has been admitted, but does not vote yet.
fn is_learner(node: &Node) -> bool {
    node.manager_status.as_ref().is_some_and(|status| !matches!(&*status.reachability, "reachable" | "unreachable"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_constraint_excludes_a_role_with_either_operator() {
        for constraint in ["node.role==worker", "node.role != manager", "Node.Role == Worker"] {
            assert!(excludes_role(constraint, "manager") && !excludes_role(constraint, "worker"), "{constraint}");
        }
        assert!(!excludes_role("node.labels.role==worker", "manager"));
    }
}
