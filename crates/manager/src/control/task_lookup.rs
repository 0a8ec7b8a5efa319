//! Resolves slot and container names to tasks, and opens tunnels to their nodes.

use super::{ControlApi, resolve_name_or_id};
use skep_cluster::Store;
use skep_model::id::NodeId;
use skep_model::task::{Task, TaskState};
use skep_model::{Error, Result};
use std::sync::Arc;
use tokio::io::DuplexStream;

/// Minimum length of an id prefix, so that a mistyped name does not match an unrelated task.
const PREFIX_MIN: usize = 4;

impl ControlApi {
    /// Finds the task for a container name. Accepts a task or container id or id prefix, the container's full name, or
    /// a slot name (`web.1`, or `agent.<host>` for a global service). A slot means its running task, or else the newest
    /// one that has a container.
    ///
    /// # Errors
    /// `NotFound` if no task matches, `InvalidArgument` if several do.
    pub fn task_of_container(&self, name: &str) -> Result<Arc<Task>> {
        let store = self.store_snapshot();
        let task = find_task_by_container(&store, name)?;
        self.sees_task(&store, &task)
            .then_some(task)
            .ok_or_else(|| Error::not_found(format!("No such container: {name}")))
    }

    /// Opens a tunnel to a node, over which it serves the HTTP API for its task containers.
    ///
    /// # Errors
    /// `Unavailable`, with the reason, if the node is unreachable.
    pub async fn open_tunnel_to_node(&self, node: &NodeId) -> Result<DuplexStream> {
        self.inventories.tunnels().open_to_node(node).await.map_err(|error| {
            let store = self.store_snapshot();
            let known = store.node(node.as_str());
            let hostname = known.map_or(node.as_str(), |node| node.description.hostname.as_str());
            error.context(format!("node {hostname} cannot be reached"))
        })
    }
}

fn find_task_by_container(store: &Store, name: &str) -> Result<Arc<Task>> {
    let name = name.strip_prefix('/').unwrap_or(name);
    if let Some(task) = store.task(name) {
        return Ok(Arc::clone(task));
    }
    if let Some(task) = highest_ranked_task_in_slot(store, name, sort_key_preferring_started_tasks) {
        return Ok(Arc::clone(task));
    }
    let begun = |task: &&Arc<Task>| task.id.as_str().starts_with(name) || task_container_id(task).starts_with(name);
    let mut found = store.tasks().filter(|_| name.len() >= PREFIX_MIN).filter(begun);
    match (found.next(), found.next()) {
        (Some(task), None) => Ok(Arc::clone(task)),
        (None, _) => Err(Error::not_found(format!("No such container: {name}"))),
        (Some(_), Some(_)) => Err(Error::invalid(format!("several tasks' ids begin with {name}"))),
    }
}

/// Finds a task by id or id prefix, or the highest-ranked task of a slot by slot name.
pub(super) fn find_task<'a>(store: &'a Store, name: &str, rank: fn(&Task) -> SlotTaskSortKey) -> Result<&'a Arc<Task>> {
    let by_id = || resolve_name_or_id("task", name, store.tasks(), |task| task.id.as_str(), |_, _| false);
    highest_ranked_task_in_slot(store, name, rank).map_or_else(by_id, Ok)
}

fn highest_ranked_task_in_slot<'a>(
    store: &'a Store,
    name: &str,
    rank: fn(&Task) -> SlotTaskSortKey,
) -> Option<&'a Arc<Task>> {
    store.tasks().filter(|task| task_has_name(store, task, name)).max_by_key(|task| rank(task))
}

fn task_has_name(store: &Store, task: &Task, name: &str) -> bool {
    let Some(rest) = name.strip_prefix(task.service_name.as_str()) else { return false };
    if rest.is_empty() || task.slot_name() == name || task.container_name() == name {
        return !rest.is_empty();
    }
    let host = store.node(task.node_id.as_str()).map(|node| node.description.hostname.as_str());
    task.api_slot_number() == 0 && host.is_some_and(|host| rest.strip_prefix('.') == Some(host))
}

/// Sort key for choosing among a slot's tasks; the greatest wins.
pub(super) type SlotTaskSortKey = (bool, bool, u64);

/// Ranks running tasks first, then those meant to run, then the newest.
pub(super) fn sort_key_preferring_active_tasks(task: &Task) -> SlotTaskSortKey {
    (task.status.state == TaskState::Running, task.is_active(), task.created_index)
}

