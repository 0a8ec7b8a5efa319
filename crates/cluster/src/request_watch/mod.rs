//! Judges an update by the requests that its new and old tasks answer.
//!
//! The leader feeds the proxies' samples to a [`RequestWatcher`], and stores its decisions in the service. The planner
//! of updates carries them out. A new leader starts again from the samples that the proxies still have.

mod comparison;
mod decision;
mod disturbance;
mod excuses;
#[cfg(test)]
mod simulation_tests;
#[cfg(test)]
mod tests;
mod watcher;

pub use watcher::RequestWatcher;

use crate::labels::request_watch::watch_length;
use crate::routes::table::has_https_routes;
use crate::store::Store;
use crate::store_command::{Object, Write};
use crate::volumes::must_update_stop_first;
use skep_model::request_watch::RequestWatch;
use skep_model::service::{Service, UpdateOrder};
use std::sync::Arc;

/// Adds a watch to the `writes` of a service's update, if the service has routes and its settings allow one.
pub fn add_watch(store: &Store, writes: &mut [Write]) {
    for write in writes {
        if let Write::Put { object: Object::Service(service), .. } = write {
            let watch = new_watch(store, service);
            Arc::make_mut(service).request_watch = watch.map(Box::new);
        }
    }
}

fn new_watch(store: &Store, service: &Service) -> Option<RequestWatch> {
    if !has_https_routes(service) || service.spec.mode.is_job() || watch_length(service).is_none() {
        return None;
    }
    let order = service.spec.update.as_ref().map(|config| config.order);
    let mut tasks = store.tasks_of_service(service.id.as_str()).filter(|task| task.is_active());
    let is_stop_first =
        order != Some(UpdateOrder::StartFirst) || tasks.any(|task| must_update_stop_first(service, task));
    // Without traffic, the leader ends the hold while the first task is still starting.
    Some(RequestWatch { is_stop_first, holds_update: true, ..RequestWatch::default() })
}
