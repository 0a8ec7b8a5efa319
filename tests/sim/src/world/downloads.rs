//! Stands in for the leader's job that downloads an image before an update.

use crate::dice::Dice;
use skep_cluster::store::Store;
use skep_cluster::{Write, pending_updates};
use skep_model::Timestamp;

/// Probability per tick that a download ends. It is low, so that tasks and nodes fail in the meantime.
const END_PER_MILLE: u32 = 30;

/// Returns the writes with the outcome of one download, or none.
pub(super) fn end_any_download(dice: &mut Dice, store: &Store, now: Timestamp) -> Vec<Write> {
    let mut waiting = store.services().filter_map(|service| Some((&service.id, service.waiting_update()?)));
    let Some((id, update)) = waiting.find(|_| dice.chance(END_PER_MILLE)) else { return Vec::new() };
    let failure = (update.spec.task.container.image == "missing").then_some("not found");
    pending_updates::end_download(store, id, update.requested_at, failure, now)
}
