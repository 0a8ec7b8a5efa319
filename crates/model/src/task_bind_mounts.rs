//! Derives the records of [`crate::bind_mounts`] from a task.

use crate::bind_mounts::{BIND_MOUNTS_LABEL, BindMountHome, BindMountUse, DataDirectories, STAY, names_a_node};
use crate::service::Placement;
use crate::task::Task;
use std::collections::BTreeSet;

impl BindMountHome {
    /// Leaves `hostname` empty.
    pub fn of_task(task: &Task) -> Self {
        Self {
            node: task.node_id.clone(),
            directories: DataDirectories::of_mounts(&task.spec.container.mounts),
            since: task.meta.created_at,
            named_by: constraints_that_name_a_node(&task.spec.placement),
            ..Self::default()
        }
    }
}

impl BindMountUse {
    /// Returns `None` unless the task stays with its bind mounts.
    pub fn of_task(task: &Task) -> Option<Self> {
        task.service_labels.get(BIND_MOUNTS_LABEL).filter(|value| value.trim() == STAY)?;
        let home = BindMountHome::of_task(task);
        home.directories.all().next()?;
        let replica = if task.job_iteration.is_some() { 1 } else { task.slot };
        Some(Self { service: task.service_name.clone(), replica: replica.to_string(), home, ..Self::default() })
    }
}

pub fn constraints_that_name_a_node(placement: &Placement) -> BTreeSet<String> {
    placement.constraints.iter().filter(|constraint| names_a_node(constraint)).cloned().collect()
}
