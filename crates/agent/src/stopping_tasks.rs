//! Keeps a task from starting while another task, which is being stopped, still writes to the same volume.
//!
//! The leader enforces this too, but only for the tasks that it knows. The node checks again because it can have tasks
//! that the leader has forgotten, after a long absence or a restore of the swarm.

use skep_model::task::{Task, TaskStatus};
use skep_model::volume_mounts::SlotVolumeMounts;
use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};
use tokio::sync::watch;

/// A task that is being stopped or is no longer assigned.
pub(crate) struct StoppingTask {
    /// The volumes that the task writes to; see [`SlotVolumeMounts::writable_volume_names`].
    pub(crate) written: BTreeSet<String>,
    pub(crate) status: watch::Receiver<TaskStatus>,
}

#[derive(Default)]
pub(crate) struct StoppingTasks(Mutex<Vec<StoppingTask>>);

impl StoppingTasks {
    /// Locks the list of stopping tasks. The task supervisor holds the lock while it starts handling newly assigned
    /// tasks, so that no new task sees an outdated list.
    pub(crate) fn lock(&self) -> MutexGuard<'_, Vec<StoppingTask>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns once no stopping task writes to a volume of `task`.
    pub(crate) async fn wait_for_volume_writers(&self, task: &Task) {
        if task.shares_volumes {
            return;
        }
        let names = SlotVolumeMounts::for_task(task).volume_names();
        let is_in_the_way = |old: &&StoppingTask| !old.written.is_disjoint(&names);
        let writers: Vec<_> = self.lock().iter().filter(is_in_the_way).map(|old| old.status.clone()).collect();
        for mut status in writers {
            // If the task's loop has ended, its container has been removed.
            let _loop_ended = status.wait_for(|status| status.state.is_terminal()).await.is_err();
        }
    }
}
