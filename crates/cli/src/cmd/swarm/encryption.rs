//! The checks before `swarm update` changes the encryption between the nodes.

use super::plain_check::{Obstacle, find_obstacle};
use crate::cmd::conflict_retry::retry_on_conflict;
use crate::cmd::network::links::{SwarmLinks, describe_problem};
use crate::cmd::service::skep_label_flags::set_label;
use crate::flags::swarm::SwarmUpdateFlags;
use crate::{Client, CommandResult};
use anyhow::anyhow;
use skep_api_types::network::{NetworkVerifyResponse, PortBehindLink};
use skep_api_types::node::Node;
use skep_api_types::swarm::ClusterInfo;
use skep_model::feature_level::FeatureLevel;
use skep_model::node_link::{ENCRYPTION_LABEL, PLAIN_CHECK_LABEL};

/// Makes sure that the new setting cuts no pair of nodes off.
pub(super) async fn prepare_update(client: &Client, flags: &SwarmUpdateFlags) -> CommandResult {
    let wanted = flags.settings.encryption.as_deref();
    if wanted.is_none() && !flags.rotate_link_keys {
        return Ok(());
    }
    // On a worker, this gives the usual error.
    let swarm: ClusterInfo = client.get_decoded("/swarm").await?;
    let present = fetch_setting(client).await?;
    if flags.rotate_link_keys && wanted.unwrap_or(&present) == "off" {
        return Err(anyhow!("the keys are not in use, because encryption is off: add --encryption preferred").into());
    }
    let nodes: Vec<Node> = client.get_decoded("/nodes").await?;
    let (mut outdated, current): (Vec<_>, Vec<_>) = nodes.into_iter().partition(|node| {
        FeatureLevel::parse(&node.description.engine.engine_version).is_some_and(|it| it < FeatureLevel::NODE_LINK)
    });
    // An older leader would hand out no keys.
    outdated
        .retain(|node| wanted == Some("required") || (wanted == Some("preferred") && node.manager_status.is_some()));
    if let Some(node) = outdated.first() {
        return Err(anyhow!("this setting needs skep 0.5: first upgrade {}", node.description.hostname).into());
    }
    if flags.rotate_link_keys || wanted != Some(&present) {
        require_responses(client, &current).await?;
    }
    if wanted == Some("off") && present != "off" {
        require_plain_paths(client, &current, swarm.data_path_port).await?;
        return require_open_ports(client).await;
    }
    if wanted != Some("required") || present == "required" {
        return Ok(());
    }
    if present == "off" {
        retry_on_conflict(|| set_swarm_label(client, ENCRYPTION_LABEL, "preferred")).await?;
    }
    eprintln!("Checking the link between the nodes...");
    let links = SwarmLinks::wait_until_settled(client, true).await?;
    if links.all_work() {
        return Ok(());
    }
    // A small MTU outside the link is not what stands in the way.
    let cause = links.problems().min_by_key(|problem| !problem.unencrypted && !problem.blocks_traffic);
    let reason = cause.map_or_else(|| "see skep network verify --all-nodes".into(), describe_problem);
    Err(anyhow!("encryption is preferred, and cannot be required yet: {reason}").into())
}

/// The leader refuses a change while a node is not ready, but takes some seconds to notice one that hangs.
async fn require_responses(client: &Client, nodes: &[Node]) -> CommandResult {
    let all: NetworkVerifyResponse = client.get_decoded("/skep/networks/verify?all=1").await?;
    for node in nodes.iter().filter(|node| node.status.state == "ready") {
        let name = &node.description.hostname;
        let report = all.nodes.iter().flatten().find(|report| report.hostname == *name);
        if let Some(reason) = report.map_or(Some("it has sent no report"), |report| report.error.as_deref()) {
            return Err(anyhow!(
                "node {name} does not respond, and the change could cut its tasks off ({reason}): run 'skep doctor' there"
            )
            .into());
        }
    }
    Ok(())
}

async fn require_plain_paths(client: &Client, nodes: &[Node], port: u16) -> CommandResult {
    eprintln!("Checking {port}/udp between the nodes...");
    retry_on_conflict(|| set_swarm_label(client, PLAIN_CHECK_LABEL, "true")).await?;
    let ready = nodes.iter().filter(|node| node.status.state == "ready");
    let obstacle = find_obstacle(client, ready.map(|node| node.description.hostname.clone()).collect()).await;
    retry_on_conflict(|| set_swarm_label(client, PLAIN_CHECK_LABEL, "")).await?;
    let reason = match obstacle? {
        None => return Ok(()),
        Some(Obstacle::NoReport(name)) => format!("node {name} does not respond: run 'skep doctor' there"),
        Some(Obstacle::NeedsLink([one, other])) => format!(
            "{one} reaches {other} only through the link: their advertised addresses must be of one IP family, with \
             {port}/udp open between them for packets as large as the MTU of their interfaces, and for fragments if \
             that is below 1350"
        ),
    };
    Err(anyhow!("encryption stays on, because {reason}").into())
}

async fn require_open_ports(client: &Client) -> CommandResult {
    let closed: Vec<PortBehindLink> = client.get_decoded("/skep/networks/ports-behind-link").await?;
    if closed.is_empty() {
        return Ok(());
    }
    let ports = Vec::from_iter(closed.iter().map(|it| format!("{}/tcp on {}", it.port, it.hostname))).join(", ");
    Err(anyhow!(
        "encryption stays on, because HTTPS routes or leases reach some nodes only through the link: open {ports} for the \
         other nodes"
    )
    .into())
}

/// # Errors
/// The daemon is of a version that would store the setting and ignore it.
pub(super) async fn fetch_setting(client: &Client) -> CommandResult<String> {
    let setting = client.get_decoded::<NetworkVerifyResponse>("/skep/networks/verify").await?.link.encryption;
    if setting.is_empty() {
        return Err(anyhow!("encryption between nodes needs skep 0.5: upgrade the daemon").into());
    }
    Ok(setting)
}

async fn set_swarm_label(client: &Client, label: &str, value: &str) -> CommandResult {
    let swarm = client.get_lossless::<ClusterInfo>("/swarm").await?;
    let mut spec = swarm.editable_spec();
    set_label(spec.labels.get_or_insert_default(), label, value.to_owned());
    client.post(&format!("/swarm/update?version={}", swarm.meta.version.index), spec).await.map(drop)
}
