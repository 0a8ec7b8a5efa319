//! Tracks which local tasks the proxy still uses. The agent waits for that to end before it stops a task.

use skep_model::id::TaskId;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{oneshot, watch};

/// A gRPC call that lasts longer is taken to be a stream. The protocol does not tell the two apart.
const GRPC_CALL_MAX: Duration = Duration::from_secs(2);

/// The number of live [`TaskUse`] values of each task.
pub(crate) type TasksInUse = Arc<watch::Sender<BTreeMap<TaskId, usize>>>;

/// Marks a task as in use. It is shared by the routing tables that list the task, and by its requests in flight.
pub(crate) struct TaskUse {
    task: TaskId,
    in_use: TasksInUse,
}

impl TaskUse {
    pub(crate) fn new(task: TaskId, in_use: TasksInUse) -> Arc<Self> {
        in_use.send_modify(|in_use| *in_use.entry(task.clone()).or_default() += 1);
        Arc::new(Self { task, in_use })
    }
}

impl Drop for TaskUse {
    fn drop(&mut self) {
        self.in_use.send_modify(|in_use| {
            in_use.get_mut(&self.task).into_iter().for_each(|count| *count -= 1);
            in_use.retain(|_, count| *count > 0);
        });
    }
}

/// Delays the stop of a task until a request has finished.
///
/// A stream must not delay it: the task would get neither new requests nor the signal that makes it close the stream.
#[derive(Default)]
pub(crate) enum StopDelay {
    /// The request is a stream, or goes to another node.
    #[default]
    None,
    UntilDropped {
        _task: Arc<TaskUse>,
    },
    /// Like `UntilDropped`, but for [`GRPC_CALL_MAX`] at most.
    Limited {
        _finished: oneshot::Sender<()>,
    },
}

impl StopDelay {
    pub(crate) fn for_request(task: Option<Arc<TaskUse>>, is_grpc: bool) -> Self {
        match task {
            None => Self::None,
            Some(task) if is_grpc => {
                let (finished, has_finished) = oneshot::channel();
                tokio::spawn(async move {
                    let _task = task;
                    let _elapsed_or_dropped = tokio::time::timeout(GRPC_CALL_MAX, has_finished).await;
                });
                Self::Limited { _finished: finished }
            }
            Some(task) => Self::UntilDropped { _task: task },
        }
    }
}
