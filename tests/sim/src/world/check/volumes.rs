//! A volume has one writer, no task starts on a copy that lacks acknowledged rows, the last copy of a row is never deleted
//! unasked, and moves take whole units to nodes that have room.

use super::{Check, Verdict};
use crate::world::World;
use crate::world::storage::VOLUME_BYTES;
use skep_cluster::standbys::find_standby_on_node;
use skep_cluster::store::Store;
use skep_cluster::store_command::{Object, Write};
use skep_model::Timestamp;
use skep_model::node::Node;
use skep_model::volume::{VolumeMove, VolumeState};
use skep_model::volume_mounts::SlotVolumeMounts;
use std::collections::BTreeSet;

pub(super) struct Volumes;

impl Check for Volumes {
    fn name(&self) -> &'static str {
        "volumes"
    }

    fn tick(&mut self, world: &World) -> Verdict {
        let Some(storage) = &world.storage else { return Ok(()) };
        for (number, node) in world.nodes.iter().enumerate() {
            let mut written = BTreeSet::new();
            let running = node.agent.containers().into_iter().filter(|container| container.running);
            for name in running.flat_map(|container| SlotVolumeMounts::for_task(&container.task).volume_names()) {
                if !written.insert(name.clone()) {
                    return Err(format!("two tasks write to {name} on node {number}"));
                }
            }
        }
        storage.loss.clone().map_or(Ok(()), Err)
    }

    fn planned(&mut self, snapshot: &Store, writes: &[Write], _now: Timestamp) -> Verdict {
        for write in writes {
            let Write::Put { object: Object::Node(node), .. } = write else { continue };
            let Some(before) = snapshot.node(node.id.as_str()) else { continue };
            let is_new = |moving: &&VolumeMove| before.moves.iter().all(|known| known.id != moving.id);
            node.moves.iter().filter(is_new).try_for_each(|moving| check_move(snapshot, node, moving))?;
        }
        Ok(())
    }
}

fn check_move(store: &Store, from: &Node, moving: &VolumeMove) -> Verdict {
    let is_here = |name: &str| {
        let mut records = store.volumes_by_name(name).filter(|record| record.state == VolumeState::Created);
        records.any(|record| {
            record.node == from.id && from.copies.get(name).is_some_and(|copy| copy.created == record.copy)
        })
    };
    if is_here("data") && is_here("wal") && moving.volumes.contains("data") != moving.volumes.contains("wal") {
        return Err(format!("a move takes only {:?} of a database's volumes", moving.volumes));
    }
    let space = store.node(moving.to.as_str()).and_then(|to| to.volume_space_bytes);
    // A complete standby becomes the volumes, and needs no more room.
    let standby = find_standby_on_node(store, &from.id, &moving.volumes, &moving.to);
    let needs_room = standby.is_none_or(|standby| standby.snapshot.is_none());
    if needs_room && space.is_some_and(|space| space < VOLUME_BYTES) && !from.copies.is_empty() {
        return Err(format!("a move goes to node {}, which has no room", moving.to));
    }
    Ok(())
}
