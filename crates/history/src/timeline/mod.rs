//! The timelines of stacks. Each manager records what it sees, and a query merges the records of all managers.

mod alerts;
mod files;
mod recorder;

pub use alerts::record_alerts;
pub use files::TimelineFiles;
use futures_util::future::join_all;
pub use recorder::record_store_events;
use skep_manager::ControlApi;
use skep_model::feature_level::FeatureLevel;
use skep_model::history::{EVENTS_PATH, TimelineEvent};
use skep_model::{Error, Result};
use skep_node_client::NodeClient;
use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

/// The other managers have most of the events of one that does not respond.
const MANAGER_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the events of `stack` in time order, and an error for each manager whose records are missing.
pub async fn collect_events(control: &ControlApi, data_root: &Path, stack: &str) -> (Vec<TimelineEvent>, Vec<Error>) {
    let mut managers = control.nodes();
    managers.retain(|node| node.manager_status.is_some() && node.id != *control.node_id());
    let clients = managers.iter().map(|node| NodeClient::new(control, &node.id));
    let requests = clients.filter(|client| client.has_level(FeatureLevel::HISTORY)).map(|it| request_events(it, stack));
    let mut events = Vec::new();
    let mut failures = Vec::new();
    let (own, others) = tokio::join!(read_events(data_root, stack), join_all(Vec::from_iter(requests)));
    for response in others.into_iter().chain([own]) {
        match response {
            Ok(recorded) => events.extend(recorded),
            Err(error) => failures.push(error),
        }
    }
    (merge(events), failures)
}

/// Reads this manager's records, which needs neither the network nor a leader.
pub async fn read_events(data_root: &Path, stack: &str) -> Result<Vec<TimelineEvent>> {
    let (files, stack) = (TimelineFiles::new(data_root), stack.to_owned());
    let read = tokio::task::spawn_blocking(move || files.read(&stack, skep_os::now())).await;
    Ok(read.map_err(|error| Error::internal(error.to_string()))??)
}

async fn request_events(client: NodeClient<'_>, stack: &str) -> Result<Vec<TimelineEvent>> {
    let response = tokio::time::timeout(MANAGER_TIMEOUT, client.get(EVENTS_PATH, &[("stack", stack)])).await;
    response.unwrap_or_else(|_| Err(client.name_in_error(Error::unavailable("it did not respond in time"))))
}

/// Sorts by time, and keeps the earliest record of each event.
fn merge(mut events: Vec<TimelineEvent>) -> Vec<TimelineEvent> {
    events.sort_by_key(|event| event.at);
    let mut keys = BTreeSet::new();
    events.retain(|event| keys.insert(event.key.clone()));
    events
}
