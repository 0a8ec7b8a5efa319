//! Asks a node whether it could run tasks, before their volumes go there.

use crate::older_nodes::has_mirror_checks;
use skep_manager::ControlApi;
use skep_model::bind_mounts::directory_of_bind_volume;
use skep_model::container::{Mount, MountKind};
use skep_model::id::NodeId;
use skep_model::service::{TaskContainerSpec, TaskSpec};
use skep_model::task::Task;
use skep_model::volume::VolumeMove;
use skep_model::volume_mirror::TaskCheck;
use skep_model::{Error, Result};
use skep_node_client::{NodeClient, node_hostname};
use std::sync::Arc;

/// Fails unless the target of a move could start its tasks, and brings it their images. After the move they could not
/// return to the node that has run them.
pub(crate) async fn prepare_target_of_move(control: &ControlApi, from: &NodeId, moving: &VolumeMove) -> Result<()> {
    if !has_mirror_checks(control, &moving.to) {
        return Ok(());
    }
    let target = NodeClient::new(control, &moving.to);
    for task in control.tasks_after_move(from, moving).iter().map(requirements_only) {
        let mut check = target.check_task(&task).await?;
        if check.rejection.is_none() && check.lacks_image {
            let fetched = control.allow_download(&task, target.fetch_images(&task)).await;
            fetched.map_err(|error| error.context(format!("service {} lacks its image", task.service_name)))?;
            check = target.check_task(&task).await?;
        }
        require_no_rejection(control, &task, check)?;
    }
    Ok(())
}

/// Fails if `node` would reject a task of `service`, whose volumes a restore is about to take there.
///
/// # Errors
/// It would, or cannot be asked.
pub async fn check_target_of_restore(control: &ControlApi, service: &str, node: &NodeId) -> Result<()> {
    let service = control.service(service)?;
    let mut tasks = control.tasks_of_service(&service.id);
    tasks.retain(|task| task.is_active());
    // A task that is on the node already holds its own ports.
    let is_arriving = tasks.iter().all(|task| task.node_id != *node) && has_mirror_checks(control, node);
    let Some(present) = tasks.first().filter(|_| is_arriving) else { return Ok(()) };
    let spec = Arc::new(service.spec.task.clone());
    let task = requirements_only(&Task { node_id: node.clone(), spec, ..Task::clone(present) });
    require_no_rejection(control, &task, NodeClient::new(control, node).check_task(&task).await?)
}

fn require_no_rejection(control: &ControlApi, task: &Task, check: TaskCheck) -> Result<()> {
    let foreign = check.foreign_architecture.map(|architecture| format!("its image is for {architecture}"));
    let Some(reason) = check.rejection.or(foreign) else { return Ok(()) };
    Err(Error::conflict(format!(
        "node {} would reject service {}: {reason}: correct that there, or choose another node",
        node_hostname(control, &task.node_id),
        task.service_name
    )))
}

/// Leaves out all that a node need not know until it runs the task, such as the environment and the options
/// of volumes and logs, which can hold passwords.
pub(crate) fn requirements_only(task: &Task) -> Task {
    let own = &task.spec.container;
    let container = TaskContainerSpec {
        image: own.image.clone(),
        image_pin: own.image_pin.clone(),
        pull_auth: own.pull_auth.clone(),
        mounts: own.mounts.iter().filter_map(required_mount).collect(),
        host_access: own.host_access.clone(),
        capability_add: own.capability_add.clone(),
        security_opt: own.security_opt.clone(),
        ulimits: own.ulimits.clone(),
        ..TaskContainerSpec::default()
    };
    Task {
        id: task.id.clone(),
        service_id: task.service_id.clone(),
        service_name: task.service_name.clone(),
        service_labels: Arc::clone(&task.service_labels),
        slot: task.slot,
        node_id: task.node_id.clone(),
        endpoint: task.endpoint.clone(),
        spec: Arc::new(TaskSpec { container, resources: task.spec.resources.clone(), ..TaskSpec::default() }),
        ..Task::default()
    }
}

pub(crate) fn required_mount(mount: &Mount) -> Option<Mount> {
    match directory_of_bind_volume(&mount.volume_driver, &mount.volume_options) {
        Some(source) => Some(Mount {
            kind: MountKind::Bind,
            source: source.into(),
            target: mount.target.clone(),
            ..Mount::default()
        }),
        None => matches!(mount.kind, MountKind::Image | MountKind::Bind).then(|| mount.clone()),
    }
}
