//! Stands in for the leader's job that downloads an image before an update.

use crate::dice::Dice;
use skep_cluster::store::Store;
use skep_cluster::{Write, edit};
use skep_model::service::Service;

/// Probability per tick that a download ends. It is low, so that tasks and nodes fail in the meantime.
const END_PER_MILLE: u32 = 30;

/// Returns the writes with the outcome of one pending download, or none.
pub(super) fn end_any_download(dice: &mut Dice, store: &Store) -> Vec<Write> {
    let is_pending = |service: &Service| service.image_download.as_ref().is_some_and(|it| it.failure.is_empty());
    let Some(service) = store.services().find(|service| is_pending(service) && dice.chance(END_PER_MILLE)) else {
        return Vec::new();
    };
    edit::update_service_status(store, &service.id, |service| match &mut service.image_download {
        Some(download) if service.spec.task.container.image == "missing" => download.failure = "not found".into(),
        download => *download = None,
    })
}
