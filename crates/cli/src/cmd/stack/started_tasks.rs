//! Finds the tasks whose containers have a service's present state.

use crate::{Client, CommandResult};
use serde_json::json;
use skep_api_types::task::Task;
use skep_rollout::wait::progress;
use std::collections::BTreeMap;

pub(crate) async fn fetch_tasks(client: &Client, service: &str) -> CommandResult<Vec<Task>> {
    Ok(progress::fetch_tasks(client, json!({"service": [service]})).await?)
}

pub(crate) fn container_of(task: &Task) -> Option<&str> {
    task.status.container_status.as_ref().map(|status| status.container_id.as_str()).filter(|id| !id.is_empty())
}

/// Returns, by slot, the task that runs, or else the last one that had a container.
pub(crate) fn last_started_tasks(mut tasks: Vec<Task>) -> BTreeMap<u64, Task> {
    tasks.retain(|task| container_of(task).is_some() && task.desired_state != "remove");
    tasks.sort_by_key(|task| {
        (task.status.state == "running" && task.desired_state == "running", task.meta.created_at.clone())
    });
    tasks.into_iter().map(|task| (task.slot, task)).collect()
}
