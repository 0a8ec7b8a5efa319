//! Explains why a service's volumes cannot be used, and suggests a command for each remedy.

use super::standbys::{explain_standbys, is_failover_expected};
use super::volume_reuse::other_service_writes_volume_warning;
use crate::labels::service::parse_backup_plan;
use crate::plan::node_suitability::find_replacement;
use crate::plan::volumes::placement::{find_out_of_sync_volume_pair, volume_records_of_slot};
use crate::standbys::original_of_former_standby;
use crate::store::Store;
use crate::volumes::disk_restore::{explain_doubt, is_from_before_restore, last_restore, possible_successors};
use crate::volumes::{
    VolumeAvailability, concurrent_write_risk_warning, find_volume_record_on_node, has_volume_affinity,
    is_volume_copy_stale, node_has_current_copy, node_has_volume, volume_availability,
};
use skep_model::Timestamp;
use skep_model::node::{Node, NodeState};
use skep_model::service::{Service, ServiceMode};
use skep_model::task::{Task, TaskState};
use skep_model::volume::Volume;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Maximum number of volumes whose problems are explained. Also limits how many copies on other nodes are suggested as
/// a substitute for each volume.
const LISTED_MAX: usize = 5;

/// Returns the lines of `service why` about volumes.
pub(crate) fn explain_volume_problems(store: &Store, service: &Service, now: Timestamp) -> Vec<String> {
    let mut lines: Vec<String> = concurrent_write_risk_warning(service).into_iter().collect();
    if !has_volume_affinity(service) {
        return lines;
    }
    lines.extend(explain_standbys(store, service, now));
    if let Some(task) = store.tasks_of_service(service.id.as_str()).find(|task| task.is_active()) {
        let records = volume_records_of_slot(store, service, task);
        lines.extend(
            records.iter().filter_map(|record| other_service_writes_volume_warning(store, service, task, record)),
        );
    }
    let tasks = store.tasks_of_service(service.id.as_str());
    // After a restore from a disk snapshot, a task may also be frozen or running on a copy that is in doubt.
    let is_in_doubt = |task: &Task| {
        last_restore(store).is_some()
            && volume_records_of_slot(store, service, task).iter().any(|record| explain_doubt(store, record).is_some())
    };
    let waiting =
        tasks.filter(|task| task.is_active() && (task.status.state < TaskState::Assigned || is_in_doubt(task)));
    let awaited: Vec<_> = waiting.map(|task| volume_records_of_slot(store, service, task)).collect();
    for (replaced, kept) in awaited.iter().filter_map(|records| find_out_of_sync_volume_pair(records)).take(LISTED_MAX)
    {
        lines.extend(suggest_volume_mismatch_fixes(store, replaced, kept));
    }
    let records: BTreeMap<_, Arc<Volume>> =
        awaited.into_iter().flatten().map(|record| ((record.name.clone(), record.id.clone()), record)).collect();
    let unattended = records.values().filter(|record| !is_failover_expected(store, record, now));
    let troubled =
        unattended.map(|record| suggest_recovery_commands(store, service, record)).filter(|ways| !ways.is_empty());
    lines.extend(troubled.take(LISTED_MAX).flatten());
    lines
}

/// Suggests commands for a replica whose two volumes hold data from different times, because a user switched the volume
/// `replaced` to another node's copy but not the volume `kept`. The commands either undo that switch or switch `kept`
/// too.
fn suggest_volume_mismatch_fixes(store: &Store, replaced: &Volume, kept: &Volume) -> Vec<String> {
    if volume_availability(store, kept) != VolumeAvailability::Present {
        return Vec::new();
    }
    let mut lines = Vec::new();
    for (record, target) in [(replaced, kept), (kept, replaced)] {
        if store.node(target.node.as_str()).is_some_and(|node| has_alternative_volume_copy(store, record, node)) {
            let host = &target.hostname;
            let from = cli_flag_selecting_volume(store, record);
            lines.push(format!("to use the copies on node {host}: skep volume use{from} {} {host}", record.name));
        }
    }
    let name = &kept.name;
    let old_host = &kept.hostname;
    let new_host = &replaced.hostname;
    let from = cli_flag_selecting_volume(store, kept);
    lines.push(format!(
        "to restore volume {name} too: skep volume restore --node {new_host} --from {old_host} {name} FILE"
    ));
    lines.push(format!("to combine the volumes as they are: skep volume move{from} {name} {new_host}"));
    lines
}

