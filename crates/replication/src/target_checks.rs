//! Asks a node whether it could run tasks, before their volumes go there.

use crate::older_nodes::has_mirror_checks;
use skep_manager::ControlApi;
use skep_model::container::MountKind;
use skep_model::id::NodeId;
use skep_model::service::{TaskContainerSpec, TaskSpec};
use skep_model::task::Task;
use skep_model::volume::VolumeMove;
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
        let foreign = check.foreign_architecture.map(|architecture| format!("its image is for {architecture}"));
        if let Some(reason) = check.rejection.or(foreign) {
            let host = node_hostname(control, &moving.to);
            return Err(Error::conflict(format!(
                "node {host} would reject service {}: {reason}: correct that there, or choose another node",
                task.service_name
            )));
        }
    }
    Ok(())
}

/// Leaves out all that a node need not know until it runs the task, such as the environment and the options
/// of volumes and logs, which can hold passwords.
pub(crate) fn requirements_only(task: &Task) -> Task {
    let own = &task.spec.container;
    let mounts = own.mounts.iter().filter(|mount| matches!(mount.kind, MountKind::Image | MountKind::Bind));
    let container = TaskContainerSpec {
        image: own.image.clone(),
        image_pin: own.image_pin.clone(),
        pull_auth: own.pull_auth.clone(),
        mounts: mounts.cloned().collect(),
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