/// Returns a sort key that ranks running tasks highest, followed by tasks that ran earlier. A task that has run
/// outranks a newer one that has not started, because it has output and files to read.
pub(super) fn sort_key_preferring_started_tasks(task: &Task) -> SlotTaskSortKey {
    (task.status.state == TaskState::Running, task.status.container.is_some(), task.created_index)
}

fn task_container_id(task: &Task) -> &str {
    task.status.container.as_ref().map_or("", |container| container.container_id.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_cluster::store_command::{Command, Object, Write};
    use skep_model::node::Node;
    use skep_model::task::{TaskContainerStatus, TaskStatus};

    fn task(id: &str, service: &str, slot: u64, state: TaskState) -> Task {
        let container =
            TaskContainerStatus { container_id: format!("c0ffee-{id}").into(), ..TaskContainerStatus::default() };
        Task {
            id: id.into(),
            service_name: service.into(),
            slot,
            node_id: "n1".into(),
            desired_state: TaskState::Running,
            status: TaskStatus { state, container: Some(container), ..TaskStatus::default() },
            ..Task::default()
        }
    }

    fn store() -> Store {
        let mut store = Store::default();
        let mut node = Node { id: "n1".into(), ..Node::default() };
        node.description.hostname = "host1".into();
        let tasks = [
            task("aaaa1111", "web", 1, TaskState::Failed),
            task("aaaa2222", "web", 1, TaskState::Running),
            task("bbbb3333", "web", 1, TaskState::Assigned),
            task("cccc4444", "agent", 0, TaskState::Running),
        ];
        let objects = tasks.into_iter().map(|task| Object::Task(Arc::new(task)));
        let objects = std::iter::once(Object::Node(Arc::new(node))).chain(objects);
        for (index, object) in (1..).zip(objects) {
            let command = Command { id: index.to_string(), writes: vec![Write::put(object)], ..Command::default() };
            store.apply(index, &command).unwrap();
        }
        store
    }

    fn check(name: &str, expect: Result<&str, &str>) {
        let found = find_task_by_container(&store(), name).map(|task| task.id.0.clone()).map_err(|error| error.message);
        assert_eq!(found, expect.map(str::to_owned).map_err(str::to_owned), "{name}");
    }

    #[test]
    fn a_slot_means_the_task_that_runs_there() {
        check("web.1", Ok("aaaa2222"));
        check("/web.1", Ok("aaaa2222"));
        check("web.1.aaaa1111", Ok("aaaa1111"));
        check("agent.n1", Ok("cccc4444"));
        check("agent.host1", Ok("cccc4444"));
        check("web.2", Err("No such container: web.2"));
        check("web", Err("No such container: web"));
    }

    #[test]
    fn of_a_slot_where_nothing_runs_the_question_decides() {
        let mut store = Store::default();
        let mut next = task("next", "web", 1, TaskState::Ready);
        next.status.container = None;
        let given_up = Task { desired_state: TaskState::Shutdown, ..task("over", "web", 2, TaskState::Failed) };
        let tasks =
            [task("first", "web", 1, TaskState::Failed), task("second", "web", 1, TaskState::Failed), next, given_up];
        for (index, task) in (1..).zip(tasks) {
            let writes = vec![Write::put(Object::Task(Arc::new(task)))];
            store.apply(index, &Command { id: index.to_string(), writes, ..Command::default() }).unwrap();
        }
        let found = |name, rank| find_task(&store, name, rank).map(|task| task.id.as_str());
        assert_eq!(
            (found("web.1", sort_key_preferring_active_tasks), found("web.1", sort_key_preferring_started_tasks)),
            (Ok("next"), Ok("second"))
        );
        assert_eq!(find_task_by_container(&store, "web.1").map(|task| task.id.0.clone()), Ok("second".into()));
        assert_eq!(
            (found("web.2", sort_key_preferring_active_tasks), found("nex", sort_key_preferring_active_tasks)),
            (Ok("over"), Ok("next"))
        );
        assert_eq!(
            found("web.3", sort_key_preferring_active_tasks).map_err(|error| error.message),
            Err("task web.3 not found".into())
        );
    }

    #[test]
    fn ids_and_their_beginnings_mean_their_task() {
        check("bbbb3333", Ok("bbbb3333"));
        check("bbbb", Ok("bbbb3333"));
        check("c0ffee-bbbb3333", Ok("bbbb3333"));
        check("bbb", Err("No such container: bbb"));
        check("aaaa", Err("several tasks' ids begin with aaaa"));
        check("", Err("No such container: "));
    }
}
