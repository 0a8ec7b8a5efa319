//! Keeps an update from stopping a task whose bind mount has lost its source or its disk. The running container still
//! has that mount, but its successor would be rejected or start empty, and so would a rollback.

use crate::older_nodes::has_mirror_checks;
use crate::target_checks::{required_mount, requirements_only};
use futures_util::future::try_join_all;
use skep_manager::ControlApi;
use skep_model::bind_mounts::{may_hold_data, names_a_node};
use skep_model::container::{Mount, MountKind};
use skep_model::id::NodeId;
use skep_model::project_paths::{PathKind, path_label};
use skep_model::service::{FailureAction, ServiceMode, ServiceSpec, TaskContainerSpec, TaskSpec, UpdateOrder};
use skep_model::task::{Task, TaskState};
use skep_model::volume_mirror::TaskCheck;
use skep_model::{Error, Result};
use skep_node_client::{NodeClient, node_hostname};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// A node that takes longer to look at the sources of bind mounts does not hold up an update.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// Asks the nodes on which `next` would stop a task of the service `present` about the bind mounts that both have. The
/// names differ if a release renames the service. If `is_rollback`, the directories that it returns to count too.
///
/// # Errors
/// A node would reject the successor. One that does not respond is no error.
pub async fn check_kept_bind_mounts(
    control: &ControlApi,
    present: &str,
    next: &ServiceSpec,
    is_rollback: bool,
) -> Result<()> {
    let Some(service) = control.service(present).ok().filter(|it| it.spec.name == present) else { return Ok(()) };
    if !stops_tasks_first(&service.spec, next) {
        return Ok(());
    }
    // A path of the previous spec may be on another node, unless the successor has to run on this one.
    let has_no_choice =
        control.nodes().len() == 1 || next.task.placement.constraints.iter().any(|constraint| names_a_node(constraint));
    let homes = control.bind_mount_nodes(next);
    let previous_on =
        |node: &NodeId| service.previous_spec.as_deref().filter(|_| has_no_choice || homes.contains_key(node.as_str()));
    let mut by_node = BTreeMap::new();
    for task in control.tasks_of_service(&service.id) {
        if task.is_active()
            && task.status.state == TaskState::Running
            && let Some(kept) = with_only_kept_bind_mounts(&task, previous_on(&task.node_id), next, is_rollback)
        {
            by_node.insert(task.node_id.clone(), kept);
        }
    }
    by_node.retain(|node, _| has_mirror_checks(control, node));
    try_join_all(by_node.values().map(|task| ask_node(control, task))).await.map(drop)
}

/// Whether the update from `present` to `next` counts on starting a task where it has just stopped one.
fn stops_tasks_first(present: &ServiceSpec, next: &ServiceSpec) -> bool {
    let (old, new) = (&present.task, &next.task);
    let replaces_tasks =
        present.name != next.name || old.container != new.container || old.force_update != new.force_update;
    // Other constraints may take the successor to another node.
    let stays = old.placement.constraints == new.placement.constraints;
    let wants_tasks = !next.mode.is_job() && next.mode != ServiceMode::Replicated { replicas: 0 };
    let writes_volume = new.container.mounts.iter().any(|mount| mount.kind == MountKind::Volume && !mount.readonly);
    let is_exempt = next.update.as_ref().is_some_and(|update| {
        update.failure_action == FailureAction::Continue || (update.order == UpdateOrder::StartFirst && !writes_volume)
    });
    replaces_tasks && stays && wants_tasks && !is_exempt
}

