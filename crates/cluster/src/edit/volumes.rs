//! Volumes of nodes: their reports, and the steps of a move from one node to another.

use super::{invalid, not_found, precondition};
use crate::command::{Object, Write};
use crate::ids::IdSource;
use crate::plan::{move_refusal, volume_group};
use crate::store::Store;
use crate::volumes::{holds, move_of, of_slot};
use skep_model::id::NodeId;
use skep_model::node::Node;
use skep_model::volume::{MovePhase, VolumeMove};
use skep_model::{Error, Result};
use std::collections::BTreeSet;
use std::sync::Arc;

fn find(store: &Store, id: &NodeId) -> Result<Node> {
    store.node(id.as_str()).map(|node| Node::clone(node)).ok_or_else(|| not_found("node", id.as_str()))
}

fn put(node: Node) -> Write {
    Write::put(Object::Node(Arc::new(node)))
}

/// Records a node's volumes. A move is over once they are gone from the node that they left.
///
/// # Errors
/// The node is not in the swarm.
pub fn node_volumes(store: &Store, id: &NodeId, volumes: &BTreeSet<String>) -> Result<Vec<Write>> {
    let mut node = find(store, id)?;
    if node.volumes == *volumes {
        return Ok(Vec::new());
    }
    node.volumes.clone_from(volumes);
    node.moves.retain(|moving| !moving.volumes.is_disjoint(volumes));
    Ok(vec![put(node)])
}

/// Begins to move a volume, with those that its tasks use beside it.
///
/// # Errors
/// It is not on `from`, moves already, or cannot be used on `to`.
pub fn move_volume(
    store: &Store,
    volume: &str,
    from: &NodeId,
    to: &NodeId,
    ids: &mut dyn IdSource,
) -> Result<(VolumeMove, Vec<Write>)> {
    let (mut node, target) = (find(store, from)?, find(store, to)?);
    if !holds(&node, volume) {
        return Err(Error::not_found(format!("node {} has no volume {volume} on its disk", node.description.hostname)));
    }
    if from == to {
        return Err(invalid(format!("volume {volume} is on node {} already", node.description.hostname)));
    }
    let volumes = volume_group(store, &node, BTreeSet::from([volume.to_owned()]));
    node.moves.retain(|moving| moving.phase != MovePhase::Failed || moving.volumes.is_disjoint(&volumes));
    let is_moving = move_of(&node, &volumes).map(|_| "it is being moved already".to_owned());
    if let Some(reason) = is_moving.or_else(|| move_refusal(store, &node, &target, &volumes)) {
        return Err(precondition(format!("cannot move volume {volume}: {reason}")));
    }
    let moving =
        VolumeMove { id: ids.swarm_id(), volumes, to: to.clone(), phase: MovePhase::Copying, ..VolumeMove::default() };
    node.moves.push(moving.clone());
    Ok((moving, vec![put(node)]))
}

/// Takes a move from the phase in `seen` to `next`; `None` forgets it. With [`MovePhase::Removing`] the slots
/// whose volumes these are get their new home in the same command.
///
/// # Errors
/// It is in another phase by now, or gone.
pub fn advance_move(
    store: &Store,
    from: &NodeId,
    seen: &VolumeMove,
    next: Option<MovePhase>,
    error: &str,
) -> Result<Vec<Write>> {
    let mut node = find(store, from)?;
    let at = node.moves.iter().position(|moving| (&moving.id, moving.phase) == (&seen.id, seen.phase));
    let at = at.ok_or_else(|| Error::conflict("the move has gone on meanwhile"))?;
    match next {
        Some(phase) => (node.moves[at].phase, node.moves[at].error) = (phase, error.to_owned()),
        None => drop(node.moves.remove(at)),
    }
    let mut writes = vec![put(node)];
    for present in store.services().filter(|_| next == Some(MovePhase::Removing)) {
        let mut service = skep_model::service::Service::clone(present);
        for (slot, home) in service.homes.iter_mut().filter(|(_, home)| *home == from) {
            // Clients, and so templates, count a job's slots from 0.
            let slot = slot.parse::<u64>().unwrap_or(0).saturating_sub(u64::from(present.spec.mode.is_job()));
            if !of_slot(&present.spec.task, &present.spec.name, slot).is_disjoint(&seen.volumes) {
                home.clone_from(&seen.to);
            }
        }
        writes.extend((service != **present).then(|| Write::put(Object::Service(Arc::new(service)))));
    }
    Ok(writes)
}
