//! Warns about service data that `volume rm`, `volume prune` and `node rm` would destroy, and asks for confirmation on
//! a terminal.

use super::swarm_volumes::{VolumeCopyRow, try_list_volume_copies};
use crate::client::{build_query_string, encode_filters, encode_path_segment};
use crate::cmd::ask_confirmation;
use crate::flags::{PruneFlags, RemoveFlags};
use crate::{Client, CommandResult, terminal};
use anyhow::anyhow;
use skep_api_types::node::Node;
use skep_api_types::service::Service;
use skep_api_types::volume::{Volume, VolumeList};

/// Whether to prompt the user. Both stdin and stdout must be terminals, so that scripts that capture the output are
/// never prompted.
fn can_prompt(force: bool) -> bool {
    !force && terminal::can_ask()
}

pub(super) async fn confirm_volume_removal(client: &Client, flags: &RemoveFlags) -> CommandResult {
    if !can_prompt(flags.force) {
        return Ok(());
    }
    let mut lost = list_unused_service_volumes(client, &[]).await?;
    lost.retain(|(name, _)| flags.names.contains(name));
    if lost.is_empty() || ask_confirmation(false, &format_data_loss_warning(&lost)) {
        return Ok(());
    }
    Err(anyhow!("nothing was removed").into())
}

/// Returns the warning for the confirmation prompt of `volume prune`.
pub(super) async fn build_prune_warning(client: &Client, flags: &PruneFlags) -> CommandResult<String> {
    if !flags.all {
        return Ok("This will remove anonymous local volumes not used by at least one container.".to_owned());
    }
    let warning = "This will remove all local volumes not used by at least one container.".to_owned();
    if !can_prompt(flags.force) {
        return Ok(warning);
    }
    let labels: Vec<String> = flags.filter.iter().filter(|filter| filter.starts_with("label=")).cloned().collect();
    let lost = list_unused_service_volumes(client, &labels).await?;
    Ok(if lost.is_empty() { warning } else { format!("{warning}\n{}", format_data_loss_warning(&lost)) })
}

fn format_data_loss_warning(lost: &[(String, String)]) -> String {
    let lines: String = lost.iter().map(|(name, facts)| format!("\n  - {name} ({facts})")).collect();
    format!(
        "This deletes the data of services:{lines}\nA service that names one of these volumes waits until you restore or \
         abandon it."
    )
}

/// Lists the volumes on this node that no container uses but that could hold a service's latest data. Returns each
/// volume's name and a description for the `volume prune` warning.
async fn list_unused_service_volumes(client: &Client, labels: &[String]) -> CommandResult<Vec<(String, String)>> {
    let given = [labels, &["dangling=true".to_owned()]].concat();
    let unused: VolumeList = client
        .get_decoded(&format!("/volumes{}", build_query_string(&[("filters", &encode_filters(&given)?)])))
        .await?;
    let own_id = client.fetch_system_info().await?.swarm.node_id;
    let swarm = try_list_volume_copies(client).await?;
    let facts = |volume: &Volume| match &swarm {
        Some(all) => {
            let is_it = |copy: &&VolumeCopyRow| {
                copy.may_hold_newest_data() && copy.node_id() == own_id && volume.name == copy.name()
            };
            all.iter().find(is_it).map(describe_volume_copy)
        }
        // A worker only has the status that its tasks and the leader recorded on the volume.
        None => {
            let used_by = volume.status.used_by.as_ref().filter(|_| volume.status.stale_since.is_none());
            used_by.map(|slot| format!("last used by {slot}"))
        }
    };
    Ok(unused.volumes.iter().filter_map(|volume| Some((volume.name.clone(), facts(volume)?))).collect())
}

fn describe_volume_copy(copy: &VolumeCopyRow) -> String {
    if !copy.is_current() {
        return "the current copy is missing or in doubt, so this may be the newest".to_owned();
    }
    let place = if copy.0.is_backup_on_same_node { ", on the same node" } else { "" };
    let facts = [
        copy.format_used_by_services().replace(['(', ')'], ""),
        copy.format_size(),
        format!("last backup: {}{place}", copy.format_last_backup()),
    ];
    facts.into_iter().filter(|fact| !fact.is_empty()).collect::<Vec<_>>().join(", ")
}

/// Asks for confirmation before removing nodes that hold the latest data of a service. Without a terminal, prints a
/// warning instead of asking.
pub(crate) async fn confirm_node_removal(client: &Client, names: &[String], force: bool) -> CommandResult {
    let mut nodes = Vec::new();
    for name in names {
        // The removal itself reports a missing node.
        nodes.extend(client.get_decoded::<Node>(&format!("/nodes/{}", encode_path_segment(name))).await.ok());
    }
    if nodes.is_empty() {
        return Ok(());
    }
    let copies = try_list_volume_copies(client).await?.unwrap_or_default();
    let services: Vec<Service> = client.get_decoded("/services").await?;
    let mut parts = Vec::from_iter(describe_leaving_volumes(&nodes, &copies));
    parts.extend(describe_leaving_directories(&nodes, &services));
    if parts.is_empty() {
        return Ok(());
    }
    for node in nodes.iter().filter(|node| force && node.status.state == "ready") {
        parts.push(format!(
            "Node {} is up, and its removal stops no task there. To end their writes, run skep swarm leave on it, or \
             switch it off.",
            node.description.hostname
        ));
    }
    let warning = parts.join("\n");
    if !can_prompt(force) {
        eprintln!("WARNING: {warning}");
        return Ok(());
    }
    if ask_confirmation(false, &warning) { Ok(()) } else { Err(anyhow!("nothing was removed").into()) }
}

fn describe_leaving_volumes(nodes: &[Node], copies: &[VolumeCopyRow]) -> Option<String> {
    let mut lines = String::new();
    let mut has_standby = false;
    for node in nodes {
        for copy in copies.iter().filter(|copy| copy.may_hold_newest_data() && node.id == copy.node_id()) {
            has_standby |= copy.has_complete_standby();
            lines.push_str(&format!("\n  - {} on {} ({})", copy.name(), copy.node_name(), describe_volume_copy(copy)));
        }
    }
    let failover = if has_standby { "\nskep volume failover SERVICE continues from a standby." } else { "" };
    (!lines.is_empty()).then(|| format!(
        "The only current copy of these volumes leaves the swarm with its node:{lines}\nA service that stays with one \
         of them waits until that machine joins again, or you restore or abandon the volume.{failover}"
    ))
}

fn describe_leaving_directories(nodes: &[Node], services: &[Service]) -> Option<String> {
    let mut lines = String::new();
    for node in nodes {
        let is_there = |service: &&Service| {
            service.extensions.as_ref().is_some_and(|it| it.bind_mount_nodes.contains_key(&node.id))
        };
        for service in services.iter().filter(is_there) {
            lines.push_str(&format!("\n  - {} on {}", service.spec.name, node.description.hostname));
        }
    }
    (!lines.is_empty()).then(|| format!(
        "The directories that these services mount leave the swarm with their node:{lines}\nskep service why SERVICE \
         says how to go on without it."
    ))
}