/// Leaves out the bind mounts that neither the task nor the `previous` spec has, because a limited identity must not
/// learn which paths a node has. Returns `None` if no others remain.
fn with_only_kept_bind_mounts(
    task: &Task,
    previous: Option<&ServiceSpec>,
    next: &ServiceSpec,
    is_rollback: bool,
) -> Option<Task> {
    let mut mounts: Vec<Mount> = next.task.container.mounts.iter().filter_map(required_mount).collect();
    let earlier = || task.spec.container.mounts.iter().filter_map(required_mount);
    let mut labels = next.task.container.labels.clone();
    let would_be_created =
        |mount: &Mount| labels.get(&path_label(&mount.target)).is_some_and(|kind| kind == PathKind::Host.name());
    let before = || previous.into_iter().flat_map(|spec| &spec.task.container.mounts).filter_map(required_mount);
    let returns =
        |new: &Mount| if would_be_created(new) { is_rollback } else { before().any(|old| old.source == new.source) };
    let is_known = |new: &Mount| earlier().any(|old| old.source == new.source) || returns(new);
    mounts.retain(|new| new.kind == MountKind::Bind && is_known(new));
    labels.retain(|key, kind| kind == PathKind::Host.name() && mounts.iter().any(|it| *key == path_label(&it.target)));
    // The node creates a missing directory that has such a label. That is wrong only if the task has written to it.
    mounts.retain(|mount| {
        !labels.contains_key(&path_label(&mount.target)) || (!mount.readonly && may_hold_data(Path::new(&mount.source)))
    });
    if mounts.is_empty() {
        return None;
    }
    let container =
        TaskContainerSpec { image: task.spec.container.image.clone(), labels, mounts, ..TaskContainerSpec::default() };
    let spec = Arc::new(TaskSpec { container, ..TaskSpec::default() });
    // The running task holds its own ports.
    Some(Task { endpoint: Default::default(), spec, ..requirements_only(task) })
}

async fn ask_node(control: &ControlApi, task: &Task) -> Result<()> {
    let service = &task.service_name;
    let node = node_hostname(control, &task.node_id);
    let response = tokio::time::timeout(CHECK_TIMEOUT, NodeClient::new(control, &task.node_id).check_task(task)).await;
    match response.unwrap_or_else(|_| Err(Error::unavailable("the node does not respond"))) {
        Ok(TaskCheck { rejection: Some(reason), .. }) => Err(Error::conflict(format!(
            "service {service} could not start again on node {node} with its bind mounts, and so is not stopped: \
             {reason}. Correct that on the node, or the path in the service"
        ))),
        Ok(_) => Ok(()),
        Err(error) => {
            tracing::warn!(service, node, %error, "cannot check the sources of bind mounts");
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::service::UpdateConfig;

    #[test]
    fn a_path_of_the_previous_spec_is_checked_but_a_new_one_is_not() {
        let mounting = |source: &str| {
            let mut spec = ServiceSpec::default();
            spec.task.container.mounts.push(Mount { kind: MountKind::Bind, source: source.into(), ..Mount::default() });
            spec
        };
        let task = Task { spec: Arc::new(mounting("/srv/new").task), ..Task::default() };
        let previous = mounting("/srv/old");
        let is_checked = |next: &ServiceSpec| with_only_kept_bind_mounts(&task, Some(&previous), next, false).is_some();
        assert!(is_checked(&previous));
        assert!(!is_checked(&mounting("/srv/other")));
    }

    #[test]
    fn only_an_update_that_stops_a_task_for_a_successor_on_its_node_is_checked() {
        let present = ServiceSpec { mode: ServiceMode::Replicated { replicas: 1 }, ..ServiceSpec::default() };
        let is_checked = |edit: fn(&mut ServiceSpec)| {
            let mut next = present.clone();
            next.task.force_update += 1;
            edit(&mut next);
            stops_tasks_first(&present, &next)
        };
        assert!(is_checked(|_| {}));
        assert!(!is_checked(|next| next.task.force_update = 0));
        assert!(!is_checked(|next| next.mode = ServiceMode::Replicated { replicas: 0 }));
        assert!(!is_checked(|next| next.task.placement.constraints.push("node.hostname==two".into())));
        assert!(!is_checked(|next| {
            next.update = Some(UpdateConfig { order: UpdateOrder::StartFirst, ..UpdateConfig::default() });
        }));
    }
}
