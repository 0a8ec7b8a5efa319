//! Brings the records of volumes up to date after the managers were restored from a disk snapshot.

use crate::plan::draft_plan::DraftPlan;
use crate::store::Store;
use crate::volumes::disk_restore::{last_restore, last_user, possible_successors};
use crate::volumes::{find_volume_record_on_node, is_volume_used_by_slot, node_has_current_copy, set_current_copy};
use skep_model::node::Node;
use skep_model::volume::Volume;
use skep_model::volume_mounts::SlotVolumeMounts;
use std::sync::Arc;
use std::time::Duration;

/// Longer than the longest pause between an agent's attempts to connect.
const COLLECTING_TIME: Duration = Duration::from_secs(10);

pub(crate) fn follow_volumes_after_disk_restore(draft: &mut DraftPlan<'_>) {
    let Some(restore) = last_restore(&draft.store) else { return };
    if restore.is_collecting {
        let ends_at = restore.at.saturating_add(COLLECTING_TIME);
        if draft.now < ends_at {
            return draft.schedule_replan(ends_at);
        }
        return draft.edit_cluster(|cluster| cluster.disk_restore.get_or_insert_default().is_collecting = false);
    }
    if !restore.unknown_hosts.is_empty() || restore.unheard.iter().any(|id| draft.store.node(id.as_str()).is_some()) {
        return;
    }
    let records = restore.unknown_copies.iter().flat_map(|copy| draft.store.volumes_by_name(&copy.name));
    for id in records.map(|record| record.id.clone()).collect::<Vec<_>>() {
        let record = draft.store.volume(id.as_str());
        let Some(node) = record.and_then(|record| find_proven_successor(&draft.store, record)) else { continue };
        let now = draft.now;
        draft.add_action_to_report(|| format!("volume {id} has gone to node {} since the snapshot", node.id));
        draft.edit_volume(id.as_str(), |record| set_current_copy(record, &node, now));
    }
}

/// Finds the node to which a volume went, if both nodes say so: the old one has given its copy up, and only the new one
/// has a copy that the volume's replica has used. One worker's word must not be enough to take a volume over.
fn find_proven_successor(store: &Store, record: &Volume) -> Option<Arc<Node>> {
    let [(node, copy)] = possible_successors(store, record)[..] else { return None };
    if find_volume_record_on_node(store, node, &record.name).is_some_and(|other| node_has_current_copy(other, node)) {
        return None;
    }
    let (service, slot) = last_user(copy)?;
    let old = store.node(record.node.as_str())?;
    let is_given_up = !node_has_current_copy(record, old)
        || old.copies.get(&record.name).is_some_and(|copy| copy.stale_since > record.chosen_at);
    // A task of the restored store may have made the volume again, and written to it.
    let has_other_data = old
        .copies
        .get(&record.name)
        .is_some_and(|copy| old.id != node.id && copy.has_content && !copy.stale_since.is_set());
    let is_in_use = store.tasks_of_node(old.id.as_str()).any(|task| {
        !task.status.state.is_terminal() && SlotVolumeMounts::for_task(task).volume_names().contains(&record.name)
    });
    (is_given_up && !has_other_data && !is_in_use && is_volume_used_by_slot(record, service, slot))
        .then(|| Arc::clone(node))
}
