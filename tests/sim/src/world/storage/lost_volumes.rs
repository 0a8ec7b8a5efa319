//! The choices that a restore or a lost disk leaves to a person. The operator makes no others, so a swarm that fails to
//! recognise an intact volume or standby never comes to rest.

use super::Storage;
use crate::world::World;
use skep_cluster::standbys::{failover_copy, failover_obstacle, find_standby_of_record};
use skep_cluster::volumes::{VolumeCopyStatus, list_volume_copies};
use skep_cluster::{Store, Write, edit};
use skep_model::Result;
use skep_model::node::NodeState;
use skep_model::service::{ServiceMode, ServiceSpec};
use skep_model::standby::FailoverCause;
use skep_model::volume::{Volume, VolumeState};

/// Returns the operator's next request, which is empty while it is the swarm's turn, or `None` if nothing is left.
pub(super) fn recover(
    world: &mut World,
    storage: &mut Storage,
    leader: usize,
    store: &Store,
) -> Option<Result<Vec<Write>>> {
    // A node that had only just joined when the backup was made has no name by which its machine could be recognised.
    let mut former_nodes = store.nodes().filter(|node| world.number_of(&node.id).is_none());
    if let Some(nameless) = former_nodes.find(|node| node.description.hostname.is_empty()) {
        return Some(edit::remove_node(store, &nameless.id, false));
    }
    let listed = list_volume_copies(store);
    let is_usable = |record: &Volume| {
        let mut own = listed.iter().filter(|copy| copy.name == record.name && copy.node_id == record.node);
        own.any(|copy| copy.status == VolumeCopyStatus::Current && copy.node_state == Some(NodeState::Ready))
    };
    if let Some(record) = store.volumes().find(|record| record.state == VolumeState::Created && !is_usable(record)) {
        return Some(replace_copy(world, storage, leader, store, record));
    }
    if let Some(former) = store.nodes().find(|node| world.number_of(&node.id).is_none()) {
        return Some(edit::remove_node(store, &former.id, false));
    }
    // The store has no record of a volume that was first used after the backup.
    let is_contested = |name: &&String| {
        store.volumes_by_name(name).all(|record| record.node.is_empty())
            && store.tasks().any(|task| task.is_active() && task.status.err.contains(&format!("volume use {name} ")))
    };
    let name = storage.acknowledged.keys().find(is_contested)?.clone();
    Some(use_newest_copy(world, storage, leader, store, &name))
}

fn replace_copy(
    world: &mut World,
    storage: &mut Storage,
    leader: usize,
    store: &Store,
    record: &Volume,
) -> Result<Vec<Write>> {
    let copies: Vec<_> = storage.disks.iter().filter_map(|disk| disk.get(&record.name)).collect();
    if let Some(own) = copies.iter().find(|copy| copy.created == record.copy) {
        let is_beyond_doubt = copies.len() == 1 && !own.stale_since.is_set();
        if world.number_of(&record.node).is_none() || is_beyond_doubt {
            return Ok(Vec::new());
        }
    } else if let Some(standby) = find_standby_of_record(store, record) {
        let mut mirrors = storage.mirrors.iter().filter_map(|mirrors| mirrors.get(standby.id.as_str()));
        let is_found = failover_copy(store, standby).is_some_and(|(node, _)| node.status.state == NodeState::Ready);
        if mirrors.any(|mirror| mirror.can_replace(standby))
            && (!is_found || failover_obstacle(store, standby).is_none())
        {
            return edit::begin_failover(store, standby.id.as_str(), FailoverCause::Manual, world.clock(leader));
        }
    }
    // The refusal tells the operator to stop the service first.
    use_newest_copy(world, storage, leader, store, &record.name).or_else(|refusal| {
        let service = record.users.keys().find_map(|name| store.service_by_name(name));
        let service = service.filter(|_| refusal.message.contains("service stop")).ok_or(refusal)?;
        let spec = ServiceSpec { mode: ServiceMode::Replicated { replicas: 0 }, ..service.spec.clone() };
        edit::update_service(store, &service.id, service.meta.version, spec, false, world.clock(leader))
    })
}

/// Chooses the copy with the latest row, or abandons a volume that has no copy.
fn use_newest_copy(
    world: &mut World,
    storage: &mut Storage,
    leader: usize,
    store: &Store,
    name: &str,
) -> Result<Vec<Write>> {
    let now = world.clock(leader);
    let newest =
        storage.disks.iter().enumerate().filter_map(|(node, disk)| Some((disk.get(name)?.last_row, node))).max();
    world.note(format_args!("operator: goes on with row and node {newest:?} of {name}"));
    if newest.map(|(row, _)| row) != storage.acknowledged.get(name).copied() {
        storage.given_up.insert(name.to_owned());
    }
    match newest {
        Some((_, node)) => {
            edit::set_current_volume_copy(store, (name, None), &world.nodes[node].id, now, &mut world.ids)
        }
        None => edit::abandon_volume(store, (name, None), now, &mut world.ids),
    }
}