fn suggest_recovery_commands(store: &Store, service: &Service, record: &Volume) -> Vec<String> {
    let name = &record.name;
    let host = &record.hostname;
    let may_still_run = store.tasks_of_node(record.node.as_str()).any(|it| it.stranded && it.service_id == service.id);
    let first = match volume_availability(store, record) {
        VolumeAvailability::NotCreated | VolumeAvailability::Present | VolumeAvailability::Unmarking => {
            return Vec::new();
        }
        VolumeAvailability::NodeDown => {
            match store.node(record.node.as_str()).and_then(|old| find_replacement(store, old)) {
                Some(new) => format!(
                    "volume {name} is on node {host} ({}), which is down and seems to have been replaced: the new {host} \
                 ({}) does not have that copy",
                    record.node, new.id
                ),
                None if may_still_run => {
                    format!(
                        "volume {name} is on node {host}, which is down: start that node to keep all data. If only its \
                         daemon is down, the task still runs and writes there"
                    )
                }
                None => format!("volume {name} is on node {host}, which is down: start that node to keep all data"),
            }
        }
        VolumeAvailability::NodeRemoved if store.nodes().any(|node| node.description.hostname == *host) => format!(
            "volume {name} was last seen on node {host}, but the node that now has this name does not have that copy: \
             it is another machine, or the volume was moved or removed since"
        ),
        VolumeAvailability::NodeRemoved => format!(
            "volume {name} is on node {host}, which is not in the swarm: to keep all data, let that machine join \
             again (skep swarm leave --force, then skep swarm join)"
        ),
        VolumeAvailability::Missing => {
            format!(
                "volume {name} is gone from node {host}: it was removed there, the disk was replaced, or it was moved after the backup from which the swarm was restored"
            )
        }
        VolumeAvailability::Superseded => match explain_doubt(store, record) {
            // The doubt may end by itself, and not all copies are known yet.
            Some(_) if last_restore(store).is_some_and(|restore| restore.is_collecting) => return Vec::new(),
            Some(doubt) => format!("the swarm was restored, and volume {name} on node {host} may be stale: {doubt}"),
            None => format!(
                "volume {name} on node {host} was replaced by another copy after the swarm's backup was made: choose \
                 the newer copy, once its node is in the swarm"
            ),
        },
    };
    let from = cli_flag_selecting_volume(store, record);
    let mut lines = vec![first];
    let service_name = &service.spec.name;
    let is_user =
        |task: &Arc<Task>| task.service_id == service.id && task.is_active() && task.status.state == TaskState::Running;
    if explain_doubt(store, record).is_some() && store.tasks_of_node(record.node.as_str()).any(is_user) {
        lines.push(format!(
            "a task uses that copy: to go on with any other, run skep service stop {service_name} first, and skep \
             service start {service_name} afterwards"
        ));
    }
    let others = store.nodes().filter(|node| has_alternative_volume_copy(store, record, node));
    lines.extend(others.take(LISTED_MAX).map(|node| {
        let other = &node.description.hostname;
        let copy = describe_volume_copy(store, node, name);
        let is_ambiguous = store.nodes().filter(|node| node.description.hostname == *other).count() > 1;
        let target = if is_ambiguous { node.id.as_str() } else { other };
        format!("to go on with the copy on node {other} ({copy}): skep volume use{from} {name} {target}")
    }));
    for (node, _) in possible_successors(store, record) {
        if let Some(other) =
            find_volume_record_on_node(store, node, name).filter(|other| node_has_current_copy(other, node))
        {
            let host = &node.description.hostname;
            lines.push(format!(
                "to go on with the copy on node {host}, once {} is removed: skep volume use{from} {name} {host}",
                other.last_user
            ));
        }
    }
    if is_from_before_restore(store, record) {
        lines.push(
            "if it went to a node that is away: start that node. A node that joined after the backup must leave \
             the swarm and join again"
                .into(),
        );
    }
    lines.extend(suggest_former_standby(store, record));
    let plan = parse_backup_plan(&service.spec.labels).ok().flatten();
    let directory =
        plan.as_ref().filter(|plan| plan.repository.is_some() && plan.to.starts_with('/')).map(|plan| &plan.to);
    let condition =
        directory.map(|to| format!(", if NODE has {to} of the volume's node, or a copy of it")).unwrap_or_default();
    let restore = match plan.and_then(|plan| plan.repository) {
        Some(_) if service.spec.mode == (ServiceMode::Replicated { replicas: 1 }) => {
            format!("service restore --node NODE {service_name} latest")
        }
        // `service restore` would also stop the other replicas.
        Some(_) => {
            let replica = &record.last_user;
            format!("volume restore --node NODE{from} --backup latest --replica {replica} {name} {service_name}")
        }
        None => format!("volume restore --node NODE{from} {name} FILE"),
    };
    lines.push(format!("to go on from a backup{condition}: skep {restore}"));
    lines.push(format!("to give up its data and start empty: skep volume abandon{from} {name}"));
    lines
}

