//! Gives each node the number from which its addresses inside the WireGuard link derive.

use crate::node_link::encryption;
use crate::plan::draft_plan::DraftPlan;
use skep_model::node_link::{Encryption, NODE_NUMBER_MAX};
use std::collections::BTreeSet;

pub(crate) fn assign_link_numbers(draft: &mut DraftPlan<'_>, nodes: &BTreeSet<String>) {
    if encryption(&draft.store) == Encryption::Off {
        return;
    }
    let waiting: Vec<_> =
        nodes.iter().filter_map(|id| draft.store.node(id)).filter(|node| node.link_number == 0).cloned().collect();
    if waiting.is_empty() {
        return;
    }
    let taken: BTreeSet<u16> = draft.store.nodes().map(|node| node.link_number).collect();
    // The highest number would be the broadcast address of a block.
    let free = (1..NODE_NUMBER_MAX).filter(|number| !taken.contains(number));
    for (node, number) in waiting.iter().zip(free) {
        draft.edit_node(node.id.as_str(), |node| node.link_number = number);
    }
}