/// Suggests the newest volume that was made from a standby of `record`.
fn suggest_former_standby(store: &Store, record: &Volume) -> Option<String> {
    let name = &record.name;
    let nodes = store.nodes().filter(|node| node.status.state != NodeState::Down);
    let volumes = nodes.flat_map(|node| node.volumes.iter().map(|volume| (volume, &node.description.hostname)));
    let (volume, host) = volumes.filter(|(volume, _)| original_of_former_standby(volume) == Some(name)).max()?;
    let from = cli_flag_selecting_volume(store, record);
    Some(format!(
        "to go on with its former standby: skep volume backup --node {host} {volume} FILE, then skep volume restore \
         --node {host}{from} {name} FILE"
    ))
}

/// Returns the `--from` flag that selects `record` in a command, or nothing if no other volume has its name.
fn cli_flag_selecting_volume(store: &Store, record: &Volume) -> String {
    let is_ambiguous = store.volumes_by_name(&record.name).filter(|other| other.is_binding).count() > 1;
    if is_ambiguous { format!(" --from {}", record.hostname) } else { String::new() }
}

/// Whether `node` has a copy of the volume that could replace the copy that services use now.
fn has_alternative_volume_copy(store: &Store, record: &Volume, node: &Node) -> bool {
    let is_of_another = |other: &Arc<Volume>| other.id != record.id && node_has_current_copy(other, node);
    node.status.state != NodeState::Down
        && node_has_volume(node, &record.name)
        && !find_volume_record_on_node(store, node, &record.name).is_some_and(is_of_another)
}

fn describe_volume_copy(store: &Store, node: &Node, name: &str) -> String {
    let mut facts = Vec::new();
    if is_volume_copy_stale(store, node, name) || node.copies.get(name).is_some_and(|copy| copy.stale_since.is_set()) {
        facts.push("stale".to_owned());
    }
    match node.copies.get(name) {
        None => facts.push("content unknown".to_owned()),
        Some(copy) => {
            facts.push(format!("created {}", copy.created.to_chrono().format("%Y-%m-%d %H:%M UTC")));
            match copy.size_bytes {
                _ if !copy.has_content => facts.push("empty".to_owned()),
                Some(bytes) => facts.push(skep_units::size::format_decimal(bytes as f64)),
                None => {}
            }
        }
    }
    facts.join(", ")
}
